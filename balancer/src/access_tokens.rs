//! Records of access tokens in the system shard: one row per recorded token, so that operators can list and revoke it. Members check
//! tokens locally, so no client request reads these rows.
//!
//! The key is `access/<id>`, the value a [`TokenRow`] in JSON. Older builds ignore these rows.

use crate::cluster::Cluster;
use crate::system::{self, SystemError};
use crate::system_rows::SystemRow;
use serde::{Deserialize, Serialize};
use shkv_net::access::Keyring;
use shkv_net::platform;
use shkv_proto::access::{AccessId, Grant};
use shkv_proto::codec;
use shkv_proto::message::{
    AccessDone, AccessInfo, AccessRequest, AccessSigner, AccessStale, BatchOp, Condition, Failure, RefusalCode,
};
use std::sync::Arc;

/// Prefix of the keys.
const PREFIX: &str = "access/";
/// Maximum number of recorded tokens. It also bounds the list of revoked tokens that every heartbeat carries.
const TOKENS_MAX: usize = 1_000;
/// Maximum number of attempts to write a change when concurrent changes conflict with it.
const ATTEMPTS_MAX: u32 = 10;

/// The value of a row: an [`AccessInfo`] and the id of the secret that signed the token.
#[derive(Clone, Serialize, Deserialize)]
struct TokenRow {
    #[serde(flatten)]
    info: AccessInfo,
    /// Id of the secret that signed the token; empty in rows of earlier releases.
    #[serde(default)]
    secret: String,
}

/// A recorded token and the version of its row.
struct StoredToken {
    info: AccessInfo,
    secret: String,
    version: u64,
}

fn key_of(id: AccessId) -> Vec<u8> {
    format!("{PREFIX}{id}").into_bytes()
}

fn stored_tokens(rows: &[SystemRow]) -> Vec<StoredToken> {
    let token_rows = rows.iter().filter(|row| row.key.starts_with(PREFIX.as_bytes()));
    let tokens = token_rows.filter_map(|row| match serde_json::from_slice(&row.value) {
        Ok(TokenRow { info, secret }) => Some(StoredToken { info, secret, version: row.version }),
        Err(error) => {
            tracing::warn!(%error, row = %row.key.escape_ascii(), "cannot decode a stored access token");
            None
        }
    });
    tokens.collect()
}

/// Returns the records of all tokens.
pub(crate) fn records(rows: &[SystemRow]) -> Vec<(AccessInfo, AccessSigner)> {
    stored_tokens(rows).into_iter().map(|token| (token.info, AccessSigner { secret: token.secret })).collect()
}

/// Adds the revoked tokens among the rows of the system shard to the keyring.
pub(crate) fn load_revoked(keyring: Option<&Arc<Keyring>>, rows: &[SystemRow]) {
    if let Some(keyring) = keyring {
        let revoked = stored_tokens(rows).into_iter().filter(|token| token.info.revoked_unix_s.is_some());
        keyring.revoke(revoked.map(|token| token.info.grant.id));
    }
}

