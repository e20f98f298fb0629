//! The methods of the API with their paths, and their dispatch.

use crate::call::{Call, Peer};
use crate::messages::{Empty, LeaderRequest, Message, ResignRequest};
use crate::outbox::Outbox;
use crate::status::{Code, Status};
use crate::transport::{Encoding, Inbox, Reply};
use crate::{health, leases, locks, maintenance, members, range, txn, watch};
use futures_util::TryFutureExt;
use hyper::body::Incoming;
use hyper::header::ORIGIN;
use hyper::http::request::Parts;
use hyper::{Request, Response};
use shkv_net::task::boxed;

/// A method of a keyspace.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Method {
    Range,
    Put,
    DeleteRange,
    Txn,
    Compact,
    Watch,
    LeaseGrant,
    LeaseRevoke,
    LeaseKeepAlive,
    LeaseTimeToLive,
    LeaseLeases,
    MemberList,
    Status,
    Alarm,
    Defragment,
    Lock,
    Unlock,
    Campaign,
    Proclaim,
    Leader,
    Observe,
    Resign,
}

/// Each method with its path in gRPC, and its paths in the gateway.
const METHODS: [(Method, &str, &[&str]); 22] = [
    (Method::Range, "/etcdserverpb.KV/Range", &["kv/range"]),
    (Method::Txn, "/etcdserverpb.KV/Txn", &["kv/txn"]),
    (Method::Put, "/etcdserverpb.KV/Put", &["kv/put"]),
    (Method::DeleteRange, "/etcdserverpb.KV/DeleteRange", &["kv/deleterange"]),
    (Method::Compact, "/etcdserverpb.KV/Compact", &["kv/compaction"]),
    (Method::Watch, "/etcdserverpb.Watch/Watch", &["watch"]),
    (Method::LeaseGrant, "/etcdserverpb.Lease/LeaseGrant", &["lease/grant"]),
    (Method::LeaseRevoke, "/etcdserverpb.Lease/LeaseRevoke", &["lease/revoke", "kv/lease/revoke"]),
    (Method::LeaseKeepAlive, "/etcdserverpb.Lease/LeaseKeepAlive", &["lease/keepalive"]),
    (Method::LeaseTimeToLive, "/etcdserverpb.Lease/LeaseTimeToLive", &["lease/timetolive", "kv/lease/timetolive"]),
    (Method::LeaseLeases, "/etcdserverpb.Lease/LeaseLeases", &["lease/leases", "kv/lease/leases"]),
    (Method::MemberList, "/etcdserverpb.Cluster/MemberList", &["cluster/member/list"]),
    (Method::Status, "/etcdserverpb.Maintenance/Status", &["maintenance/status"]),
    (Method::Alarm, "/etcdserverpb.Maintenance/Alarm", &["maintenance/alarm"]),
    (Method::Defragment, "/etcdserverpb.Maintenance/Defragment", &["maintenance/defragment"]),
    (Method::Lock, "/v3lockpb.Lock/Lock", &["lock/lock"]),
    (Method::Unlock, "/v3lockpb.Lock/Unlock", &["lock/unlock"]),
    (Method::Campaign, "/v3electionpb.Election/Campaign", &["election/campaign"]),
    (Method::Proclaim, "/v3electionpb.Election/Proclaim", &["election/proclaim"]),
    (Method::Leader, "/v3electionpb.Election/Leader", &["election/leader"]),
    (Method::Observe, "/v3electionpb.Election/Observe", &["election/observe"]),
    (Method::Resign, "/v3electionpb.Election/Resign", &["election/resign"]),
];

/// A method that needs neither credentials nor a keyspace.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OpenMethod {
    Authenticate,
    AuthStatus,
    Snapshot,
    HealthCheck,
    HealthWatch,
}

/// Like [`METHODS`].
const OPEN_METHODS: [(OpenMethod, &str, &[&str]); 5] = [
    (OpenMethod::Authenticate, "/etcdserverpb.Auth/Authenticate", &["auth/authenticate"]),
    (OpenMethod::AuthStatus, "/etcdserverpb.Auth/AuthStatus", &["auth/status"]),
    (OpenMethod::Snapshot, "/etcdserverpb.Maintenance/Snapshot", &["maintenance/snapshot"]),
    (OpenMethod::HealthCheck, "/grpc.health.v1.Health/Check", &[]),
    (OpenMethod::HealthWatch, "/grpc.health.v1.Health/Watch", &[]),
];

