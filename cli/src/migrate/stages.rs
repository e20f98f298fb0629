//! The stages of a migration, and the rules by which a copy may replace what its target has. Pure.

use serde::{Deserialize, Serialize};

/// The direction of a copy, as in the name of its command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Direction {
    From,
    To,
}

/// The stage of a migration.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stage {
    /// Not all keys are copied yet.
    Copying,
    Rehearsed,
    Following,
    CutOver,
}

/// What other clients have done to a copy since it was made.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Usage {
    Unchanged,
    /// With the evidence.
    Written(String),
    /// Its server has lost the statistics.
    Unknown,
}

/// The state of both sides before a copy writes anything.
#[derive(Clone, Debug)]
pub struct Situation {
    pub direction: Direction,
    /// The stage of the last migration with the same server and direction.
    pub earlier: Option<Stage>,
    /// The stage of the last one with the same server in the other direction.
    pub opposite: Option<Stage>,
    pub usage: Usage,
    /// The numbers of keys and libraries.
    pub source_size: u64,
    pub target_size: u64,
    pub has_replace: bool,
}

/// Whether a copy may start.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// The target is empty.
    Start,
    /// The target is an unused copy of the same source.
    Repeat,
    /// The user has given `--replace`, and confirms it only at a terminal.
    Replace,
    /// The target is a copy, but may have the only good data. The user must consent.
    Doubt(String),
    Refuse(String),
}

impl Situation {
    pub fn verdict(&self) -> Verdict {
        let refuse = |text: &str| Verdict::Refuse(format!("{text}; nothing was written"));
        let doubt = |text: &str| Verdict::Doubt(text.into());
        match (self.earlier, self.opposite) {
            _ if self.target_size == 0 => Verdict::Start,
            _ if self.has_replace => Verdict::Replace,
            (Some(Stage::CutOver), _) => refuse(
                "the cut-over from this source is done, and another copy would undo all writes since then. \
                 If the clients have stayed with the source, add --replace",
            ),
            _ if self.source_size == 0 => {
                refuse("the source is empty, and the target is not empty; check the address, and `from` or `to`")
            }
            (None, Some(Stage::CutOver)) if self.direction == Direction::To => {
                doubt("the target was the source of the cut-over; it loses any later writes, and must be unpaused")
            }
            (None, Some(_)) => refuse("the target is not empty, and was the source so far; check `from` or `to`"),
            (None, None) => refuse(
                "the target is not empty, and is no copy of this source; \
                 --replace deletes the keys and functions that the source does not have",
            ),
            (Some(Stage::Copying | Stage::Rehearsed | Stage::Following), _) => match &self.usage {
                Usage::Written(evidence) => doubt(&format!("the copy may be in production: {evidence}")),
                Usage::Unknown => doubt("the copy may be in production: its server has restarted since it was made"),
                Usage::Unchanged if self.source_size * 2 < self.target_size => {
                    doubt("the source has less than half of the keys of its copy, and may have lost the others")
                }
                Usage::Unchanged => Verdict::Repeat,
            },
        }
    }

    /// Returns why a running copy must not start another pass. Its clients may have been switched during an outage.
    pub fn obstacle_to_next_pass(&self) -> Option<String> {
        match &self.usage {
            _ if self.has_replace || self.target_size == 0 => None,
            _ if self.source_size == 0 => Some("the source has become empty".into()),
            Usage::Written(evidence) => Some(format!("the copy may be in production: {evidence}")),
            Usage::Unchanged | Usage::Unknown => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNFINISHED: [Stage; 3] = [Stage::Copying, Stage::Rehearsed, Stage::Following];

    fn after(earlier: Option<Stage>) -> Situation {
        Situation {
            direction: Direction::From,
            earlier,
            opposite: None,
            usage: Usage::Unchanged,
            source_size: 10,
            target_size: 10,
            has_replace: false,
        }
    }

    #[test]
    fn copy_replaces_only_its_own_unused_copy() {
        for stage in UNFINISHED {
            assert_eq!(after(Some(stage)).verdict(), Verdict::Repeat);
        }
        for earlier in [None, Some(Stage::CutOver)] {
            assert!(matches!(after(earlier).verdict(), Verdict::Refuse(_)));
            assert_eq!(Situation { has_replace: true, ..after(earlier) }.verdict(), Verdict::Replace);
            assert_eq!(Situation { target_size: 0, ..after(earlier) }.verdict(), Verdict::Start);
        }
    }

    #[test]
    fn copy_that_may_be_the_better_one_needs_consent() {
        for own in UNFINISHED.map(Some).map(after) {
            for doubtful in [
                Situation { usage: Usage::Written("a key".into()), ..own.clone() },
                Situation { usage: Usage::Unknown, ..own.clone() },
                Situation { source_size: 4, ..own.clone() },
            ] {
                assert!(matches!(doubtful.verdict(), Verdict::Doubt(_)), "{doubtful:?}");
            }
            assert!(matches!(Situation { source_size: 0, ..own }.verdict(), Verdict::Refuse(_)));
        }
    }

    #[test]
    fn direction_turns_only_after_a_cut_over() {
        let back = |stage| Situation { direction: Direction::To, opposite: Some(stage), ..after(None) };
        for stage in UNFINISHED {
            assert!(matches!(back(stage).verdict(), Verdict::Refuse(_)));
        }
        assert!(matches!(back(Stage::CutOver).verdict(), Verdict::Doubt(_)));
        assert!(matches!(Situation { source_size: 0, ..back(Stage::CutOver) }.verdict(), Verdict::Refuse(_)));
    }

    #[test]
    fn next_pass_keeps_a_copy_that_is_all_that_is_left() {
        let running = after(Some(Stage::Following));
        assert_eq!(Situation { usage: Usage::Unknown, ..running.clone() }.obstacle_to_next_pass(), None);
        for stopped in [
            Situation { source_size: 0, ..running.clone() },
            Situation { usage: Usage::Written("a key".into()), ..running },
        ] {
            assert!(stopped.obstacle_to_next_pass().is_some());
            assert_eq!(Situation { has_replace: true, ..stopped }.obstacle_to_next_pass(), None);
        }
    }
}