/// Lists, records or revokes access tokens for an operator. `by` is the caller's name in the audit log. Returns the
/// head of the response, and its encoded tail.
///
/// # Errors
/// A refusal if the cluster has no secret or the request is invalid, [`Failure::Busy`] after [`ATTEMPTS_MAX`] conflicts.
pub(crate) async fn handle_request(
    cluster: &Arc<Cluster>,
    (request, signer): (AccessRequest, AccessSigner),
    by: String,
) -> Result<(AccessDone, Vec<u8>), Failure> {
    let Some(keyring) = &cluster.setup.keyring else {
        let text = "this cluster is open: it has no secret, and so no access tokens; see --secret-file";
        return Err(Failure::refusal(RefusalCode::Unsupported, text));
    };
    for _ in 0..ATTEMPTS_MAX {
        let rows = system::rows(cluster).await.map_err(SystemError::into_failure)?;
        let all = stored_tokens(&rows);
        let change = match &request {
            AccessRequest::List => {
                let stale = signed_with_old_secret(&all, &keyring.secret_ids());
                let mut tokens: Vec<AccessInfo> = all.into_iter().map(|stored| stored.info).collect();
                tokens.sort_by(|one, other| {
                    (&one.grant.name, one.recorded_unix_s).cmp(&(&other.grant.name, other.recorded_unix_s))
                });
                return response(tokens, &stale);
            }
            AccessRequest::Export => {
                let (tokens, signers): (_, Vec<_>) = records(&rows).into_iter().unzip();
                return response(tokens, &signers);
            }
            AccessRequest::Record(grant) => match record(grant, &signer.secret, &all)? {
                Some(change) => change,
                None => return response(vec![], &AccessStale::default()),
            },
            AccessRequest::Revoke { token } => revoke(token, &all)?,
        };
        let TokenChange { info, secret, condition, expired: expired_ids } = change;
        let row = TokenRow { info: info.clone(), secret };
        let value = serde_json::to_vec(&row).map_err(|error| Failure::unknown(error.to_string()))?;
        let (key, expired_ids): (_, Vec<_>) = (key_of(info.grant.id), expired_ids.into_iter().map(key_of).collect());
        let mut ops = vec![BatchOp::Put { key: &key, value_bytes: value.len() as u32, condition }];
        ops.extend(expired_ids.iter().map(|key| BatchOp::Delete { key, condition: Condition::Always }));
        if system::conditional(cluster, ops, value).await.map_err(SystemError::into_failure)?.is_none() {
            continue; // a concurrent change of the row won
        }
        if info.revoked_unix_s.is_some() {
            keyring.revoke([info.grant.id]);
            // Nodes receive the revocation with the next heartbeat; other balancers read it from the system shard.
            cluster.heartbeat_requested.notify_one();
        }
        let (id, name, revoked) = (info.grant.id, &info.grant.name, info.revoked_unix_s.is_some());
        tracing::info!(target: "shkv::audit", by, token = %id, name, rights = %info.grant.rights, revoked, "an access token was recorded or revoked");
        return response(vec![info], &AccessStale::default());
    }
    Err(Failure::Busy { retry_after_ms: 100, text: "other changes of access tokens were faster".into() })
}

/// Returns the tokens that were signed with a secret whose id is not in `accepted`.
fn signed_with_old_secret(all: &[StoredToken], accepted: &[String]) -> AccessStale {
    let is_stale = |token: &&StoredToken| !token.secret.is_empty() && !accepted.contains(&token.secret);
    AccessStale { tokens: all.iter().filter(is_stale).map(|token| token.info.grant.id).collect() }
}

/// A change of one token's row.
struct TokenChange {
    info: AccessInfo,
    secret: String,
    condition: Condition<'static>,
    /// Expired tokens whose rows are deleted with this change.
    expired: Vec<AccessId>,
}

fn now_s() -> u64 {
    platform::unix_time().as_secs()
}

fn record(grant: &Grant, secret: &str, all: &[StoredToken]) -> Result<Option<TokenChange>, Failure> {
    if all.iter().any(|token| token.info.grant.id == grant.id) {
        return Ok(None);
    }
    let expired_ids: Vec<AccessId> = expired(all).collect();
    if all.len() - expired_ids.len() >= TOKENS_MAX {
        let text = format!(
            "{TOKENS_MAX} access tokens are recorded already, and none has expired; this one works, but is not listed"
        );
        return Err(Failure::refusal(RefusalCode::Conflict, text));
    }
    let info = AccessInfo { grant: grant.clone(), recorded_unix_s: now_s(), revoked_unix_s: None };
    Ok(Some(TokenChange { info, secret: secret.to_owned(), condition: Condition::Absent, expired: expired_ids }))
}