/// Returns the method of a request, if it is in this table.
fn find<M: Copy>(methods: &[(M, &str, &[&str])], head: &Parts) -> Option<M> {
    let path = head.uri.path();
    let in_gateway = ["/v3/", "/v3beta/"].iter().find_map(|prefix| path.strip_prefix(prefix)).unwrap_or_default();
    let found = methods.iter().find(|(_, grpc, gateway)| *grpc == path || gateway.contains(&in_gateway));
    found.filter(|_| head.method == hyper::Method::POST).map(|(method, ..)| *method)
}

fn is_read(head: &Parts) -> bool {
    matches!(head.method, hyper::Method::GET | hyper::Method::HEAD)
}

/// Answers an HTTP request. An error ends its connection.
pub(crate) async fn answer(peer: &Peer, request: Request<Incoming>) -> Result<Response<Reply>, Status> {
    let (head, body) = request.into_parts();
    // The health check of HAProxy uses OPTIONS by default.
    if (is_read(&head) || head.method == hyper::Method::OPTIONS)
        && let Some(response) = maintenance::probe(peer, &head.uri)
    {
        return Ok(response);
    }
    let encoding = Encoding::of(&head.headers);
    let inbox = Inbox::new(&head.headers, body, peer.backlogs.progress_of(&head.headers), peer.server.reservation());
    match dispatch(peer, &head, encoding, inbox).await {
        // Clients of the gateway change the member when they lose their connection, but not after a refusal.
        Err(status) if encoding == Encoding::Gateway && members::is_dismissal(&status) => Err(status),
        result => Ok(result.unwrap_or_else(|status| encoding.refuse(status))),
    }
}

fn check_connection(peer: &Peer, head: &Parts) -> Result<(), Status> {
    // Any web page could otherwise write to a listener on the machine or in the network of its visitor.
    if head.headers.contains_key(ORIGIN) {
        return Err(Status::own(Code::PermissionDenied, "web pages cannot use etcd's API"));
    }
    if peer.is_exposed {
        return Err(Status::own(
            Code::PermissionDenied,
            "clients on other machines must use https:// instead of http://",
        ));
    }
    Ok(())
}

async fn dispatch(peer: &Peer, head: &Parts, encoding: Encoding, mut inbox: Inbox) -> Result<Response<Reply>, Status> {
    let Some(method) = find(&METHODS, head) else {
        return Box::pin(dispatch_without_keyspace(peer, head, encoding, inbox)).await;
    };
    check_connection(peer, head)?;
    // Leases and discovery do not wait behind calls for keys.
    if matches!(method, Method::Range | Method::Txn | Method::Put | Method::DeleteRange) {
        peer.server.store.process().flow_control.pace().await;
    }
    let mut memory = peer.server.reservation();
    let call = Call::start(peer, &head.headers).await?;
    if method != Method::MemberList {
        members::check_not_cut_off(&peer.server, &call, &head.headers)?;
    }

    macro_rules! respond {
        ($result:expr) => {{
            let response = $result.await?;
            encoding.respond(&response, memory, &peer.stalled)
        }};
    }
    macro_rules! respond_for_lock {
        ($result:expr) => {
            respond!(Box::pin($result.map_err(locks::reported)))
        };
    }
    let needs_leader = || members::needs_leader(&head.headers);
    // The frequent methods are not boxed. The others are, so that they do not enlarge the future of each call.
    Ok(match method {
        Method::Range => respond!(range::range(&call, &inbox.only().await?, &mut memory)),
        Method::Txn => respond!(txn::txn(&call, &inbox.only_checked(txn::check_encoded).await?, &mut memory)),
        Method::Put => respond!(Box::pin(txn::put(&call, inbox.only().await?, &mut memory))),
        Method::DeleteRange => respond!(Box::pin(txn::delete(&call, inbox.only().await?, &mut memory))),
        Method::Compact => respond!(Box::pin(maintenance::compact(&call, inbox.only().await?))),
        Method::LeaseGrant => respond!(Box::pin(leases::grant(&call, inbox.only().await?))),
        Method::LeaseRevoke => respond!(Box::pin(leases::revoke(&call, inbox.only().await?))),
        Method::LeaseTimeToLive => respond!(Box::pin(leases::time_to_live(&call, inbox.only().await?, &mut memory))),
        Method::LeaseLeases => respond!(Box::pin(after_empty(&mut inbox, leases::list(&call)))),
        Method::MemberList => respond!(Box::pin(after_empty(&mut inbox, members::list(&call, peer, head)))),
        Method::Status => respond!(Box::pin(after_empty(&mut inbox, maintenance::status(&call, peer)))),
        Method::Alarm => respond!(Box::pin(maintenance::alarm(&call, inbox.only().await?))),
        Method::Defragment => respond!(Box::pin(after_empty(&mut inbox, maintenance::header_only(&call)))),
        Method::LeaseKeepAlive => stream(peer, encoding, |outbox| async move {
            (Box::pin(leases::keep_alive(&call, inbox, &outbox)).await, outbox)
        }),
        Method::Lock => respond_for_lock!(locks::lock(&call, inbox.only().await?, needs_leader())),
        Method::Unlock => respond_for_lock!(locks::unlock(&call, inbox.only().await?, &mut memory)),
        Method::Campaign => respond_for_lock!(locks::campaign(&call, inbox.only().await?, needs_leader())),
        Method::Proclaim => respond_for_lock!(locks::proclaim(&call, inbox.only().await?, &mut memory)),
        Method::Leader => respond_for_lock!(locks::leader(&call, inbox.only().await?, &mut memory)),
        Method::Resign => {
            respond_for_lock!(locks::resign(&call, inbox.only::<ResignRequest>().await?.leader, &mut memory))
        }
        Method::Observe => {
            let request: LeaderRequest = inbox.only().await?;
            let needs_leader = needs_leader();
            stream(peer, encoding, |outbox| async move {
                let _reservation = inbox;
                let result = tokio::select! { // the call only reads
                    biased;
                    () = outbox.closed() => Ok(()),
                    result = Box::pin(locks::observe(&call, &request.name, needs_leader, &outbox)) => result,
                };
                (result.map_err(locks::reported), outbox)
            })
        }
        Method::Watch => {
            let needs_leader = needs_leader();
            stream(peer, encoding, |outbox| async move {
                (Box::pin(watch::serve(&call, needs_leader, inbox, &outbox)).await, outbox)
            })
        }
    })
}

