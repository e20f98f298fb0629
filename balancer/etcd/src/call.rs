//! The context of a call: who sends it, which keyspace it uses, and its requests to that keyspace's shard.

use crate::http2::Backlogs;
use crate::messages::ResponseHeader;
use crate::server::{KEYSPACE_DEFAULT, Server};
use crate::status::{Code, Status};
use bytes::Bytes;
use hyper::HeaderMap;
use hyper::header::AUTHORIZATION;
use shkv_client::Consistency;
use shkv_client::connection::RequestOptions;
use shkv_net::access::{AccessCheck, Keyring, Proof};
use shkv_net::distance::PeerTime;
use shkv_net::tls::WebClient;
use shkv_proto::access::{Caller, Rights};
use shkv_proto::etcd::{self, EtcdCommand, EtcdError, EtcdQuery, EtcdReadDone, EtcdWriteDone, Keys};
use shkv_proto::limits::REPLICAS_DEFAULT;
use shkv_proto::reserved;
use shkv_proto::{Epoch, KeyspaceId};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Timeout of each request to the shard; the same as etcd's.
const TIMEOUT: PeerTime = PeerTime::new(Duration::from_secs(7), 24);
/// The term that clients see. It is constant, because Patroni distrusts a term that falls, as it would after a restore.
pub(crate) const TERM: u64 = 2;

/// The client of a connection.
pub(crate) struct Peer {
    pub(crate) server: Arc<Server>,
    /// The keyspace of the listener.
    pub(crate) keyspace: Option<String>,
    pub(crate) client: WebClient,
    /// Whether the client is on another machine.
    pub(crate) is_remote: bool,
    /// The address at which it has reached this machine.
    pub(crate) reached: Option<SocketAddr>,
    /// Whether the connection lacks TLS, although the listener requires it.
    pub(crate) is_exposed: bool,
    /// Whether the client has shown valid credentials, or needs none.
    pub(crate) is_authenticated: AtomicBool,
    pub(crate) backlogs: Backlogs,
    /// Cancelled to close the connection, when its client keeps memory that others need.
    pub(crate) stalled: CancellationToken,
}

impl Peer {
    /// Verifies an access token.
    pub(crate) fn verify(&self, keyring: &Keyring, token: &str) -> Option<Caller> {
        match keyring.verify(token.trim()) {
            Ok(Proof::Token(grant, _)) => {
                self.is_authenticated.store(true, Ordering::Relaxed);
                Some(Caller::Token(grant))
            }
            Ok(Proof::Member(_) | Proof::Encrypted | Proof::Nothing) => None, // not returned by `verify`
            Err(error) => {
                if let Some(untold) = keyring.count_refusal() {
                    tracing::warn!(target: "shkv::audit", reason = %error, untold, "an etcd call was refused");
                }
                None
            }
        }
    }

    /// Returns whether the client has a valid token or certificate with any rights, or needs none.
    pub(crate) fn has_valid_credentials(&self, token: Option<&str>) -> bool {
        self.credentials(token).is_ok_and(|access| check_valid(access.as_ref()).is_ok())
    }

    fn authenticate(&self, headers: &HeaderMap) -> Result<Option<AccessCheck>, Status> {
        let token = headers.get("token").or(headers.get(AUTHORIZATION)).filter(|token| !token.is_empty());
        let token = token.map(|token| token.to_str().unwrap_or_default());
        self.credentials(token.map(|token| token.strip_prefix("Bearer ").unwrap_or(token)))
    }

    /// Returns the credentials of a call; `None` if it needs none. As in etcd, a token overrides a certificate.
    fn credentials(&self, token: Option<&str>) -> Result<Option<AccessCheck>, Status> {
        let Some(keyring) = &self.server.store.process().keyring else { return Ok(None) };
        let Some(token) = token else {
            return match &self.client.certificate {
                None if !keyring.is_also_open() => Err(Status::USER_EMPTY),
                certificate => Ok(certificate.clone()),
            };
        };
        let caller = self.verify(keyring, token);
        Ok(Some(keyring.access_check(caller.ok_or(Status::INVALID_TOKEN)?)))
    }
}

/// Returns the id of the etcd cluster that a keyspace appears as.
pub(crate) fn cluster_id(cluster: shkv_proto::ClusterId, keyspace: &str) -> u64 {
    keyspace.bytes().fold(cluster.0 as u64, |id, byte| id.wrapping_mul(31) ^ u64::from(byte))
}

/// A call whose client is authenticated, and has some right in the keyspace.
#[derive(Clone)]
pub(crate) struct Call {
    pub(crate) shard: EtcdShard,
    name: String,
    access: Option<AccessCheck>,
    cluster_id: u64,
}

