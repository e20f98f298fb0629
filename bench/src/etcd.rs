//! The benchmark loop against etcd, for comparison: `Put` and `Range` of its KV service over gRPC, with the same number of requests in
//! flight.
//!
//! Only the fields that are used are declared (etcd API reference v3, `rpc.proto`, service KV). The protobuf decoder skips the others.

use crate::local;
use crate::measure::{Outcome, Tally, Usage, Window, measure, unmeasured};
use crate::pace::Pace;
use crate::plan::{LOAD_TRIES_MAX, Plan, rng_of};
use crate::values::Values;
use crate::workload::{Op, OpGenerator, key};
use anyhow::{Context, bail};
use bytes::Bytes;
use prost::Message;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::task::JoinSet;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};
use tonic_prost::ProstCodec;

#[derive(Clone, PartialEq, Message)]
pub struct PutRequest {
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub value: Bytes,
}

#[derive(Clone, PartialEq, Message)]
struct PutResponse {}

#[derive(Clone, PartialEq, Message)]
pub struct RangeRequest {
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub range_end: Bytes,
    #[prost(int64, tag = "3")]
    pub limit: i64,
    #[prost(int64, tag = "4")]
    pub revision: i64,
}

#[derive(Clone, PartialEq, Message)]
pub struct KeyValue {
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    #[prost(bytes = "bytes", tag = "5")]
    pub value: Bytes,
}

#[derive(Clone, PartialEq, Message)]
pub struct ResponseHeader {
    #[prost(int64, tag = "3")]
    pub revision: i64,
}

#[derive(Clone, PartialEq, Message)]
pub struct RangeResponse {
    #[prost(message, required, tag = "1")]
    pub header: ResponseHeader,
    #[prost(message, repeated, tag = "2")]
    pub kvs: Vec<KeyValue>,
}

/// Runs the plan. Its connections are distributed over the endpoints in turn.
///
/// # Errors
/// When an endpoint cannot be reached, or a key cannot be loaded.
pub async fn run(addrs: &[String], plan: &Plan) -> anyhow::Result<Outcome> {
    if plan.workload.mix.batch > 0.0 || plan.workload.mix.incr > 0.0 {
        bail!("batches and increments are not measured for etcd");
    }
    let servers = EtcdChannel::connect(addrs, plan.conns).await?;
    if plan.load && plan.workload.reads() {
        load(&servers, plan).await?;
    }
    let window = Arc::new(Window::default());
    let (inserted, all) = (Arc::new(AtomicU64::new(0)), u64::from(plan.conns) * u64::from(plan.depth));
    let mut workers = JoinSet::new();
    for (seed, server) in (0..).zip(servers.iter().flat_map(|one| (0..plan.depth).map(move |_| one))) {
        let rng = rng_of(seed);
        let generator = plan.workload.generator(rng, inserted.clone())?;
        workers.spawn(work(
            server.clone(),
            plan.values.clone(),
            generator,
            Pace::new(plan.rate, seed, all),
            window.clone(),
        ));
    }
    measure(plan, &window, workers, async || Ok(usage())).await
}

/// Returns the resource usage of all etcd members on this machine. Members on other machines are not included.
fn usage() -> Usage {
    let cpu_us = local::cpu_us("etcd");
    let processes = || cpu_us.iter().map(|(process, _)| *process);
    Usage {
        wire_bytes: local::loopback_bytes().unwrap_or_default(),
        memory_bytes: local::memory_bytes(processes()),
        disk_bytes: local::disk_bytes(processes()),
        cpu_us,
        ..Usage::default()
    }
}

#[derive(Clone)]
pub struct EtcdChannel(Channel);

impl EtcdChannel {
    /// Opens connections to the endpoints in turn.
    pub async fn connect(addrs: &[String], count: u32) -> anyhow::Result<Vec<Self>> {
        let mut channels = Vec::new();
        for addr in addrs.iter().cycle().take(count as usize) {
            let endpoint = Endpoint::from_shared(format!("http://{addr}"))?.tcp_nodelay(true);
            channels.push(Self(endpoint.connect().await.with_context(|| format!("connecting to {addr}"))?));
        }
        Ok(channels)
    }

    /// Returns a client that accepts responses of any size, like etcd's own. By default tonic refuses more than 4 MiB.
    fn grpc(&self) -> Grpc<Channel> {
        Grpc::new(self.0.clone()).max_decoding_message_size(usize::MAX)
    }

