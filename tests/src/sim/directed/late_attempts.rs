//! A scenario in which an attempt of a write arrives after the shard has evicted the outcome of another attempt.

use super::{ClientResult, Scenario, run_directed};
use crate::sim::run::Run;
use crate::sim::workload::connect;
use shkv_net::link::done_or_failure;
use shkv_net::session::{self, ConnectOptions, Session};
use shkv_proto::message::{Change, ChangeOp, Condition, Failure, Role, Welcome, WriteId};
use shkv_proto::{Frame, Header, KeyspaceId, Kind, codec};
use std::time::Duration;
use tokio::io::AsyncWriteExt;

/// A retry is late, and so is the first attempt of another write. Neither may be applied again, and a new write must be.
pub const LATE_ATTEMPTS: Scenario =
    Scenario { name: "late-attempts", run: |seed, bug| run_directed(seed, bug, |_| (), run) };

/// Clients whose outcomes are large enough to evict all others, and the number of writes of each.
const OTHER_CLIENTS: std::ops::Range<u64> = 10..18;
const WRITES_PER_CLIENT: u64 = 8;
const LARGE_VALUE_BYTES: usize = 60 << 10;
/// Time for which the late attempts are in flight. Their age does not include it.
const DELAY: Duration = Duration::from_secs(11);

/// A connection to a balancer on which the scenario chooses the write ids.
struct RawClient {
    session: Session<Welcome>,
    keyspace: KeyspaceId,
}

impl RawClient {
    async fn change(&mut self, key: &str, op: ChangeOp, id: WriteId) -> Result<(), Failure> {
        let change = Change {
            keyspace: self.keyspace,
            key: key.as_bytes(),
            condition: Condition::Always,
            ops: vec![op],
            id: Some(id.into()),
        };
        let mut bytes = bytes::BytesMut::new();
        Frame::new(Header::new(Kind::Change), codec::encode(&change).expect("a small head"), vec![]).encode(&mut bytes);
        self.session.writer.write_all(&bytes).await.expect("the network has no faults");
        done_or_failure(self.session.reader.next_one().await.expect("the network has no faults")).map(drop)
    }

    async fn increment(&mut self, client: u64, age_ms: u32) -> Result<(), Failure> {
        self.change("counter", ChangeOp::Add { by: 1 }, WriteId { client, sequence: 1, answered: 0, age_ms }).await
    }
}

fn run(run: &mut Run) {
    let addrs = run.cluster.addrs(&run.sim);
    run.run_clients("late attempts", send_late_attempts(addrs));
}

async fn send_late_attempts(addrs: Vec<String>) -> ClientResult {
    let client = connect(&addrs[..1]).await;
    let rows = client.create_keyspace("late").shards(1).await?;
    rows.put("large", vec![0; LARGE_VALUE_BYTES]).await?;
    let keyspace = client.newest_map().await?.keyspace("late").ok_or("the keyspace is missing")?.id;
    let mut raw = RawClient {
        session: session::connect(&addrs[0], ConnectOptions::new(None, Role::Client, None)).await?,
        keyspace,
    };
    // The client and the age of the attempt that arrives first, and the age of the late one.
    let writes = [(1, 0, 5), (2, 5, 0)];
    for (client, age_ms, _) in writes {
        raw.increment(client, age_ms).await?;
    }
    for client in OTHER_CLIENTS {
        for sequence in 1..=WRITES_PER_CLIENT {
            raw.change("large", ChangeOp::Read, WriteId { client, sequence, answered: 0, age_ms: 0 }).await?;
        }
    }
    tokio::time::sleep(DELAY).await;
    for (client, _, age_ms) in writes {
        match raw.increment(client, age_ms).await {
            Err(Failure::Unknown { .. }) => {}
            Ok(()) if rows.get("counter").await?.is_some_and(|row| row.value != "2") => {
                return Err(format!("the write of client {client} was applied twice").into());
            }
            outcome => return Err(format!("the outcome of client {client} was not evicted: {outcome:?}").into()),
        }
    }
    raw.increment(3, 5).await.map_err(|failure| format!("the retry of a new write is refused: {failure}"))?;
    Ok(client.drop_keyspace("late").await?)
}
