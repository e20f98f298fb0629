//! Decides which commands of a connection get `MOVED`. Pure.
//!
//! Every client follows the redirect of a single command, but several report one in a pipeline or a transaction as an
//! error. So only a single command starts the redirects of a slot. The commands behind it must then not overtake it.

use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// Time after a redirect in which a command may arrive that the client has sent before it received the redirect.
const IN_FLIGHT_TIME_MAX: Duration = Duration::from_secs(3);

/// What happens to a command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Decision {
    Serve,
    /// Reply `MOVED` with this address.
    Redirect(String),
    /// The slot has moved again, so the command can neither be served in order nor be redirected.
    Disconnect,
}

/// The recent redirects of a connection.
#[derive(Debug, Default)]
pub(super) struct Redirects {
    /// Until when the commands of a slot must follow an earlier one.
    by_slot: BTreeMap<u16, Instant>,
    latest: Option<Instant>,
}

impl Redirects {
    pub(super) fn is_empty(&self) -> bool {
        self.by_slot.is_empty()
    }

    pub(super) fn decide(
        &mut self,
        slot: u16,
        may_start: bool,
        now: Instant,
        target: impl FnOnce() -> Option<String>,
    ) -> Decision {
        if self.latest.take_if(|until| *until <= now).is_some() {
            self.by_slot.clear();
        }
        let follows = self.by_slot.get(&slot).is_some_and(|until| now < *until);
        match (follows || may_start).then(target).flatten() {
            Some(addr) => {
                self.by_slot.insert(slot, *self.latest.insert(now + IN_FLIGHT_TIME_MAX));
                Decision::Redirect(addr)
            }
            None if follows => Decision::Disconnect,
            None => Decision::Serve,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_command_overtakes_a_redirected_one() {
        let mut redirects = Redirects::default();
        let now = Instant::now();
        let other = || Some("b:1".to_owned());
        assert_eq!(redirects.decide(7, false, now, other), Decision::Serve);
        for may_start in [true, false] {
            assert_eq!(redirects.decide(7, may_start, now, other), Decision::Redirect("b:1".into()));
        }
        assert_eq!(redirects.decide(8, false, now, other), Decision::Serve);
        assert_eq!(redirects.decide(7, true, now, || None), Decision::Disconnect);
        assert_eq!(redirects.decide(7, true, now + IN_FLIGHT_TIME_MAX, || None), Decision::Serve);
        assert!(redirects.is_empty());
    }
}
