//! The effect of each command on the space of its keyspace, which decides whether it passes above a quota and on a full disk. Pure.

use super::collections::field_expiry::FieldExpiryOp;
use super::command::Command;
use shkv_proto::message::Effect;

impl Command {
    /// Returns the effect that the command has at most. A script has the effect of the commands that it calls.
    pub(crate) fn effect(&self) -> Effect {
        match self {
            _ if !self.writes() => Effect::Frees,
            Self::Collection(command) => command.effect(),
            Self::Stream(command) => command.effect(),
            Self::FieldExpiry { op: FieldExpiryOp::Set { .. }, .. } => Effect::Grows,
            Self::FieldExpiry { op: FieldExpiryOp::Persist { .. } | FieldExpiryOp::Reclaim { .. }, .. } => {
                Effect::Frees
            }
            Self::FieldExpiry { .. } | Self::Rename { .. } => Effect::Maintains,
            Self::Get { .. }
            | Self::Remove { .. }
            | Self::RemoveIf { .. }
            | Self::Expire { .. }
            | Self::Persist { .. } => Effect::Frees,
            Self::Script(_) | Self::Publish(_) => Effect::Frees,
            _ => Effect::Grows,
        }
    }

    /// Returns whether the command may remove a part of a value that it leaves.
    pub(crate) fn may_remove_part(&self) -> bool {
        matches!(self, Self::Collection(_) | Self::Stream(_) | Self::FieldExpiry { .. })
            && self.writes()
            && self.effect() != Effect::Grows
    }
}
