//! `secret` and `access`: the cluster's secret, its access tokens, and the credentials of client commands.

#![expect(clippy::disallowed_methods, reason = "generates secrets and ids")]

use crate::args::{AccessCommand, Global, NewAccess, Output};
use crate::connection::connect_with;
use crate::terminal::outcome::{self, CliError, Outcome};
use crate::terminal::output::Out;
use crate::terminal::sizes;
use crate::terminal::terminal_table::padded;
use rand::RngExt;
use rustix::fs::{FileType, Mode, fchmod, fstat};
use serde_json::json;
use shkv_client::{Access, AccessToken};
use shkv_net::access::{Keyring, Secret, Secrets};
use shkv_net::platform;
use shkv_net::tls::claims_of_certificate;
use shkv_proto::access::{AccessId, Grant, Right, Rights};
use shkv_proto::message::AccessSigner;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// Lifetime of a token that a command signs for itself. The client's clock may be behind the cluster's by up to this time.
const SIGNED_TOKEN_TIME: Duration = Duration::from_secs(86_400);
/// Maximum size of a file with a secret or a token.
const FILE_BYTES_MAX: u64 = 64 << 10;

/// Source of the cluster's secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SecretSource {
    /// A file, which may change.
    File(PathBuf),
    /// The value of an environment variable.
    Text(String),
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.trim().is_empty())
}

/// Reads a small text file. The error message names the file.
pub fn read_text_file(file: &Path) -> Result<String, String> {
    let read = || {
        if std::fs::metadata(file)?.len() > FILE_BYTES_MAX {
            return Err(std::io::Error::other("the file is too large"));
        }
        match String::from_utf8(std::fs::read(file)?) {
            // UTF-16 without a byte-order mark is valid UTF-8, with zeros.
            Ok(text) if !text.contains('\0') => Ok(text.trim_start_matches('\u{feff}').to_owned()),
            Ok(_) | Err(_) => Err(std::io::Error::other("the file is not UTF-8 text; save it in that encoding")),
        }
    };
    read().map_err(|error| format!("cannot read {}: {error}", file.display()))
}

impl SecretSource {
    /// Returns the source that the command line or the environment sets.
    pub fn of(global: &Global) -> Option<Self> {
        let file = global.secret_file.clone().or_else(|| variable("SHKV_SECRET_FILE").map(PathBuf::from));
        file.map(Self::File).or_else(|| variable("SHKV_SECRET").map(Self::Text))
    }

    /// Reads the current secrets.
    pub fn read(&self) -> Result<Secrets, String> {
        match self {
            Self::File(file) => read_text_file(file)?.parse().map_err(|error| format!("{}: {error}", file.display())),
            Self::Text(text) => text.parse().map_err(|error| format!("SHKV_SECRET: {error}")),
        }
    }
}

/// Returns the keys of the cluster's secret.
pub fn keyring(global: &Global) -> Result<Arc<Keyring>, CliError> {
    read_keyring(&secret_source(global)?)
}

fn secret_source(global: &Global) -> Result<SecretSource, CliError> {
    SecretSource::of(global).ok_or_else(|| {
        CliError::Usage("this needs the cluster's secret: name its file with --secret-file or SHKV_SECRET_FILE".into())
    })
}

fn read_keyring(source: &SecretSource) -> Result<Arc<Keyring>, CliError> {
    let secrets = source.read().map_err(CliError::Failed)?;
    Keyring::new(secrets, false).map_err(|error| CliError::Failed(error.to_string()))
}

