//! The earlier rows that a keyspace retains, and the checks that keep a command from destroying them unasked. Pure.

use shkv_proto::message::{Failure, HistoryLength, RefusalCode};

/// The history and the snapshots of a keyspace.
#[derive(Clone, Copy, Debug)]
pub struct Past {
    /// `None` if the server does not report it.
    pub(super) history: Option<HistoryLength>,
    /// Number of snapshots, without those of backups, which start again by themselves.
    pub(super) snapshots: usize,
}

impl Past {
    /// Checks that a reshard destroys nothing. `remedy` ends the message.
    pub fn check_reshard(self, name: &str, remedy: &str) -> Result<(), Failure> {
        let lost = match (self.history.map(|history| history.keep_ms), self.snapshots) {
            (Some(0), 0) => return Ok(()),
            (None, _) => "any history and snapshots".to_owned(),
            (Some(0), count) => format!("its snapshots ({count})"),
            (Some(_), 0) => "its history".to_owned(),
            (Some(_), count) => format!("its history and its snapshots ({count})"),
        };
        Err(Failure::refusal(RefusalCode::WouldLose, format!("a reshard of keyspace {name} ends {lost}; {remedy}")))
    }

    /// Checks that a history of `keep_ms` is not shorter than the current one. `remedy` ends the message.
    pub fn check_history(self, name: &str, keep_ms: u64, remedy: &str) -> Result<(), Failure> {
        let is_kept = |history: HistoryLength| {
            let length = |ms| if ms == 0 { history.default_ms } else { ms };
            length(keep_ms) >= length(history.keep_ms)
        };
        if self.history.is_some_and(is_kept) {
            return Ok(());
        }
        let cause =
            if self.history.is_some() { "" } else { ", and a node of 0.2.5 does not report the current length" };
        let text = format!("a shorter history of keyspace {name} deletes its earlier rows for good{cause}; {remedy}");
        Err(Failure::refusal(RefusalCode::WouldLose, text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_shorter_history_needs_confirmation() {
        let needs_it = |keep_ms, default_ms, new| {
            let past = Past { history: Some(HistoryLength { keep_ms, default_ms }), snapshots: 1 };
            past.check_history("a", new, "").is_err()
        };
        assert_eq!([0, 4, 5, 6].map(|new| needs_it(5, 0, new)), [true, true, false, false]);
        assert_eq!([0, 4].map(|new| needs_it(0, 0, new)), [false, false]);
        assert_eq!([needs_it(0, 9, 5), needs_it(5, 9, 0), needs_it(10, 9, 0)], [true, false, true], "etcd");
    }
}
