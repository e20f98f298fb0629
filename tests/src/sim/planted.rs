//! The table of planted bugs: for each, the simulation that must find it, and the violation that it must report.
//!
//! The table has no lucky seeds, because any change to simulated code changes what a seed does. Instead, a large share of all seeds
//! finds each bug, so one of the first [`SEEDS_MAX`] does. `simulate --hit-rates` measures the share. A bug that random faults seldom find needs a
//! [directed scenario](super::directed).

use super::directed::{self, Scenario};
use super::failover::{self, leader_failure_under_writes};
use super::lost_responses::retry_after_reshard;
use super::restore::{PROGRAM_STARTS, restore_beside_program, start_over_beside_program};
use super::run::{SeedReport, Setup, run};
use super::scenarios::paused_machine::paused_virtual_machine;
use super::scenarios::restarts::{CONFIGURATIONS, crashes_after_restart};
use super::scenarios::slow_links::{SlowLink, large_value_on_slow_link};
use super::scenarios::swap_in_reshard::swaps_during_reshards;
use super::scenarios::{leader_loss_during_snapshot, voter_restart_during_lease};
use super::seeds::{Summary, run_each};
use super::swap_workload::SWAPS_FROM;
use super::upgrade::rolling_upgrade;
use super::wellness::{self, Fault, reports_of_health_hold};
use shkv_client::ReadMode;
use shkv_node::inspect::Bug;

/// Number of seeds within which a bug must be found.
pub const SEEDS_MAX: u64 = 20;
/// Lowest share of seeds that must find a bug, in percent. At this rate, all of [`SEEDS_MAX`] seeds miss it once in 27,000 changes.
pub const HIT_PERCENT_MIN: u64 = 40;

/// Parts of the texts of violations.
pub type Violations = &'static [&'static str];

/// A simulation that finds a planted bug.
#[derive(Clone, Copy, Debug)]
pub struct Detection {
    run: fn(u64, Option<Bug>) -> SeedReport,
    /// The first seed, and the distance to the next. In some scenarios the seed selects the kind of fault.
    first_seed: u64,
    seed_step: u64,
    /// The violations that count. Any other violation could be a defect of the scenario.
    pub violations: Violations,
    /// Whether only the step `planted-bugs` checks it.
    pub is_long: bool,
}

impl Detection {
    /// Runs up to `count` seeds with the bug, until `should_continue` returns false.
    pub fn run_seeds(
        &self,
        bug: Bug,
        count: u64,
        threads: usize,
        should_continue: impl Fn(&Summary) -> bool + Sync,
    ) -> Summary {
        let seeds = (0..count).map(|number| self.first_seed + number * self.seed_step);
        run_each(seeds, |seed| (self.run)(seed, Some(bug)), (threads, Some(bug)), should_continue, |_| ())
    }

    /// Returns whether one of the violations of a seed is an expected one.
    #[must_use]
    pub fn is_among(&self, found: &[String]) -> bool {
        found.iter().any(|text| self.violations.iter().any(|part| text.contains(part)))
    }

    fn seeds(self, first_seed: u64, seed_step: u64) -> Self {
        Self { first_seed, seed_step, ..self }
    }

    fn long(self) -> Self {
        Self { is_long: true, ..self }
    }
}

fn scenario(run: fn(u64, Option<Bug>) -> SeedReport, violations: Violations) -> Detection {
    Detection { run, first_seed: 1, seed_step: 1, violations, is_long: false }
}

fn aimed(directed: Scenario, violations: Violations) -> Detection {
    scenario(directed.run, violations)
}

fn random_faults(violations: Violations) -> Detection {
    scenario(|seed, bug| run(Setup { seed, bug, lines: false }), violations)
}

fn health(first_fault: Fault, violations: Violations) -> Detection {
    scenario(reports_of_health_hold, violations).seeds(first_fault as u64, wellness::FAULT_KINDS)
}

// Parts of the violations that several bugs cause.
const LOG_DAMAGED: &str = "reports damage, but nothing was corrupted";
const LOGS_DIFFER: &str = "is Entry {";
const REPLICAS_DIFFER: &str = ": row ";
const INDEX_DIFFERS: &str = "rows in its expiry index";
const TWO_LEASES: &str = "hold a lease on shard";
const NOT_LINEARIZABLE: &str = "operations do not fit";
const CHANGE_MISSING: &str = "is missing from";
const RESHARD_STUCK: &str = "the reshard does not end";
const STARTED_AGAIN: &str = "the copy has started again";
const TERM_LOST: &str = "but has sent a message in term";
const IDS_REPEATED: &str = "ids were issued twice";
const WATCH_DIFFERS: &str = "a watch reports";
const LOG_STARTS_LATE: &str = "but its log starts after entry";
const TOKEN_NOT_ATOMIC: &str = "token: exactly one row must exist";
const TOO_MANY_SEATS: &str = "are taken; the limit is";
/// A node ends because it lacks entries, or its shard gets no leader any more.
const ENTRIES_LOST: Violations =
    &["the log no longer has the entry", LOG_STARTS_LATE, "until all shards have a lease", "some shards lack a leader"];