fn revoke(token: &str, all: &[StoredToken]) -> Result<TokenChange, Failure> {
    let refuse = |text: String| Err(Failure::refusal(RefusalCode::NotFound, text));
    let by_id = all.iter().find(|stored| stored.info.grant.id.to_string() == token);
    let is_match = |stored: &&StoredToken| stored.info.grant.name == token && stored.info.revoked_unix_s.is_none();
    let matching: &StoredToken = match (by_id, &all.iter().filter(is_match).collect::<Vec<_>>()[..]) {
        (Some(matching), _) => matching,
        (None, [matching]) => matching,
        (None, []) => {
            return refuse(format!(
                "there is no valid access token {token:?}; `shkv access list` shows them. An unrecorded token can be revoked by \
                 giving the token itself"
            ));
        }
        (None, several) => {
            let ids: Vec<String> = several.iter().map(|stored| stored.info.grant.id.to_string()).collect();
            return refuse(format!(
                "{} access tokens have the name {token:?}; give an id: {}",
                ids.len(),
                ids.join(", ")
            ));
        }
    };
    let revoked_unix_s = matching.info.revoked_unix_s.or(Some(now_s()));
    let info = AccessInfo { revoked_unix_s, ..matching.info.clone() };
    Ok(TokenChange {
        info,
        secret: matching.secret.clone(),
        condition: Condition::Version(matching.version),
        expired: vec![],
    })
}

fn expired(all: &[StoredToken]) -> impl Iterator<Item = AccessId> + '_ {
    let now = platform::unix_time();
    all.iter().filter(move |token| token.info.grant.is_expired(now)).map(|token| token.info.grant.id)
}

fn response(tokens: Vec<AccessInfo>, tail: &impl Serialize) -> Result<(AccessDone, Vec<u8>), Failure> {
    Ok((AccessDone { tokens }, codec::encode(tail).map_err(|error| Failure::unknown(error.to_string()))?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use shkv_proto::access::Rights;

    fn token(id: u64, name: &str, revoked_unix_s: Option<u64>) -> StoredToken {
        let grant = Grant { id: AccessId(id), name: name.into(), rights: Rights::Admin, expires_unix_s: None };
        StoredToken {
            info: AccessInfo { grant, recorded_unix_s: 1, revoked_unix_s },
            secret: String::new(),
            version: id,
        }
    }

    #[test]
    fn token_of_replaced_secret_is_stale() {
        let signed = |id, secret: &str| StoredToken { secret: secret.into(), ..token(id, "web", None) };
        let all = [signed(1, "old"), signed(2, "new"), signed(3, "")];
        assert_eq!(signed_with_old_secret(&all, &["new".into()]).tokens, [AccessId(1)]);
    }

    #[test]
    fn token_rows_without_secret_decode() {
        let info = token(1, "web", None).info;
        let value = serde_json::to_vec(&info).unwrap();
        let row: TokenRow = serde_json::from_slice(&value).unwrap();
        assert_eq!((row.info, row.secret), (info.clone(), String::new()));
        let value = serde_json::to_vec(&TokenRow { info: info.clone(), secret: "new".into() }).unwrap();
        assert_eq!(serde_json::from_slice::<AccessInfo>(&value).unwrap(), info, "earlier releases read new rows");
    }

    #[test]
    fn token_is_revoked_by_id_or_unique_name() {
        let all = [token(1, "web", None), token(2, "job", None), token(3, "job", None), token(4, "web", Some(5))];
        let matching =
            |token: &str| revoke(token, &all).map(|change| change.info.grant.id.0).map_err(|f| f.to_string());
        assert_eq!(matching("web"), Ok(1));
        assert_eq!(matching("0000000000000003"), Ok(3));
        assert!(matching("job").unwrap_err().contains("0000000000000002, 0000000000000003"));
        assert!(matching("x").unwrap_err().contains("access list"));
        let again = revoke("0000000000000004", &all).unwrap_or_else(|failure| panic!("{failure}"));
        assert_eq!(again.info.revoked_unix_s, Some(5), "a second revocation keeps the time of the first");
    }

    #[test]
    fn recorded_token_replaces_expired_ones() {
        let mut all: Vec<StoredToken> = (0..TOKENS_MAX as u64).map(|id| token(id, "x", None)).collect();
        let new = token(5_000, "new", None).info.grant;
        assert!(record(&all[3].info.grant, "", &all).is_ok_and(|change| change.is_none()));
        assert!(record(&new, "", &all).is_err());
        all[7].info.grant.expires_unix_s = Some(1);
        let change = record(&new, "", &all).ok().flatten().unwrap();
        assert_eq!((change.info.grant, change.expired), (new, vec![AccessId(7)]));
    }
}
