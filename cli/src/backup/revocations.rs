//! Revocations of access tokens in backups. A token works in every cluster that has its secret, so a restore must revoke it again.

use super::format::BackupDir;
use crate::args::Output;
use crate::terminal::outcome::{self, CliError};
use shkv_client::{Client, Error, RefusalCode};
use shkv_net::platform;
use shkv_proto::message::AccessInfo;
use std::collections::{BTreeMap, BTreeSet};

/// Returns the records of a cluster's tokens; `None` if it is open, and has none.
async fn records_if_closed(client: &Client) -> Result<Option<Vec<AccessInfo>>, Error> {
    match client.access_records().await {
        Err(Error::Refused { code: RefusalCode::Unsupported, .. }) => Ok(None),
        records => records.map(Some),
    }
}

/// Returns the records of a cluster's tokens.
pub async fn records(client: &Client) -> Result<Vec<AccessInfo>, Error> {
    Ok(records_if_closed(client).await?.unwrap_or_default())
}

/// Revokes the tokens that any moment of a backup lists as revoked: going back to earlier rows must not undo a later revocation.
pub async fn restore(client: &Client, folder: &BackupDir, output: Output) -> Result<(), CliError> {
    let moments = folder.restore_points()?;
    let revoked = moments.iter().flat_map(|moment| moment.revoked_tokens.iter().flatten());
    let revoked: BTreeMap<_, _> =
        revoked.filter(|it| !it.is_expired(platform::unix_time())).map(|it| (it.id, it)).collect();
    let Some(records) = records_if_closed(client).await? else {
        if !revoked.is_empty() {
            let text = "this cluster is open, so it cannot store the backup's revocations of access tokens: close it with a new secret";
            outcome::warn(output, text);
        }
        return Ok(());
    };
    let known: BTreeSet<_> = records.iter().filter(|it| it.revoked_unix_s.is_some()).map(|it| it.grant.id).collect();
    for grant in revoked.values().filter(|grant| !known.contains(&grant.id)) {
        client.revoke_grant(grant).await?;
    }
    if moments.last().is_some_and(|newest| newest.revoked_tokens.is_none()) {
        let text = "this backup does not say which access tokens were revoked: if the cluster is new and has the old secret, they \
                    work again, so change the secret";
        outcome::warn(output, text);
    }
    Ok(())
}