/// Returns the access token of a client command, if it has one. Options take precedence over the environment, and the environment
/// over the file in the user's configuration directory.
pub fn token(global: &Global) -> Result<Option<AccessToken>, CliError> {
    if let Some(file) = &global.access_token_file {
        return read_token(file).map(Some);
    }
    if let Some(file) = &global.secret_file {
        return sign_admin_token(&SecretSource::File(file.clone())).map(Some);
    }
    if let Ok(text) = std::env::var("SHKV_ACCESS_TOKEN") {
        if text.trim().is_empty() {
            return Ok(None); // explicitly set to no token: skip the files
        }
        let token = text.parse().map_err(|error| CliError::Failed(format!("SHKV_ACCESS_TOKEN: {error}")));
        return token.map(Some);
    }
    if let Some(file) = variable("SHKV_ACCESS_TOKEN_FILE") {
        return read_token(Path::new(&file)).map(Some);
    }
    if let Some(source) = SecretSource::of(global) {
        return sign_admin_token(&source).map(Some);
    }
    let config = variable("XDG_CONFIG_HOME").map(PathBuf::from);
    let config = config.or_else(|| Some(Path::new(&variable("HOME")?).join(".config")));
    let default_file = config.map(|config| config.join("shkv/access-token")).filter(|file| file.exists());
    default_file.map(|file| read_token(&file)).transpose()
}

fn read_token(file: &Path) -> Result<AccessToken, CliError> {
    let token =
        read_text_file(file).and_then(|text| text.parse().map_err(|error| format!("{}: {error}", file.display())));
    token.map_err(CliError::Failed)
}

/// Signs an administrator's token with the cluster's secret.
fn sign_admin_token(source: &SecretSource) -> Result<AccessToken, CliError> {
    let grant = Grant {
        id: AccessId(rand::rng().random()),
        name: "secret".into(),
        rights: Rights::Admin,
        expires_unix_s: Some((platform::unix_time() + SIGNED_TOKEN_TIME).as_secs()),
    };
    read_keyring(source)?.sign(&grant).map_err(|error| CliError::Failed(error.to_string()))
}

/// Restricts the permissions of standard output to the owner, if it is a file.
fn restrict_stdout_permissions() {
    let stdout = std::io::stdout();
    if fstat(&stdout).is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile) {
        let _ = fchmod(&stdout, Mode::RUSR | Mode::WUSR); // fails only on file systems without permissions
    }
}

/// Runs the command `secret`.
pub fn secret(global: &Global) -> Result<Outcome, CliError> {
    let secret = Secret::new(rand::rng().random());
    restrict_stdout_permissions();
    let mut out = Out::new();
    match global.output {
        Output::Text => out.line(&secret.to_text())?,
        Output::Json | Output::Jsonl => out.json_line(&json!({ "secret": secret.to_text() }))?,
    }
    out.flush()?;
    Ok(Outcome::Done)
}

/// Runs the command `access create NAME`, `access list`, `access revoke TOKEN` or `access certificate`.
pub async fn run(global: &Global, args: AccessCommand) -> Result<Outcome, CliError> {
    match args {
        AccessCommand::Create(args) => create(global, args).await,
        AccessCommand::List => {
            let tokens = connect_with(global, token(global)?).await?.access_tokens().await?;
            list(global.output, &tokens)
        }
        AccessCommand::Revoke(args) => revoke(global, &args.which).await,
        AccessCommand::Certificate => {
            let mut out = Out::new();
            // While the secret is being changed, members use the certificate of either line.
            for secret in secret_source(global)?.read().map_err(CliError::Failed)?.iter() {
                let keyring = Keyring::new(secret.clone().into(), false);
                let keyring = keyring.map_err(|error| CliError::Failed(error.to_string()))?;
                out.bytes(keyring.with_authority(|authority| authority.certificate()).as_bytes())?;
            }
            out.flush()?;
            Ok(Outcome::Done)
        }
    }
}

