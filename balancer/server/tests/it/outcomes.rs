//! A write that may have been applied is never reported as not executed, whatever its kind.

use crate::fake::{Fault, KEYSPACE};
use crate::setup::{Setup, send_request, setup};
use shkv_client::{Client, Error};
use shkv_net::link::done_or_failure;
use shkv_proto::message::{
    Advance, Batch, BatchOp, Condition, Failure, ReadMode, RecordBackup, RefusalCode, Restore, RestoreStep, Write,
    WriteId,
};
use shkv_proto::{Kind, ShardId, codec};
use shkv_server::Bootstrap;

const LAYOUT: Bootstrap = Bootstrap { shards: 1, replicas: 1 };
const KEY: &[u8] = b"a key";
const ID: WriteId = WriteId { client: 9, sequence: 4, answered: 2, age_ms: 0 };

/// Returns the heads of writes that a balancer may send again after an attempt with an unknown outcome.
fn repeatable_writes() -> Vec<(Kind, Vec<u8>)> {
    let keyspace = KEYSPACE;
    let write = Write { keyspace, key: KEY, condition: Condition::Always, id: Some(ID.into()) };
    let ops = vec![BatchOp::Delete { key: KEY, condition: Condition::Always }];
    let batch = Batch { keyspace, ops, id: Some(ID.into()) };
    let restore = Restore { keyspace, moment: "noon".into(), step: RestoreStep::Open };
    vec![
        (Kind::Put, codec::encode(&write).unwrap()),
        (Kind::Delete, codec::encode(&write).unwrap()),
        (Kind::Batch, codec::encode(&batch).unwrap()),
        (Kind::FillRows, codec::encode(&batch).unwrap()),
        (Kind::Advance, codec::encode(&Advance { keyspace, revision: 7 }).unwrap()),
        (Kind::Restore, codec::encode(&restore).unwrap()),
    ]
}

/// Lets the outcome of the next attempt be unknown, and refuses the attempt after it.
fn refuse_after_unknown_outcome(setup: &Setup) {
    setup.nodes[0].inject(Fault::Answer(Failure::unknown("planted by a test")));
    setup.nodes[0].inject(Fault::Answer(Failure::refusal(RefusalCode::DiskFull, "planted by a test")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn balancer_reports_unknown_outcome_of_every_write() {
    let setup = setup(1, LAYOUT).await;
    let mut misreported = vec![];
    for (kind, head) in repeatable_writes() {
        refuse_after_unknown_outcome(&setup);
        let answer = send_request(&setup.client, kind, setup.world.shard_of(KEY), head, vec![]).await;
        if !matches!(done_or_failure(answer), Err(Failure::Unknown { .. })) {
            misreported.push(kind);
        }
    }
    assert_eq!(misreported, [], "reported as not executed");

    // Without its age, a shard that has evicted the outcome would apply the retry again.
    let retry = setup.nodes[0].seen(Kind::FillRows).pop().unwrap();
    assert!(codec::decode_borrowed::<Batch<'_>>(&retry.head).unwrap().id.unwrap().may_be_repeated());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_reports_unknown_outcome_of_restore_steps() {
    let setup = setup(1, LAYOUT).await;
    let client = Client::connect([setup.balancer.addr().to_string()]).await.unwrap();
    refuse_after_unknown_outcome(&setup);
    let opened = client.restore_step((KEYSPACE, setup.world.shard_of(KEY)), "noon", RestoreStep::Open).await;
    assert!(matches!(opened, Err(Error::Unknown { .. })), "{opened:?}");
    refuse_after_unknown_outcome(&setup);
    let advanced = client.advance("default", 7).await;
    assert!(matches!(advanced, Err(Error::Unknown { .. })), "{advanced:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_of_operators_outlast_a_lost_write_of_the_system_shard() {
    let setup = setup(1, LAYOUT).await;
    let client = Client::connect([setup.balancer.addr().to_string()]).await.unwrap();
    setup.world.lose_write(Some(b"reads"));
    assert_eq!(client.read_mode(Some(ReadMode::Quorum)).await.unwrap().mode, ReadMode::Quorum);
    assert_eq!(setup.world.lose_write(Some(b"backup")), None);
    client.record_backup(RecordBackup { unix_ms: 1, every_ms: 0 }).await.unwrap();
    assert_eq!(setup.world.lose_write(None), None);
}

/// Nodes accept these writes from a balancer, so the balancer must refuse them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_write_of_a_client_reaches_the_system_shard() {
    let setup = setup(1, LAYOUT).await;
    for (kind, head) in repeatable_writes().into_iter().filter(|(kind, _)| !matches!(kind, Kind::Put | Kind::Delete)) {
        let result = done_or_failure(send_request(&setup.client, kind, ShardId::SYSTEM, head, vec![]).await);
        assert!(matches!(result, Err(Failure::Refusal { code: RefusalCode::NotAllowed, .. })), "{kind:?}: {result:?}");
    }
}