impl Call {
    /// Authenticates a call and finds its keyspace, which is created if it is missing.
    pub(crate) async fn start(peer: &Peer, headers: &HeaderMap) -> Result<Self, Status> {
        let access = peer.authenticate(headers)?;
        let rights = rights_of(access.as_ref());
        let name = peer.keyspace.as_deref().unwrap_or_else(|| default_keyspace(rights));
        if matches!(rights, Rights::Rows(rights) if !rights.iter().any(|right| right.keyspace == name)) {
            return Err(Status::PERMISSION_DENIED);
        }
        // A token that was meant for another protocol must not turn its keyspace into an etcd keyspace by reading it.
        let may_create = peer.keyspace.is_some() || name == KEYSPACE_DEFAULT || rights.cover(name, &[], None, true);
        let store = &peer.server.store;
        if store.routes().map().keyspace(name).is_none() {
            Box::pin(create_keyspace(&peer.server, name, may_create, access.as_ref())).await?;
        }
        let routes = store.routes_without_swap(name, RequestOptions::within(TIMEOUT.get()).deadline).await?;
        let map = routes.map();
        let keyspace = map.keyspace(name).ok_or(Status::LEADER_CHANGED)?.id;
        if map.shards_of(keyspace).nth(1).is_some() {
            let text = format!("the keyspace {name} has several shards, but an etcd keyspace has one; use another");
            return Err(Status::own(Code::FailedPrecondition, text));
        }
        let shard = EtcdShard { server: peer.server.clone(), keyspace, resolved_at: map.epoch, may_create };
        let cluster_id = cluster_id(map.cluster, name);
        let call = Self { shard, name: name.to_owned(), access, cluster_id };
        call.check_valid()?; // only now, because the revoked tokens are read together with the map
        Ok(call)
    }

    /// Returns the name of the keyspace.
    pub(crate) fn keyspace(&self) -> &str {
        &self.name
    }

    /// Returns the keyspace that the client would use at a listener without one.
    pub(crate) fn default_keyspace(&self) -> &str {
        default_keyspace(rights_of(self.access.as_ref()))
    }

    /// Checks that the credentials have neither expired nor been revoked.
    pub(crate) fn check_valid(&self) -> Result<(), Status> {
        check_valid(self.access.as_ref())
    }

    /// Checks that the client may read or write keys.
    pub(crate) fn check(&self, keys: Keys<'_>, writes: bool) -> Result<(), Status> {
        let is_covered = match rights_of(self.access.as_ref()) {
            Rights::Admin => true,
            rights if keys.is_one() => rights.cover_key(&self.name, keys.key, writes),
            rights => rights.cover(&self.name, keys.key, keys.upper().as_deref(), writes),
        };
        if is_covered { Ok(()) } else { Err(Status::PERMISSION_DENIED) }
    }

    /// Checks that the client may write some keys.
    pub(crate) fn check_writer(&self) -> Result<(), Status> {
        match rights_of(self.access.as_ref()) {
            Rights::Rows(rights) if !rights.iter().any(|right| right.writes && right.keyspace == self.name) => {
                Err(Status::PERMISSION_DENIED)
            }
            Rights::Rows(_) | Rights::Admin => Ok(()),
        }
    }

    /// Returns the header of a response.
    pub(crate) fn header(&self, revision: i64) -> Option<ResponseHeader> {
        Some(ResponseHeader {
            cluster_id: self.cluster_id,
            member_id: self.shard.server.member_id,
            revision,
            raft_term: TERM,
        })
    }
}

fn rights_of(access: Option<&AccessCheck>) -> &Rights {
    match access.map(AccessCheck::caller) {
        Some(Caller::Token(grant)) => &grant.rights,
        Some(Caller::Trusted) | None => &Rights::Admin,
    }
}

fn check_valid(access: Option<&AccessCheck>) -> Result<(), Status> {
    if access.is_none_or(AccessCheck::is_valid) { Ok(()) } else { Err(Status::INVALID_TOKEN) }
}

fn default_keyspace(rights: &Rights) -> &str {
    only_keyspace(rights).unwrap_or(KEYSPACE_DEFAULT)
}

/// Returns the keyspace of rights that all name the same one.
fn only_keyspace(rights: &Rights) -> Option<&str> {
    let Rights::Rows(rights) = rights else { return None };
    let (first, others) = rights.split_first()?;
    others.iter().all(|other| other.keyspace == first.keyspace).then_some(&first.keyspace)
}

fn not_an_etcd_keyspace() -> Status {
    let text =
        "the keyspace of this client is not an etcd keyspace yet; its first client needs the right to write all of it";
    Status::own(Code::FailedPrecondition, text)
}

/// Reads the latest map, and creates a keyspace unless it exists.
async fn create_keyspace(
    server: &Server,
    name: &str,
    may_create: bool,
    access: Option<&AccessCheck>,
) -> Result<(), Status> {
    let (store, options) = (&server.store, RequestOptions::within(TIMEOUT.get()));
    store.catch_up(&options).await?;
    check_valid(access)?;
    if !may_create && store.routes().map().keyspace(name).is_none() {
        return Err(not_an_etcd_keyspace());
    }
    store.ensure_hashed(name, 1, REPLICAS_DEFAULT, &options).await?;
    Ok(())
}