/// Returns the simulations that must each find a bug.
#[must_use]
pub fn detections(bug: Bug) -> Vec<Detection> {
    let detection = match bug {
        // The log, and recovery from it.
        Bug::AckBeforeSync => aimed(directed::POWER_FAILURES, &[LOG_DAMAGED, LOGS_DIFFER]).long(),
        Bug::TornTail => {
            aimed(directed::CORRUPTED_LOG, &[LOGS_DIFFER, "log entry cannot be applied", "written by a newer release"])
                .long()
        }
        Bug::LogCutTooFar => aimed(directed::POWER_FAILURES, ENTRIES_LOST).long(),
        Bug::SyncErrorIgnored => aimed(directed::FAILED_SYNCS, &[LOG_DAMAGED]).long(),
        Bug::CacheBelieved => aimed(directed::FAILED_SYNCS, &[LOG_DAMAGED]).long(),
        Bug::FollowerAcksEarly => aimed(directed::STALLED_FOLLOWERS, &[LOGS_DIFFER]).long(),
        Bug::AppliedTwice => aimed(directed::RESTARTED_NODE, &[REPLICAS_DIFFER]).long(),
        Bug::RevisionLost => aimed(directed::RESTARTED_NODE, &[REPLICAS_DIFFER]).long(),
        Bug::SessionsLost => aimed(directed::RESTARTED_NODE, &[REPLICAS_DIFFER]).long(),
        Bug::FlushKeepsRemoved => random_faults(&[NOT_LINEARIZABLE, REPLICAS_DIFFER]).long(),

        // Blocks of rows.
        Bug::StepSkipsRun | Bug::TombstoneDroppedEarly | Bug::FilterLacksKey => {
            random_faults(&[NOT_LINEARIZABLE, REPLICAS_DIFFER, super::snapshot_workload::CHANGED, INDEX_DIFFERS]).long()
        }
        Bug::OldReaderFillsCache => random_faults(&[NOT_LINEARIZABLE, REPLICAS_DIFFER, "not in scan order"]).long(),
        Bug::FetchedRowsKept => random_faults(&[NOT_LINEARIZABLE, REPLICAS_DIFFER]).long(),
        Bug::FreePagesKept => aimed(directed::FULL_DISKS, &["full disk: "]).long(),
        Bug::OneEntryInFlight => aimed(directed::ROUND_TRIPS, &["a SET beside other writers takes"]).long(),
        Bug::OverwrittenEntriesAwaited => {
            aimed(directed::OVERWRITTEN_ENTRIES, &["a leader that has returned accepts no write"]).long()
        }
        Bug::ElectionIgnoresDistance => aimed(directed::DISTANT_FAILOVER, &["a failover at"]).long(),
        Bug::ApplyOutrunsDisk => Detection {
            first_seed: 5, // overwrites and renewals
            seed_step: directed::FULL_DISK_KINDS,
            ..aimed(directed::FULL_DISKS, &["full disk: "]).long()
        },
        Bug::ExpiryStale | Bug::HiddenExpiryTrusted => aimed(directed::EXPIRY_OVERWRITES, &[INDEX_DIFFERS]).long(),

        // Snapshots.
        Bug::FlushOverSnapshot => aimed(directed::RESTART_AFTER_SNAPSHOT, &[LOG_STARTS_LATE]).long(),
        Bug::SnapshotShort => aimed(directed::SNAPSHOTS, &[REPLICAS_DIFFER]).long(),
        Bug::ExpiriesNotSent => aimed(directed::SNAPSHOTS, &[INDEX_DIFFERS]).long(),
        Bug::HistoryOverSnapshot => aimed(directed::SNAPSHOTS, &[CHANGE_MISSING]).long(),
        Bug::ElectionInSnapshot => scenario(leader_loss_during_snapshot, &["error getting unapplied entries"]),

        // Elections, leases and heartbeats.
        Bug::VoteForgotten => aimed(directed::RESTARTED_VOTERS, &[TERM_LOST]).long(),
        Bug::VoteAtOnce => scenario(voter_restart_during_lease, &[TWO_LEASES]),
        // These seeds have one voter and one learner.
        Bug::LeaderSendsEarly => scenario(crashes_after_restart, &[TERM_LOST]).seeds(3, CONFIGURATIONS),
        Bug::LeaseTooLong => aimed(directed::DISCONNECTED_LEADER, &[TWO_LEASES]).long(),
        Bug::LeaseAfterOffer => aimed(directed::FAILED_TRANSFER, &[TWO_LEASES]).long(),
        Bug::DeposedLeaderReads => aimed(directed::DISCONNECTED_LEADER, &[TWO_LEASES]).long(),
        Bug::MergedWithoutLease => aimed(directed::DISCONNECTED_LEADER, &[NOT_LINEARIZABLE]).long(),
        Bug::LeaseWithoutClock => aimed(directed::FROZEN_LEADER, &[TWO_LEASES]).long(),
        Bug::LeaseFromAnswer => aimed(directed::FROZEN_LEADER, &[TWO_LEASES]).long(),
        Bug::LeaseBehindLook => aimed(directed::SLOW_READS, &[NOT_LINEARIZABLE]).long(),
        Bug::LeaseBeforeReadMode => scenario(
            |seed, bug| paused_virtual_machine(seed, ReadMode::Quorum, bug),
            &["uses a lease despite the read mode"],
        ),
        Bug::HeartbeatAfterSync => {
            scenario(leader_failure_under_writes, &["a stall of all disks has caused an election"])
                .seeds(failover::FAULT_KINDS - 1, failover::FAULT_KINDS)
        }
        Bug::ProbesRepeatEntries => scenario(
            |seed, bug| large_value_on_slow_link(seed, SlowLink::ToReturningFollower, bug),
            &["the network has carried the value"],
        ),
        Bug::HeartbeatsShareLink => {
            return vec![
                scenario(
                    |seed, bug| large_value_on_slow_link(seed, SlowLink::ToFollowers, bug),
                    &["a large value has caused an election"],
                ),
                scenario(
                    |seed, bug| large_value_on_slow_link(seed, SlowLink::FromBalancer, bug),
                    &["has made a node seem unreachable"],
                ),
            ];
        }

        // Transactions, retries, expiry and watches.
        Bug::LockLeft => aimed(directed::BACKUPS, &["the final rows cannot be read"]).long(),
        Bug::HalfBatch => aimed(directed::BACKUPS, &["bank: the total has changed", TOKEN_NOT_ATOMIC]).long(),
        Bug::RangeNotLocked => aimed(directed::RANGES, &[TOO_MANY_SEATS]),
        Bug::RangeNotCounted => aimed(directed::RANGES, &[TOO_MANY_SEATS]),
        Bug::ReadsNotValidated => {
            aimed(directed::RANGES, &[TOKEN_NOT_ATOMIC, "a read returns part of a transfer", "but their counter is"])
        }
        Bug::ChangeTwice => scenario(retry_after_reshard, &["1 was added to 1 once"]).long(),
        Bug::EvictedClientsForgotten => aimed(directed::LATE_ATTEMPTS, &["was applied twice"]),
        Bug::OwnCalendar => aimed(directed::TRANSFERS, &[REPLICAS_DIFFER]).long(),
        Bug::OwnClockTrusted | Bug::LedBeforeClocksCompared => {
            aimed(directed::ONE_WRONG_CLOCK, &["a wrong clock has changed the expiry"]).long()
        }
        Bug::ResetKeepsExpired => aimed(directed::CLOCK_RESETS, &["expired rows are back"]).long(),
        Bug::MergeKeepsEarlyClock => aimed(directed::CLOCK_RESETS, &["a wrong clock has changed the expiry"]).long(),
        Bug::TimeNotHeld => aimed(directed::RESET_FIELDS, &["an expired field of new/"]).long(),
        Bug::LateKeysIgnored => aimed(directed::RESET_FIELDS, &["an expired field of renamed/"]).long(),
        Bug::FollowersNotHeld => aimed(directed::ABANDONED_HOLDS, &["has expired early after a hold"]).long(),
        Bug::HeldSourceCopied => aimed(directed::ABANDONED_HOLDS, &["a merge has relied on clocks"]).long(),
        Bug::FieldExpiryNotLogged => aimed(directed::FIELDS_IN_A_JUMP, &["an expired field is back"]),
        Bug::CorrectionForgotten => {
            aimed(directed::ISOLATED_WRONG_CLOCK, &["a wrong clock has changed the expiry"]).long()
        }
        Bug::CalendarBack => aimed(directed::FAST_LEADER_CLOCKS, &[r#""shard clock") has decreased"#]).long(),
        Bug::ExpiredUnseen => {
            aimed(directed::EXPIRY_OVERWRITES, &["overwritten without an expiry, but has expired", REPLICAS_DIFFER])
                .long()
        }
        Bug::ExpiryOutpaced => aimed(directed::BUSY_EXPIRY, &["expiry falls behind, as its metric shows"]).long(),
        Bug::LargeTreeUnmarked => aimed(directed::LARGE_COPIES, &["a page of the collection is missing"]),
        Bug::TreesSweptSingly => aimed(directed::BUSY_SWEEP, &["the sweep falls behind"]).long(),
        Bug::MarkTooEarly => random_faults(&[CHANGE_MISSING]),
        Bug::ChangeLostAtFlush => random_faults(&[WATCH_DIFFERS, CHANGE_MISSING]),
        Bug::UndoneTold => random_faults(&[WATCH_DIFFERS, "watch: "]),

        // Maps and reshards.
        Bug::StaleMap => aimed(directed::LATE_MAPS, &[r#")" has decreased"#]).long(),
        Bug::ChangesNotInherited => aimed(directed::RESHARD_WITH_LATE_MAP, &[NOT_LINEARIZABLE]).long(),
        Bug::RemovalsNotInherited => {
            aimed(directed::RESHARD_WITH_LATE_MAP, &[NOT_LINEARIZABLE, TOKEN_NOT_ATOMIC]).long()
        }
        Bug::VersionsRestarted => aimed(directed::RESHARD_WITH_LATE_MAP, &[NOT_LINEARIZABLE]).long(),
        Bug::CloseSkipped => aimed(directed::RESHARD_WITH_LATE_MAP, &[RESHARD_STUCK]).long(),
        Bug::OpenTooEarly => {
            aimed(directed::BUSY_RESHARD, &[NOT_LINEARIZABLE, "was acknowledged, but is missing"]).long()
        }
        Bug::WritersNotSlowed => aimed(directed::RESHARD_UNDER_ENDLESS_WRITES, &[RESHARD_STUCK]).long(),
        Bug::CopiedFromFollower => aimed(directed::RESHARD_TO_OTHER_NODES, &[RESHARD_STUCK]).long(),
        Bug::ChangedKeysNotKept => {
            return vec![
                aimed(directed::RESHARD_UNDER_ENDLESS_WRITES, &[RESHARD_STUCK, STARTED_AGAIN]).long(),
                aimed(directed::BACKUP_UNDER_ENDLESS_WRITES, &[STARTED_AGAIN]),
            ];
        }
        Bug::EarlierAnswers => aimed(directed::RESHARD_WITH_LATE_MAP, &[NOT_LINEARIZABLE]).long(),
        Bug::EarlierRemoved => aimed(directed::LATE_TARGETS, &[RESHARD_STUCK]).long(),
        Bug::OutcomesNotInherited => scenario(retry_after_reshard, &["1 was added to 1 once"]),
        Bug::KeyedOutcomesNotCopied => aimed(directed::IDEMPOTENCY_KEYS, &["another response"]).long(),

        // Snapshots of keyspaces.
        Bug::NoHold | Bug::MarkAfterHold | Bug::MarkBeforeFinish => {
            aimed(directed::MOMENTS, &[TOKEN_NOT_ATOMIC, "a read returns part of a transfer"]).long()
        }
        Bug::TombstoneDropped => {
            aimed(directed::MOMENTS, &[super::snapshot_workload::CHANGED, TOKEN_NOT_ATOMIC]).long()
        }

        // etcd keyspaces.
        Bug::EtcdRevisionRepeated => aimed(directed::ETCD, &["etcd: the history"]).long(),
        Bug::EtcdEventSkipped => aimed(directed::ETCD, &["etcd: the history"]).long(),
        Bug::EtcdSuccessorIgnored => aimed(directed::ETCD, &["etcd: the history"]).long(),
        Bug::EtcdRenewalLost => aimed(directed::ETCD, &["etcd: a lease has ended early"]).long(),
        Bug::EtcdRefusedTxnWrites => aimed(directed::ETCD, &["etcd: a refused transaction has written"]).long(),
        Bug::EtcdHistoryKept => aimed(directed::ETCD_FULL_DISK, &["etcd: puts are still refused"]).long(),
        Bug::EtcdProgressEarly => aimed(directed::ETCD, &["etcd: an event follows the progress"]).long(),

        // Backups and restores.
        Bug::MomentInBatch => aimed(directed::BACKUPS, &[TOKEN_NOT_ATOMIC, "a read returns part of a transfer"]).long(),
        Bug::ClosedSourceAwaited => aimed(directed::LATE_CLOSES, &["a restore beside a reshard does not end"]).long(),
        Bug::JobsOverlap => aimed(directed::KILLED_RESTORES, &["a restore has made a reshard fail"]).long(),
        Bug::ReleaseNotFenced => aimed(directed::LATE_CLOSES, &["after the end of its claim"]).long(),
        Bug::OpenDuringRestore => {
            return vec![
                scenario(restore_beside_program, &[IDS_REPEATED]).seeds(0, PROGRAM_STARTS),
                scenario(start_over_beside_program, &[IDS_REPEATED]),
            ];
        }

        // Redis.
        Bug::ExecUnchecked => aimed(directed::REDIS_CONFLICTS, &["redis: "]),
        Bug::UndeclaredKeysNotHeld => aimed(directed::BUSY_KEY, &["a command is starved"]),
        Bug::FlushOvertaken => aimed(directed::ABANDONED_FLUSHES, &["has overtaken a later write"]),
        Bug::SharedConditionIgnored => aimed(directed::SHARED_ROUNDS, &["increments have left"]),
        Bug::OwnRowWithoutLease => aimed(directed::STALE_OWN_ROWS, &["a stale row of its own node"]),
        Bug::OutcomeNotAwaited => aimed(directed::STALLED_POPS, &["has lost its item"]),
        Bug::WindowsUnbounded => aimed(directed::BURST, &["redis: SET absent/"]),
        Bug::SlowIsDead => aimed(directed::THROTTLED_WRITES, &["redis: SET throttled/", "redis: INCR throttled/"]),
        Bug::NoOverdraft => aimed(directed::TINY_POOLS, &["memory: a transaction"]),
        Bug::SmallWritesRefused => aimed(directed::WRITES_BESIDE_UPLOADS, &["a small write takes"]).long(),
        Bug::ChargeKept => aimed(directed::TINY_POOLS, &["memory: without clients"]),
        Bug::ClaimsIgnored => aimed(directed::BUSY_KEY_AT_TWO_BALANCERS, &["a command is starved"]),
        Bug::RepliesOvertake | Bug::RevisionIgnoresLocks => aimed(directed::CACHES, &["a cache is stale"]),
        Bug::DropNotClosed => {
            return [directed::DROPS, directed::DROP_IN_PARTITION].map(|it| aimed(it, &["after a drop"])).into();
        }
        Bug::EmptyingEndsSnapshots => aimed(directed::FLUSHES_AND_THE_PAST, &["and its snapshot have"]).long(),
        Bug::EmptyingNotReported => aimed(directed::FLUSHES, &["the watch lacks deletions"]).long(),
        Bug::BarrierIgnored => aimed(directed::LISTING_SCRIPTS, &["have listed the same keys"]).long(),
        Bug::RemovalsIgnored => aimed(directed::WATCHED_LOCK, &["WATCH has missed a lock"]).long(),
        Bug::WaiterOvertaken | Bug::WaitsInAnyOrder => aimed(directed::HOT_KEYS, &["is starved"]).long(),
        Bug::ReadsIgnoreFence => aimed(directed::SWAPS, &[NOT_LINEARIZABLE]),
        Bug::WritesIgnoreFence => aimed(directed::SWAPS, &[NOT_LINEARIZABLE]),
        Bug::SwapKeepsVersions => aimed(directed::SWAP_OF_EQUALS, &["identifies two rows"]),
        Bug::RenumberingNotInherited => {
            scenario(swaps_during_reshards, &["versions of a row are Ok"]).seeds(SWAPS_FROM, 1)
        }

        // Quotas.
        Bug::RemedyRefused => aimed(directed::QUOTAS, &["above the quota"]),
        Bug::MarginUnbounded => aimed(directed::QUOTAS, &["grows without bound"]).long(),

        // Upgrades and reports of health.
        Bug::OnlySmallProbes => health(Fault::SmallPacketsOnly, &["although large packets are dropped"]),
        Bug::OtherRules => random_faults(&[REPLICAS_DIFFER]),
        Bug::RulesTooEarly => scenario(rolling_upgrade, &["follows the rules of level"]),
        Bug::LevelAlone => scenario(rolling_upgrade, &["supports only"]).seeds(1, 2), // the level is not held
        Bug::LagInEntries => health(Fault::SlowLinks, &["but writes wait for more than"]),
        Bug::LinksIgnored => health(Fault::BrokenLink, &["leaders stay at the link"]),
        Bug::ReadyWhileCutOff => health(Fault::CutFromBalancer, &["is ready, but writes fail"]),
    };
    vec![detection]
}
