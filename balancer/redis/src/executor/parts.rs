//! Executes a removal that exceeds the limits of a transaction as several transactions. Pure.

use super::transaction::{Committed, Outcome, Request};
use crate::commands::collections::CollectionCommand;
use crate::commands::command::Command;
use crate::resp::reply::Reply;
use shkv_proto::message::Failure;

/// Number of items that a part removes at first. It is halved whenever a part exceeds the limits, too.
const PART_ITEMS_MAX: usize = 1 << 14;

/// The progress of a removal in parts.
#[derive(Debug)]
pub(super) struct Parts {
    /// The command for all remaining items.
    rest: CollectionCommand,
    count_max: usize,
    removed: i64,
}

impl Parts {
    fn stopped(&self, reason: &impl std::fmt::Display) -> Failure {
        Failure::unknown(format!("it stopped after {} items: {reason}", self.removed))
    }
}

impl Request {
    /// Ends a request that waits for a round. Earlier parts may have had an effect.
    pub(super) fn refuse(self, failure: Failure) {
        let stopped = self.parts.filter(|parts| parts.removed > 0).map(|parts| parts.stopped(&failure));
        (self.on_done)(Err(stopped.unwrap_or(failure)));
    }

    /// Returns whether [`Request::split`] can succeed.
    pub(super) fn can_split(&self) -> bool {
        match (&self.parts, &self.transaction.commands[..]) {
            (Some(parts), _) => parts.count_max > 1,
            (None, [Command::Collection(command)]) => !self.is_block && command.first_part(1).is_some(),
            (None, _) => false,
        }
    }

    /// Replaces the transaction by a smaller first part.
    pub(super) fn split(&mut self) {
        match (&mut self.parts, &self.transaction.commands[..]) {
            (Some(parts), _) => parts.count_max /= 2,
            (None, [Command::Collection(command)]) => {
                self.parts = Some(Box::new(Parts { rest: command.clone(), count_max: PART_ITEMS_MAX, removed: 0 }));
            }
            (None, _) => {}
        }
        self.select_part();
    }

    fn select_part(&mut self) {
        if let Some(part) = self.parts.as_ref().and_then(|parts| parts.rest.first_part(parts.count_max)) {
            self.transaction.commands = vec![Command::Collection(part)];
        }
    }

    /// Takes the outcome of the transaction. Returns the outcome of the request, or `None` if its next part must be executed.
    pub(super) fn advance(&mut self, outcome: Outcome) -> Option<Outcome> {
        let Some(parts) = &mut self.parts else { return Some(outcome) };
        let removed = match outcome {
            Ok(Some(Committed { ref replies, .. })) if let [Reply::Int(removed)] = replies[..] => removed,
            Ok(Some(Committed { ref replies, .. }))
                if parts.removed > 0
                    && let [Reply::Error(text)] = &replies[..] =>
            {
                return Some(Err(parts.stopped(text)));
            }
            Err(failure) if parts.removed > 0 => return Some(Err(parts.stopped(&failure))),
            outcome => return Some(outcome),
        };
        parts.removed += removed;
        if removed < parts.count_max as i64 || !parts.rest.skip_part(removed) {
            return Some(Ok(Some(Committed { replies: vec![Reply::Int(parts.removed)], ..Committed::default() })));
        }
        self.select_part();
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::executor::transaction::request_of;
    use crate::resp::reply::wrong_type;

    #[test]
    fn any_error_after_the_first_part_is_an_unknown_outcome() {
        let assert_unknown = |outcome: Outcome| assert!(matches!(outcome, Err(Failure::Unknown { .. })));
        let replied = |reply| Ok(Some(Committed { replies: vec![reply], ..Committed::default() }));
        let mut request = request_of("LREM list 0 item", assert_unknown);
        request.split();
        assert!(request.advance(replied(Reply::Int(PART_ITEMS_MAX as i64))).is_none());
        assert_unknown(request.advance(replied(wrong_type())).unwrap());
        request.refuse(Request::late());
    }
}
