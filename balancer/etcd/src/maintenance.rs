//! Compaction, authentication, and the calls that describe the cluster. Clients see one member, which always leads.

use crate::call::{Call, MEMBER_ID, Peer, TERM};
use crate::messages::{
    AlarmRequest, AuthenticateRequest, AuthenticateResponse, CompactionRequest, HeaderOnly, Member, MemberListResponse,
    ResponseHeader, StatusResponse,
};
use crate::server::Server;
use crate::status::{Code, Status};
use crate::transport::{Reply, json_response};
use hyper::header::HOST;
use hyper::http::request::Parts;
use hyper::{Response, StatusCode};
use serde_json::json;
use shkv_proto::etcd::{EtcdCommand, EtcdQuery, Keys};

/// The version of etcd whose behaviour this crate has. Kubernetes sends progress requests only from 3.5.13 on.
const VERSION: &str = "3.5.16";
const CLUSTER_VERSION: &str = "3.5.0";
/// [`AlarmRequest::action`] that raises an alarm.
const ACTIVATE: i32 = 1;

/// Answers the requests for the version and the health, which need no credentials.
pub(crate) fn probe(server: &Server, path: &str) -> Option<Response<Reply>> {
    let (status, body) = match path {
        "/version" => (StatusCode::OK, json!({ "etcdserver": VERSION, "etcdcluster": CLUSTER_VERSION })),
        "/health" | "/readyz" if !server.store.balancer().readiness().ready => {
            (StatusCode::SERVICE_UNAVAILABLE, json!({ "health": "false", "reason": "RAFT NO LEADER" }))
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
    let header = ResponseHeader { member_id: MEMBER_ID, raft_term: TERM, ..ResponseHeader::default() };
    let mut token = request.password;
    token.retain(|letter| !letter.is_whitespace());
    Ok(AuthenticateResponse { header: Some(header), token })
}

pub(crate) async fn compact(call: &Call, request: CompactionRequest) -> Result<HeaderOnly, Status> {
    call.check(Keys::ALL, true)?;
    let done = call.shard.write(&EtcdCommand::Compact { revision: request.revision }).await?;
    Ok(HeaderOnly { header: call.header(done.revision) })
}

/// Lists one member, at the address that the client has used. Any other address might be out of its reach.
pub(crate) async fn members(call: &Call, peer: &Peer, head: &Parts) -> Result<MemberListResponse, Status> {
    let host = head.uri.authority().map(|authority| authority.as_str());
    let host = host.or_else(|| head.headers.get(HOST)?.to_str().ok());
    let scheme = if peer.client.is_tls { "https" } else { "http" };
    let client_urls: Vec<_> = host.iter().map(|host| format!("{scheme}://{host}")).collect();
    let members = vec![Member { id: MEMBER_ID, name: "shkv".into(), peer_urls: client_urls.clone(), client_urls }];
    Ok(MemberListResponse { header: call.header(0), members })
}

pub(crate) async fn status(call: &Call) -> Result<StatusResponse, Status> {
    let (done, _) = call.shard.read(EtcdQuery::Status).await?;
    Ok(StatusResponse {
        header: call.header(done.revision),
        version: VERSION.into(),
        db_size: done.count as i64,
        leader: MEMBER_ID,
        raft_index: done.revision as u64,
        raft_term: TERM,
        raft_applied_index: done.revision as u64,
        db_size_in_use: done.count as i64,
    })
}

/// Lists no alarms: a keyspace that is below its quota again accepts writes automatically.
pub(crate) async fn alarm(call: &Call, request: AlarmRequest) -> Result<HeaderOnly, Status> {
    if request.action == ACTIVATE {
        return Err(Status::own(Code::Unimplemented, "alarms cannot be raised"));
    }
    header_only(call).await
}

/// Answers a call that has nothing to do.
pub(crate) async fn header_only(call: &Call) -> Result<HeaderOnly, Status> {
    Ok(HeaderOnly { header: call.header(call.shard.revision().await?) })
}