    /// Sends one request, and returns the stream of responses.
    pub async fn stream<Q, A>(&self, path: &'static str, request: Q) -> anyhow::Result<tonic::Streaming<A>>
    where
        Q: Message + Send + Sync + 'static,
        A: Message + Default + Send + Sync + 'static,
    {
        let mut grpc = self.grpc();
        grpc.ready().await?;
        let path = PathAndQuery::from_static(path);
        Ok(grpc.server_streaming(tonic::Request::new(request), path, ProstCodec::default()).await?.into_inner())
    }

    pub async fn call<Q, A>(&self, path: &'static str, request: Q) -> Result<A, tonic::Status>
    where
        Q: Message + Send + Sync + 'static,
        A: Message + Default + Send + Sync + 'static,
    {
        let mut grpc = self.grpc();
        grpc.ready().await.map_err(|error| tonic::Status::unavailable(error.to_string()))?;
        let codec: ProstCodec<Q, A> = ProstCodec::default();
        Ok(grpc.unary(tonic::Request::new(request), PathAndQuery::from_static(path), codec).await?.into_inner())
    }

    async fn put(&self, key: &[u8], value: &Bytes) -> Result<(), tonic::Status> {
        let request = PutRequest { key: Bytes::copy_from_slice(key), value: value.clone() };
        self.call::<_, PutResponse>("/etcdserverpb.KV/Put", request).await.map(drop)
    }

    /// Reads up to `limit` rows, starting at a key. Without a limit, reads only the row with this key.
    pub async fn range(&self, key: &[u8], limit: Option<u32>) -> Result<Vec<KeyValue>, tonic::Status> {
        // A range end of one zero byte means all keys from `key` on.
        let range_end = if limit.is_some() { Bytes::from_static(&[0]) } else { Bytes::new() };
        let request =
            RangeRequest { key: Bytes::copy_from_slice(key), range_end, limit: limit.unwrap_or(0).into(), revision: 0 };
        Ok(self.call::<_, RangeResponse>("/etcdserverpb.KV/Range", request).await?.kvs)
    }
}

async fn work(
    server: EtcdChannel,
    values: Values,
    mut generator: OpGenerator,
    mut pace: Pace,
    window: Arc<Window>,
) -> anyhow::Result<Tally> {
    let mut tally = Tally::default();
    while !window.is_over() {
        let began = pace.begin().await;
        let rows_found = match generator.next_op() {
            Op::Put(key) => server.put(&key, values.take()).await.map(|()| 1),
            Op::Get(key) => server.range(&key, None).await.map(|rows| rows.len()),
            Op::Scan(key, rows) => server.range(&key, Some(rows)).await.map(|rows| {
                tally.scanned(&window, rows.len() as u64);
                rows.len()
            }),
            Op::Batch(..) | Op::GetMany(..) | Op::Incr(_) => {
                bail!("batches, reads of several keys and increments are not measured for etcd")
            }
            Op::ReadModifyWrite(key) => match server.range(&key, None).await {
                Ok(rows) => server.put(&key, values.take()).await.map(|()| rows.len()),
                Err(error) => Err(error),
            },
        };
        match rows_found {
            Ok(0) => tally.failed(&window, &"a key that was loaded is not there").await,
            Ok(_) => tally.succeeded(&window, began),
            Err(error) => tally.failed(&window, &format!("etcd: {error}")).await,
        }
    }
    Ok(tally)
}

/// Loads all keys.
async fn load(servers: &[EtcdChannel], plan: &Plan) -> anyhow::Result<()> {
    eprintln!("shkv-bench: loading {} keys into etcd", plan.workload.keys);
    let (next, window) = (Arc::new(AtomicU64::new(0)), Arc::new(unmeasured()));
    let mut loaders = JoinSet::new();
    for server in servers.iter().flat_map(|one| (0..plan.depth).map(move |_| one)) {
        let (server, next, keys) = (server.clone(), next.clone(), plan.workload.keys);
        let values = plan.values.clone();
        let window = window.clone();
        loaders.spawn(async move {
            let mut failures = Tally::default();
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= keys {
                    return Ok(());
                }
                let mut tries = 0;
                while let Err(error) = server.put(&key(number), values.of(number)).await {
                    tries += 1;
                    if tries == LOAD_TRIES_MAX {
                        bail!("loading key {number}: {error}");
                    }
                    failures.failed(&window, &error).await;
                }
            }
        });
    }
    while let Some(loader) = loaders.join_next().await {
        loader.context("a loader")??;
    }
    Ok(())
}