/// The shard of an etcd keyspace. Its requests fail once the keyspace has lost its name, by a swap or a drop.
#[derive(Clone)]
pub(crate) struct EtcdShard {
    pub(crate) server: Arc<Server>,
    pub(crate) keyspace: KeyspaceId,
    resolved_at: Epoch,
    /// Whether an empty keyspace is made an etcd keyspace.
    may_create: bool,
}

impl EtcdShard {
    fn options(&self) -> RequestOptions {
        RequestOptions { resolved_at: Some(self.resolved_at), ..RequestOptions::within(TIMEOUT.get()) }
    }

    /// Runs a command once, however often it must be sent.
    pub(crate) async fn write(&self, command: &EtcdCommand<'_>) -> Result<EtcdWriteDone, Status> {
        let done = self.try_write(command).await?;
        done.error.map_or(Ok(done), |error| Err(error.into()))
    }

    /// Like [`EtcdShard::write`], but leaves the command's error in the result.
    pub(crate) async fn try_write(&self, command: &EtcdCommand<'_>) -> Result<EtcdWriteDone, Status> {
        let write = async || {
            let done = self.server.store.etcd_write(self.keyspace, command, &self.options()).await;
            done.inspect(|done| self.server.note_revision(self.keyspace, done.revision))
        };
        let done = write().await?;
        if done.error != Some(EtcdError::NotEnabled) {
            return Ok(done);
        }
        Box::pin(self.enable()).await?;
        Ok(Box::pin(write()).await?)
    }

    /// Reads a page, and the values of its rows.
    pub(crate) async fn read(&self, query: EtcdQuery<'_>) -> Result<(EtcdReadDone, Bytes), Status> {
        let page = self.try_read(query, false).await?;
        page.0.error.map_or(Ok(page), |error| Err(error.into()))
    }

    /// Like [`EtcdShard::read`], but leaves the query's error in the result. With `waits`, waits a while for an event.
    pub(crate) async fn try_read(&self, query: EtcdQuery<'_>, waits: bool) -> Result<(EtcdReadDone, Bytes), Status> {
        let read = async || self.server.store.etcd_read(self.keyspace, query, waits, &self.options()).await;
        let page = read().await?;
        self.server.note_revision(self.keyspace, page.0.revision);
        if page.0.error != Some(EtcdError::NotEnabled) {
            return Ok(page);
        }
        Box::pin(self.enable()).await?;
        Ok(Box::pin(read()).await?)
    }

    /// Reads a page from the nearest replica, if local reads are on. Returns `None` if the leader must be asked: the
    /// read has failed, or the replica lacks a revision that a client of this balancer may have seen.
    pub(crate) async fn read_locally(&self, query: EtcdQuery<'_>) -> Option<(EtcdReadDone, Bytes)> {
        let seen = *self.server.seen_revisions.as_ref()?.lock().get(&self.keyspace)?;
        let options = RequestOptions { consistency: Consistency::Eventual, ..self.options() };
        let page = self.server.store.etcd_read(self.keyspace, query, false, &options).await.ok()?;
        self.server.note_revision(self.keyspace, page.0.revision);
        (page.0.error.is_none() && page.0.revision >= seen).then_some(page)
    }

    /// Returns whether a leader answers promptly.
    pub(crate) async fn has_leader(&self) -> bool {
        let options = RequestOptions::within(TIMEOUT.get() / 4);
        self.server.store.etcd_read(self.keyspace, EtcdQuery::Status, false, &options).await.is_ok()
    }

    /// Returns the current revision.
    pub(crate) async fn revision(&self) -> Result<i64, Status> {
        Ok(self.read(EtcdQuery::Status).await?.0.revision)
    }

    async fn enable(&self) -> Result<(), Status> {
        if !self.may_create {
            return Err(not_an_etcd_keyspace());
        }
        let done = self.server.store.etcd_write(self.keyspace, &EtcdCommand::Enable, &self.options()).await?;
        done.error.map_or(Ok(()), |error| Err(error.into()))
    }
}

/// Returns keys within the limits of the shard that contain the same stored keys as the range of a request.
pub(crate) fn bounded<'a>(key: &'a [u8], range_end: &'a [u8]) -> Keys<'a> {
    let cut = |bound: &'a [u8]| &bound[..bound.len().min(etcd::KEY_BYTES_MAX + 1)];
    let keys = Keys { key: cut(key), end: cut(range_end) };
    // No key has the reserved prefix, so it replaces an empty range.
    if is_empty(keys) { Keys::one(reserved::PREFIX) } else { keys }
}

/// Returns whether a range ends before it starts.
pub(crate) fn is_empty(keys: Keys<'_>) -> bool {
    !keys.contains(keys.key)
}
