//! The one table of reasons, by which programs tell apart failures that have the same code. Pure.
//!
//! [`RefusalCode`](crate::message::RefusalCode) cannot grow, because released programs cannot decode a new variant. A
//! reason is sent by its name instead, in the tail of a `Failed` frame and in the JSON of an HTTP error, and a receiver
//! ignores a name that it does not know.

pub(crate) mod released;

macro_rules! reasons {
    ($($(#[$doc:meta])* $variant:ident = $name:literal;)*) => {
        /// The cause of a refusal or an abort, where a program must act on it.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Reason {
            $($(#[$doc])* $variant,)*
        }

        impl Reason {
            /// All reasons.
            pub const ALL: &'static [Self] = &[$(Self::$variant,)*];

            /// Returns the name on the wire and in JSON. Names never change.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }
        }
    };
}

reasons! {
    /// A transaction has met the locks of another one.
    Locked = "locked";
    /// Another request has used the idempotency key.
    IdempotencyKeyReused = "idempotency_key_reused";
    /// The value starts with the prefix that the write excludes, which marks a Redis collection.
    RefusedPrefix = "refused_prefix";
    /// No HTTP route has this path.
    NoRoute = "no_route";
}

impl Reason {
    /// Returns the reason with this name; `None` for that of a newer release.
    #[must_use]
    pub fn from_name(name: &[u8]) -> Option<Self> {
        Self::ALL.iter().copied().find(|reason| reason.name().as_bytes() == name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;
    use crate::message::{Failure, RefusalCode};

    #[test]
    fn reason_is_received_whatever_the_text() {
        for reason in Reason::ALL {
            for plain in [Failure::refusal(RefusalCode::Conflict, "reworded"), Failure::aborted("reworded")] {
                let failure = plain.clone().with_reason(*reason);
                let head = codec::encode(&failure).unwrap();
                assert_eq!(head, codec::encode(&plain).unwrap(), "released programs must be able to decode it");
                assert_eq!(Failure::decode(&head, failure.tail()).unwrap().reason(), Some(*reason));
            }
        }
    }

    #[test]
    fn reason_of_a_newer_release_is_ignored() {
        let failure = Failure::refusal(RefusalCode::Conflict, "no");
        assert_eq!(Failure::decode(&codec::encode(&failure).unwrap(), b"\xffnew").unwrap(), failure);
    }
}
