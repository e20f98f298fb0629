//! The benchmark loop over HTTP, with `/v1/kv` of a balancer. Each request in flight needs its own connection, because HTTP/1.1 returns
//! responses in order.

use crate::http::HttpConnection;
use crate::measure::{Outcome, Tally, Usage, Window, measure};
use crate::pace::Pace;
use crate::plan::{KEY_BYTES, Plan, rng_of};
use crate::store;
use crate::store::{Target, UsageReader};
use crate::values::Values;
use crate::workload::{Op, OpGenerator};
use anyhow::bail;
use shkv_client::Consistency;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use tokio::task::JoinSet;

/// The content type of values.
const CONTENT_TYPE: &str = "application/octet-stream";

/// Runs the plan. `target` reaches the same cluster over the native protocol, and is used to load the keys and read the resource usage.
///
/// # Errors
/// When the cluster cannot be reached, or the workload has operations or options that are not measured over HTTP.
pub async fn run(addr: &str, target: &Target, plan: &Plan) -> anyhow::Result<Outcome> {
    let mix = &plan.workload.mix;
    if mix.scan + mix.batch + mix.incr > 0.0 {
        bail!("scans, batches and counters are not measured over HTTP");
    }
    if target.ttl.is_some() || target.consistency != Consistency::Linearizable {
        bail!("--ttl-secs and --consistency have no effect over HTTP");
    }
    if plan.load && plan.workload.reads() {
        store::load(&[target.connect().await?], plan).await?;
    }
    let usage_reader = UsageReader::new(target).await?;
    work(addr, &target.keyspace, plan, async || usage_reader.usage().await).await
}

async fn work(
    addr: &str,
    keyspace: &str,
    plan: &Plan,
    usage: impl AsyncFn() -> anyhow::Result<Usage>,
) -> anyhow::Result<Outcome> {
    let window = Arc::new(Window::default());
    let mut workers = JoinSet::new();
    let (inserted, task_count) = (Arc::new(AtomicU64::new(0)), u64::from(plan.conns) * u64::from(plan.depth));
    for task in 0..task_count {
        let rng = rng_of(task);
        let worker = RestWorker {
            server: HttpConnection::new(addr),
            keyspace: keyspace.to_owned(),
            values: plan.values.clone(),
            generator: plan.workload.generator(rng, inserted.clone())?,
            pace: Pace::new(plan.rate, task, task_count),
            window: window.clone(),
            tally: Tally::default(),
        };
        workers.spawn(worker.work());
    }
    measure(plan, &window, workers, usage).await
}

/// A task with one request in flight.
struct RestWorker {
    server: HttpConnection,
    keyspace: String,
    values: Values,
    generator: OpGenerator,
    pace: Pace,
    window: Arc<Window>,
    tally: Tally,
}

impl RestWorker {
    async fn work(mut self) -> anyhow::Result<Tally> {
        while !self.window.is_over() {
            let began = self.pace.begin().await;
            let op = self.generator.next_op();
            match self.run_op(op).await {
                Ok(()) => self.tally.succeeded(&self.window, began),
                Err(error) => self.tally.failed(&self.window, &format!("{error:#}")).await,
            }
        }
        Ok(self.tally)
    }

    async fn run_op(&mut self, op: Op) -> anyhow::Result<()> {
        match op {
            Op::Put(key) => self.put(&key).await,
            Op::Get(key) => self.get(&key).await,
            Op::ReadModifyWrite(key) => {
                self.get(&key).await?;
                self.put(&key).await
            }
            _ => bail!("this operation is not measured over HTTP"),
        }
    }

    fn path(&self, key: &[u8; KEY_BYTES]) -> String {
        format!("/v1/kv/{}/{}", self.keyspace, String::from_utf8_lossy(key))
    }

    async fn get(&mut self, key: &[u8; KEY_BYTES]) -> anyhow::Result<()> {
        let path = self.path(key);
        let response = self.server.request("GET", &path, CONTENT_TYPE, b"").await?;
        match response.status {
            200 => Ok(()),
            404 => bail!("a key that was loaded is not there"),
            other => bail!("status {other}: {}", String::from_utf8_lossy(&response.body)),
        }
    }

    async fn put(&mut self, key: &[u8; KEY_BYTES]) -> anyhow::Result<()> {
        let path = self.path(key);
        let response = self.server.request("PUT", &path, CONTENT_TYPE, self.values.take()).await?;
        if !response.is_success() {
            bail!("status {}: {}", response.status, String::from_utf8_lossy(&response.body));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::fake;
    use crate::values::ValueKind;
    use crate::workload::Workload;
    use std::collections::BTreeMap;
    use std::sync::Mutex;
    use std::sync::atomic::Ordering;
    use std::time::Duration;

    #[tokio::test]
    async fn http_requests_reuse_connections() {
        let rows = Mutex::new(BTreeMap::new());
        let handler = move |method: &str, path: &str, body: &[u8]| {
            assert!(path.starts_with("/v1/kv/mine/key0000"), "{path}");
            match method {
                "PUT" => {
                    assert_eq!(body.len(), 10);
                    rows.lock().unwrap().insert(path.to_owned(), body.to_vec());
                    (200, b"{\"version\":1}".to_vec())
                }
                "GET" => rows.lock().unwrap().get(path).map_or((404, vec![]), |value| (200, value.clone())),
                other => panic!("{other}"),
            }
        };
        let (addr, connections) = fake::serve(Arc::new(handler)).await;
        let plan = Plan {
            conns: 2,
            clients: 2,
            peer_clients: 2,
            depth: 3,
            workload: Workload::ycsb('a', 50).unwrap(),
            rate: None,
            values: Values::new(ValueKind::Text, 10, 1),
            load: true,
            warmup: Duration::from_millis(50),
            duration: Duration::from_millis(200),
        };
        let usage = async || Ok(Usage { cpu_us: vec![(1, 5)], ..Usage::default() });
        let outcome = work(&addr, "mine", &plan, usage).await.unwrap();
        assert!(outcome.ops > 0, "{outcome:?}");
        assert_eq!(connections.load(Ordering::Relaxed), 6, "one for each request in flight");
    }
}
