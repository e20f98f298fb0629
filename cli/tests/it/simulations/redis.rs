//! Simulated clusters with Redis clients.

use crate::simulation_checks::{THREADS, assert_directed_valid, assert_valid, failures};
use shkv_tests::sim::directed;
use shkv_tests::sim::redis_workload::REDIS_FROM;
use shkv_tests::sim::run::{REDIS_DELIVERIES, REDIS_SWAPS, REDIS_TXNS};
use shkv_tests::sim::seeds::run_many;
use shkv_tests::sim::swap_workload::SWAPS_FROM;

/// Number of seeds with Redis clients.
const REDIS_SEEDS: u64 = 6;
/// Number of seeds with swaps of Redis databases.
const SWAP_SEEDS: u64 = 4;

#[test]
fn redis_transactions_are_strictly_serializable() {
    let summary = run_many(REDIS_FROM..REDIS_FROM + REDIS_SEEDS, THREADS, None, |_| true, |_| ());
    assert!(summary.failed.is_empty(), "{}", failures(&summary, None));
    assert!(summary.reached.get(REDIS_TXNS).is_some_and(|count| *count > 10 * REDIS_SEEDS), "{:#?}", summary.reached);
    assert!(summary.reached[REDIS_DELIVERIES] > 2 * REDIS_SEEDS, "{:#?}", summary.reached);
}

#[test]
fn redis_commands_on_a_busy_key_end_in_time() {
    assert_directed_valid(directed::BUSY_KEY, 2);
    assert_directed_valid(directed::BUSY_KEY_AT_TWO_BALANCERS, 2);
    assert_directed_valid(directed::BUSY_LOCKS, 2);
}

#[test]
fn large_copy_is_atomic_and_leaves_no_pages() {
    assert_directed_valid(directed::LARGE_COPIES, 1);
}

#[test]
fn blocked_clients_are_woken_without_polling() {
    assert_directed_valid(directed::BLOCKED_CLIENTS, 1);
}

#[test]
fn burst_of_redis_scripts_is_only_slow() {
    assert_directed_valid(directed::BURST, 1);
}

#[test]
fn redis_writes_on_slow_disks_are_only_slow() {
    assert_directed_valid(directed::THROTTLED_WRITES, 1);
    // In these, a link gets no response for a second, and the writes or the read in flight are retried.
    for seed in [1_044, 758_562_906_156, 1_763_374_180] {
        assert_valid(&(directed::THROTTLED_WRITES.run)(seed, None));
    }
}

#[test]
fn reads_on_cold_disks_are_only_slow() {
    assert_directed_valid(directed::COLD_READS, 14); // each kind of request is first, with one shard and with two
    assert_valid(&(directed::COLD_READS.run)(22, None)); // a native client needs the response to its first attempt
}

#[test]
fn slow_write_outlasts_the_close_of_its_client() {
    assert_directed_valid(directed::CLOSED_WRITES, 3);
}

#[test]
fn short_wait_drops_no_command_of_a_closed_connection() {
    assert_directed_valid(directed::CLOSING_CROWD, 2);
}

#[test]
fn waiters_of_a_leaderless_shard_are_refused_in_time() {
    assert_directed_valid(directed::LEADERLESS_LANE, 2);
}

#[test]
fn abandoned_redis_write_overtakes_no_later_one() {
    assert_directed_valid(directed::ABANDONED_WRITES, 2);
    assert_directed_valid(directed::ABANDONED_FLUSHES, 1);
}

#[test]
fn stop_answers_all_redis_commands_that_it_starts() {
    assert_directed_valid(directed::ORDERLY_STOP, 2);
}

#[test]
fn tracked_reply_does_not_ask_each_shard() {
    assert_directed_valid(directed::CACHE_TRAFFIC, 1);
}

#[test]
fn swap_of_databases_is_linearizable() {
    let summary = run_many(SWAPS_FROM..SWAPS_FROM + SWAP_SEEDS, THREADS, None, |_| true, |_| ());
    assert!(summary.failed.is_empty(), "{}", failures(&summary, None));
    assert!(summary.reached.get(REDIS_SWAPS).is_some_and(|count| *count > 30 * SWAP_SEEDS), "{:#?}", summary.reached);
}

#[test]
fn client_of_sentinel_writes_again_in_time() {
    assert_directed_valid(directed::SENTINEL, 2);
}

#[test]
fn keyspace_with_slots_keeps_all_guarantees() {
    assert_directed_valid(directed::SLOTS, 5);
}

#[test]
fn masters_of_redis_cluster_agree_through_faults() {
    assert_directed_valid(directed::SLOT_TABLE, 2);
}

#[test]
fn subscriptions_end_with_their_member() {
    assert_directed_valid(directed::LOST_SUBSCRIBERS, 2);
}

#[test]
fn ten_members_send_little_and_survive_one() {
    assert_eq!((directed::SIZE.run)(10, None).violations, [""; 0]);
}

#[test]
fn scripts_that_list_keys_are_isolated_and_do_not_starve() {
    assert_directed_valid(directed::LISTING_SCRIPTS, 2);
}

#[test]
fn scripts_that_wait_for_rows_are_isolated_and_deterministic() {
    let [first, second] = [(); 2].map(|()| (directed::CHAINED_SCRIPTS.run)(1, None));
    assert_valid(&first);
    assert_eq!(first.trace, second.trace);
}

#[test]
fn watch_notices_a_key_that_comes_and_goes_during_exec() {
    assert_directed_valid(directed::WATCHED_LOCK, 1);
}
