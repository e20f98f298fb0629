//! The methods of the API with their paths, and their dispatch.

use crate::call::{Call, Peer};
use crate::messages::{Empty, Message};
use crate::status::{Code, Status};
use crate::transport::{Encoding, Inbox, Outbox, Reply};
use crate::{leases, maintenance, members, range, txn, watch};
use hyper::body::Incoming;
use hyper::header::ORIGIN;
use hyper::http::request::Parts;
use hyper::{Request, Response};
use shkv_net::task::boxed;

/// A method that is implemented.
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
}

/// Each method with its name in gRPC, and its paths in the gateway.
const METHODS: [(Method, &str, &[&str]); 15] = [
    (Method::Range, "KV/Range", &["kv/range"]),
    (Method::Txn, "KV/Txn", &["kv/txn"]),
    (Method::Put, "KV/Put", &["kv/put"]),
    (Method::DeleteRange, "KV/DeleteRange", &["kv/deleterange"]),
    (Method::Compact, "KV/Compact", &["kv/compaction"]),
    (Method::Watch, "Watch/Watch", &["watch"]),
    (Method::LeaseGrant, "Lease/LeaseGrant", &["lease/grant"]),
    (Method::LeaseRevoke, "Lease/LeaseRevoke", &["lease/revoke", "kv/lease/revoke"]),
    (Method::LeaseKeepAlive, "Lease/LeaseKeepAlive", &["lease/keepalive"]),
    (Method::LeaseTimeToLive, "Lease/LeaseTimeToLive", &["lease/timetolive", "kv/lease/timetolive"]),
    (Method::LeaseLeases, "Lease/LeaseLeases", &["lease/leases", "kv/lease/leases"]),
    (Method::MemberList, "Cluster/MemberList", &["cluster/member/list"]),
    (Method::Status, "Maintenance/Status", &["maintenance/status"]),
    (Method::Alarm, "Maintenance/Alarm", &["maintenance/alarm"]),
    (Method::Defragment, "Maintenance/Defragment", &["maintenance/defragment"]),
];
/// The only method that needs neither credentials nor a keyspace.
const AUTHENTICATE: [&str; 2] = ["Auth/Authenticate", "auth/authenticate"];

/// Answers an HTTP request.
pub(crate) async fn answer(peer: &Peer, request: Request<Incoming>) -> Response<Reply> {
    let (head, body) = request.into_parts();
    if head.method == hyper::Method::GET
        && let Some(response) = maintenance::probe(peer, &head.uri)
    {
        return response;
    }
    let encoding = Encoding::of(&head.headers);
    let inbox = Inbox::new(encoding, body, peer.backlogs.progress_of(&head.headers), peer.server.budget.reservation());
    dispatch(peer, &head, encoding, inbox).await.unwrap_or_else(|status| encoding.refuse(status))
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
    check_connection(peer, head)?;
    let path = head.uri.path();
    let prefixes = ["/etcdserverpb.", "/v3/", "/v3beta/"];
    let name =
        prefixes.iter().find_map(|prefix| path.strip_prefix(prefix)).filter(|_| head.method == hyper::Method::POST);
    let name = name.unwrap_or_default();
    let mut memory = peer.server.budget.reservation();
    if AUTHENTICATE.contains(&name) {
        return Ok(encoding.respond(&maintenance::authenticate(peer, inbox.only().await?)?, memory));
    }
    let Some((method, ..)) = METHODS.iter().find(|(_, grpc, gateway)| *grpc == name || gateway.contains(&name)) else {
        let text = format!("{} {path:.200} is not implemented; docs/use/etcd.md lists the calls that are", head.method);
        return Err(Status::own(Code::Unimplemented, text));
    };
    let call = Call::start(peer, &head.headers).await?;
    // Clients of the gateway change the member after a timeout, but not after an error.
    if encoding == Encoding::Grpc && *method != Method::MemberList {
        members::check_not_cut_off(&peer.server, &call, &head.headers)?;
    }

    macro_rules! respond {
        ($result:expr) => {{
            let response = $result.await?;
            encoding.respond(&response, memory)
        }};
    }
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
        Method::Watch => {
            let needs_leader = members::needs_leader(&head.headers);
            stream(peer, encoding, |outbox| async move {
                (Box::pin(watch::serve(&call, needs_leader, inbox, &outbox)).await, outbox)
            })
        }
    })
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
    let (outbox, response) = encoding.stream();
    let running = run(outbox);
    peer.server.store.process().tasks.spawn(boxed(async move {
        let (result, outbox) = running.await;
        outbox.finish(result).await;
    }));
    response
}
