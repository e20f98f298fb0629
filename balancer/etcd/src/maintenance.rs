//! Compaction, authentication, and the calls that describe the cluster.

use crate::call::{Call, Peer, TERM};
use crate::members;
use crate::messages::{
    AlarmMember, AlarmRequest, AlarmResponse, AuthStatusResponse, AuthenticateRequest, AuthenticateResponse,
    CompactionRequest, HeaderOnly, ResponseHeader, StatusResponse,
};
use crate::server::KEYSPACE_DEFAULT;
use crate::status::{Code, Status};
use crate::transport::{Reply, json_response};
use hyper::{Response, StatusCode, Uri};
use serde_json::json;
use shkv_proto::etcd::{EtcdCommand, EtcdQuery, Keys};

/// The version of etcd whose behaviour this crate has. Kubernetes sends progress requests only from 3.5.13 on.
const VERSION: &str = "3.5.16";
const CLUSTER_VERSION: &str = "3.5.0";
/// [`AlarmRequest::action`] that lists the alarms.
const GET: i32 = 0;
/// [`AlarmRequest::action`] that raises an alarm.
const ACTIVATE: i32 = 1;
/// The alarm of a keyspace that refuses puts.
const NOSPACE: i32 = 1;

/// Answers the requests for the version and the health, which need no credentials.
pub(crate) fn probe(peer: &Peer, uri: &Uri) -> Option<Response<Reply>> {
    let server = &peer.server;
    let has_alarm = || {
        let is_excluded = uri.query().is_some_and(|query| query.split('&').any(|pair| pair == "exclude=NOSPACE"));
        let routes = server.store.routes();
        let keyspace = routes.map().keyspace(peer.keyspace.as_deref().unwrap_or(KEYSPACE_DEFAULT));
        !is_excluded && keyspace.is_some_and(|keyspace| server.store.balancer().refuses_puts(keyspace.id))
    };
    // etcd also has a path for each of its checks, such as `/readyz/linearizable_read`.
    let parent = uri.path().rsplit_once('/').map(|(parent, _)| parent);
    let path = parent.filter(|parent| ["/readyz", "/livez"].contains(parent)).unwrap_or(uri.path());
    let (status, body) = match path {
        "/version" => (StatusCode::OK, json!({ "etcdserver": VERSION, "etcdcluster": CLUSTER_VERSION })),
        "/health" | "/readyz" if !server.store.balancer().readiness().ready => {
            (StatusCode::SERVICE_UNAVAILABLE, json!({ "health": "false", "reason": "RAFT NO LEADER" }))
        }
        "/health" if has_alarm() => {
            (StatusCode::SERVICE_UNAVAILABLE, json!({ "health": "false", "reason": "ALARM NOSPACE" }))
        }
        "/health" | "/readyz" | "/livez" => (StatusCode::OK, json!({ "health": "true", "reason": "" })),
        _ => return None,
    };
    Some(json_response(status, &body))
}

/// Accepts an access token as the password of any user, and returns it as the token.
pub(crate) fn authenticate(peer: &Peer, request: AuthenticateRequest) -> Result<AuthenticateResponse, Status> {
    let keyring = peer.server.store.process().keyring.as_ref().ok_or(Status::AUTH_NOT_ENABLED)?;
    peer.verify(keyring, &request.password).ok_or(Status::AUTH_FAILED)?;
    let mut token = request.password;
    token.retain(|letter| !letter.is_whitespace());
    Ok(AuthenticateResponse { header: header_without_keyspace(peer), token })
}

/// Reports whether the cluster is closed. There are no users or roles whose changes its revision could count.
pub(crate) fn auth_status(peer: &Peer) -> AuthStatusResponse {
    let enabled = peer.server.store.process().keyring.is_some();
    AuthStatusResponse { header: header_without_keyspace(peer), enabled, auth_revision: 1 }
}

fn header_without_keyspace(peer: &Peer) -> Option<ResponseHeader> {
    Some(ResponseHeader { member_id: peer.server.member_id, raft_term: TERM, ..ResponseHeader::default() })
}

pub(crate) async fn compact(call: &Call, request: CompactionRequest) -> Result<HeaderOnly, Status> {
    call.check(Keys::ALL, true)?;
    let done = call.shard.write(&EtcdCommand::Compact { revision: request.revision }).await?;
    Ok(HeaderOnly { header: call.header(done.revision) })
}

pub(crate) async fn status(call: &Call, peer: &Peer) -> Result<StatusResponse, Status> {
    let (done, _) = call.shard.read(EtcdQuery::Status).await?;
    Ok(StatusResponse {
        header: call.header(done.revision),
        version: VERSION.into(),
        db_size: done.count as i64,
        leader: members::leader(call, peer),
        raft_index: done.revision as u64,
        raft_term: TERM,
        raft_applied_index: done.revision as u64,
        errors: Vec::from_iter(is_full(call).then(|| format!("memberID:{} alarm:NOSPACE ", peer.server.member_id))),
        db_size_in_use: done.count as i64,
    })
}

/// Lists the alarm `NOSPACE` while the keyspace refuses puts. It ends automatically, so a request to disarm it changes nothing.
pub(crate) async fn alarm(call: &Call, request: AlarmRequest) -> Result<AlarmResponse, Status> {
    if request.action == ACTIVATE {
        return Err(Status::own(Code::Unimplemented, "alarms cannot be raised"));
    }
    let HeaderOnly { header } = header_only(call).await?;
    let is_listed = request.action == GET && request.alarm <= NOSPACE && is_full(call);
    let alarms =
        Vec::from_iter(is_listed.then_some(AlarmMember { member_id: call.shard.server.member_id, alarm: NOSPACE }));
    Ok(AlarmResponse { header, alarms })
}

fn is_full(call: &Call) -> bool {
    call.shard.server.store.balancer().refuses_puts(call.shard.keyspace)
}

/// Answers a call that has nothing to do.
pub(crate) async fn header_only(call: &Call) -> Result<HeaderOnly, Status> {
    Ok(HeaderOnly { header: call.header(call.shard.revision().await?) })
}
