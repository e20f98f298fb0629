//! Records of access tokens in backups. A token works in every cluster that has its secret, so a restore must list or
//! revoke it again.

use super::catalog::Catalog;
use super::format::RestorePoint;
use crate::args::Output;
use crate::terminal::outcome::{self, CliError};
use shkv_client::{Client, Error, RefusalCode};
use shkv_net::platform;
use shkv_proto::message::{AccessInfo, AccessSigner};
use std::collections::{BTreeMap, BTreeSet};

/// Returns the records of a cluster's tokens; `None` if it is open, and has none.
async fn records_if_closed(client: &Client) -> Result<Option<Vec<(AccessInfo, AccessSigner)>>, Error> {
    match client.export_access().await {
        Err(Error::Refused { code: RefusalCode::Unsupported, .. }) => Ok(None),
        records => records.map(Some),
    }
}

/// Returns the records of a cluster's tokens.
pub async fn read(client: &Client) -> Result<Vec<(AccessInfo, AccessSigner)>, Error> {
    Ok(records_if_closed(client).await?.unwrap_or_default())
}

/// Checks that a restore cannot give the backup's rows to a token that was revoked.
pub async fn check_revocations(client: &Client, newest: &RestorePoint) -> Result<(), CliError> {
    if newest.revoked_tokens.is_some() || records_if_closed(client).await?.is_none() {
        return Ok(());
    }
    let text = "this backup does not say which access tokens were revoked: in a new cluster with the old secret, they \
                would work again. Give the cluster a new secret if it has the old one, and then add --yes";
    Err(CliError::Usage(text.into()))
}

/// Records and revokes the tokens of all moments of a backup: going back to earlier rows must not undo a later
/// revocation, or hide a later token.
pub async fn restore(
    client: &Client,
    catalog: &Catalog,
    newest: &RestorePoint,
    output: Output,
) -> Result<(), CliError> {
    let revoked = catalog.revoked_tokens();
    let revoked: BTreeMap<_, _> =
        revoked.filter(|it| !it.is_expired(platform::unix_time())).map(|it| (it.id, it)).collect();
    let names = Vec::from_iter(newest.access_tokens.iter().map(|token| &token.name[..]));
    if !names.is_empty() {
        let text = "backups contain no access tokens: in a cluster with another secret, create the needed ones again";
        outcome::warn(output, &format!("{text} ({})", names.join(", ")));
    }
    let Some(records) = records_if_closed(client).await? else {
        if !revoked.is_empty() {
            let text = "this cluster is open, so it cannot store the backup's revocations of access tokens: close it with a new secret";
            outcome::warn(output, text);
        }
        return Ok(());
    };
    let known: BTreeSet<_> =
        records.iter().map(|(it, _)| it).filter(|it| it.revoked_unix_s.is_some()).map(|it| it.grant.id).collect();
    for grant in revoked.values().filter(|grant| !known.contains(&grant.id)) {
        client.revoke_grant(grant).await?;
    }
    let mut missing = BTreeMap::from_iter(catalog.valid_tokens().map(|record| (record.0.id, record)));
    missing.retain(|id, (grant, _)| {
        !grant.is_expired(platform::unix_time()) && records.iter().all(|(it, _)| it.grant.id != *id)
    });
    for (grant, signer) in missing.into_values() {
        match client.record_grant(grant, signer).await {
            Err(Error::Refused { code: RefusalCode::Conflict, text }) => {
                outcome::warn(output, &format!("{}: {text}", grant.name));
            }
            recorded => recorded?,
        }
    }
    if newest.access_tokens.iter().any(|token| token.record.is_none()) {
        let text = "this backup has only the names of access tokens: if the cluster is new and has the old secret, they work \
                    but are not listed, so change the secret";
        outcome::warn(output, text);
    }
    Ok(())
}