async fn create(global: &Global, args: NewAccess) -> Result<Outcome, CliError> {
    let rights = match args.admin {
        true => Rights::Admin,
        false => {
            let write = args.write.into_iter().map(|right| Right { writes: true, ..right });
            Rights::Rows(write.chain(args.read).collect())
        }
    };
    let expires_unix_s = args.expires.map(|time| (platform::unix_time() + time).as_secs());
    let grant = Grant { id: AccessId(rand::rng().random()), name: args.name, rights, expires_unix_s };
    let keyring = keyring(global)?;
    let token = keyring.sign(&grant).map_err(|error| CliError::Usage(error.to_string()))?;
    let (field, text) = match args.certificate {
        true => ("certificate", keyring.with_authority(|authority| authority.for_client(&grant))),
        false => ("token", Ok(token.as_text().to_owned())),
    };
    let text = text.map_err(|error| CliError::Failed(error.to_string()))?;
    let admin_token = SecretSource::of(global).map(|source| sign_admin_token(&source)).transpose()?;
    let recording =
        async { connect_with(global, admin_token).await?.record_access(&token).await.map_err(CliError::from) };
    let recorded = recording.await;
    if let Err(error) = &recorded {
        let text = "the token is valid, but may be missing from `shkv access list`; keep it, to be able to revoke it";
        outcome::warn(global.output, &format!("{text}: {}", error.text()));
    }
    restrict_stdout_permissions();
    let mut out = Out::new();
    match global.output {
        Output::Text => out.line(text.trim_end())?,
        Output::Json | Output::Jsonl => out.json_line(&json!({
            field: text, "id": grant.id.to_string(), "name": grant.name,
            "rights": grant.rights.to_strings(), "expires_unix_s": expires_unix_s, "listed": recorded.is_ok(),
        }))?,
    }
    out.flush()?;
    Ok(Outcome::Done)
}

async fn revoke(global: &Global, id_or_name: &str) -> Result<Outcome, CliError> {
    let client = connect_with(global, token(global)?).await?;
    let revoked = match id_or_name.parse::<AccessToken>() {
        Ok(token) => {
            client.record_access(&token).await?; // the token may not have been registered when it was created
            let id = token.claims().map_or_else(String::new, |grant| grant.id.to_string());
            client.revoke_access(&id).await?
        }
        Err(_) if let Some(grant) = claims_of_certificate(id_or_name) => {
            client.record_grant(&grant, &AccessSigner::default()).await?;
            client.revoke_access(&grant.id.to_string()).await?
        }
        Err(_) => client.revoke_access(id_or_name).await?,
    };
    let mut out = Out::new();
    match global.output {
        Output::Text => out.line(&format!("revoked {} ({})", revoked.name, revoked.id))?,
        Output::Json | Output::Jsonl => out.json_line(&token_json(&revoked))?,
    }
    out.flush()?;
    Ok(Outcome::Done)
}

fn token_json(token: &Access) -> serde_json::Value {
    json!({
        "id": token.id, "name": token.name, "rights": token.rights, "expires_unix_s": token.expires_unix_s,
        "revoked_unix_s": token.revoked_unix_s, "old_secret": token.is_of_old_secret,
    })
}

fn list(format: Output, tokens: &[Access]) -> Result<Outcome, CliError> {
    let mut out = Out::new();
    let now = platform::unix_time().as_secs();
    match format {
        Output::Text => {
            out.line(&format!("{:<20} {:<16} {:<24} {}", "name", "id", "valid", "rights"))?;
            for token in tokens {
                let validity = match (token.revoked_unix_s, token.expires_unix_s) {
                    (Some(_), _) => "revoked".to_owned(),
                    (None, _) if token.is_of_old_secret => "no: old secret".to_owned(),
                    (None, Some(at)) if at <= now => "expired".to_owned(),
                    (None, Some(at)) => {
                        let left = Duration::from_secs((at - now).div_ceil(60) * 60);
                        format!("for {}", sizes::show_time(left))
                    }
                    (None, None) => "until it is revoked".to_owned(),
                };
                out.line(&format!(
                    "{} {:<16} {validity:<24} {}",
                    padded(&token.name, 20),
                    token.id,
                    token.rights.join(", ")
                ))?;
            }
        }
        Output::Json | Output::Jsonl => {
            out.json_line(&json!({ "tokens": tokens.iter().map(token_json).collect::<Vec<_>>() }))?;
        }
    }
    out.flush()?;
    Ok(Outcome::Done)
}