async fn dispatch_without_keyspace(
    peer: &Peer,
    head: &Parts,
    encoding: Encoding,
    mut inbox: Inbox,
) -> Result<Response<Reply>, Status> {
    let method = find(&OPEN_METHODS, head);
    // Like `/health`, the health service needs no TLS, which the probes of Kubernetes lack.
    let is_probe =
        encoding == Encoding::Grpc && matches!(method, Some(OpenMethod::HealthCheck | OpenMethod::HealthWatch));
    if !is_probe {
        check_connection(peer, head)?;
    }
    let path = head.uri.path();
    let memory = peer.server.reservation();
    match method {
        Some(OpenMethod::Authenticate) => {
            Ok(encoding.respond(&maintenance::authenticate(peer, inbox.only_small().await?)?, memory, &peer.stalled))
        }
        Some(OpenMethod::AuthStatus) => {
            inbox.only_small::<Empty>().await?;
            Ok(encoding.respond(&maintenance::auth_status(peer), memory, &peer.stalled))
        }
        Some(OpenMethod::Snapshot) => Err(Status::NO_SNAPSHOTS),
        Some(OpenMethod::HealthCheck) if is_probe => {
            Ok(encoding.respond(&health::check(&peer.server, &inbox.only_small().await?)?, memory, &peer.stalled))
        }
        Some(OpenMethod::HealthWatch) if is_probe => {
            let request = inbox.only_small().await?;
            let server = peer.server.clone();
            Ok(stream(peer, encoding, |outbox| async move {
                let _reservation = inbox;
                (health::watch(&server, &request, &outbox).await, outbox)
            }))
        }
        None if is_read(head) && path == "/metrics" => health::metrics(peer, &head.headers),
        Some(OpenMethod::HealthCheck | OpenMethod::HealthWatch) | None => {
            let text = format!(
                "{} {path:.200} is not implemented; docs/reference/etcd-calls.md lists the calls that are",
                head.method
            );
            Err(Status::own(Code::Unimplemented, text))
        }
    }
}

/// Runs a call once its request, which has no fields, is complete.
async fn after_empty<M: Message>(
    inbox: &mut Inbox,
    call: impl Future<Output = Result<M, Status>>,
) -> Result<M, Status> {
    inbox.only::<Empty>().await?;
    call.await
}

/// Starts a task that writes a streamed response.
fn stream<F>(peer: &Peer, encoding: Encoding, run: impl FnOnce(Outbox) -> F) -> Response<Reply>
where
    F: Future<Output = (Result<(), Status>, Outbox)> + Send + 'static,
{
    let (outbox, response) = encoding.stream(&peer.server.budget, &peer.stalled);
    let running = run(outbox);
    peer.server.store.process().tasks.spawn(boxed(async move {
        let (result, outbox) = running.await;
        outbox.finish(result).await;
    }));
    response
}
