//! Reads `--redis-password-file` at startup, and again when it changes.

#![expect(clippy::disallowed_methods, reason = "a task checks the file, and waits")]

use super::security::{CHECK_EVERY, Security};
use crate::args::RedisPassword;
use crate::cluster::access::read_text_file;
use crate::terminal::outcome::CliError;
use shkv_net::member;
use shkv_net::task::boxed;
use shkv_server::RedisPasswords;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Returns the passwords, and starts a task that keeps them current for as long as the process runs.
pub fn load(args: &RedisPassword, security: &Security) -> Result<Option<Arc<RedisPasswords>>, CliError> {
    let Some(file) = &args.redis_password_file else { return Ok(None) };
    if security.keyring.is_none() {
        let text = "--redis-password-file needs a closed cluster, because the other ports serve the same data: create \
                    a secret with `shkv secret`, and name its file with --secret-file";
        return Err(CliError::Usage(text.into()));
    }
    let passwords = Arc::new(RedisPasswords::default());
    read(file, &passwords).map_err(CliError::Failed)?;
    tokio::spawn(boxed(reload(file.clone(), passwords.clone())));
    Ok(Some(passwords))
}

/// Returns whether the passwords have changed.
fn read(file: &Path, passwords: &RedisPasswords) -> Result<bool, String> {
    passwords.replace(&read_text_file(file)?).map_err(|error| format!("{}: {error}", file.display()))
}

async fn reload(file: PathBuf, passwords: Arc<RedisPasswords>) {
    let mut last = Ok(false);
    loop {
        tokio::time::sleep(CHECK_EVERY).await;
        let result = read(&file, &passwords);
        member::with(|member| member.note_file("--redis-password-file", result.is_ok()));
        match &result {
            Ok(true) => tracing::info!(target: "shkv::audit", "the Redis passwords of this member were replaced"),
            Err(error) if result != last => tracing::error!(error, "the previous Redis passwords stay in use"),
            Ok(false) | Err(_) => {}
        }
        last = result;
    }
}
