//! Exclusive use of a server's data directory. A server that starts while the previous one is ending waits for it: supervisors
//! restart a server immediately, while the old process may still be flushing.

#![expect(clippy::disallowed_methods, reason = "opens the file that is locked, and waits")]

use crate::terminal::outcome::CliError;
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};
use shkv_node::{DataDirInfo, Node, NodeConfig, StartError};
use std::fs::{File, OpenOptions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Lock file in the directory. It contains the process id, and is locked while a server runs there and has not started to shut down.
const RUNNING: &str = "running";
/// Maximum time that a killed server may take to end.
const KILLED_TIME_MAX: Duration = Duration::from_secs(5);
/// Maximum time that a node may take to shut down: it flushes its memtables.
const END_TIME_MAX: Duration = Duration::from_secs(20);
/// Time after which the wait for the lock is reported. A process that was just killed releases it sooner.
const REPORT_AFTER: Duration = Duration::from_millis(300);
/// Interval between attempts to acquire the lock or start the node.
const RETRY_EVERY: Duration = Duration::from_millis(100);

/// Lock of a server on its data directory. It is released when the server starts to shut down, so that the next server waits instead
/// of failing. The nodes have their own locks, which they hold until they have ended.
pub struct DataDirLock(File);

impl DataDirLock {
    /// Creates the directory if it is missing, and locks it.
    ///
    /// # Errors
    /// Another server still has the lock after [`KILLED_TIME_MAX`], or the directory cannot be written.
    pub async fn acquire(data: &Path) -> Result<Self, CliError> {
        std::fs::create_dir_all(data)
            .map_err(|error| CliError::Failed(io_error_text("cannot create", data, &error)))?;
        let file = OpenOptions::new().create(true).truncate(false).read(true).write(true).open(data.join(RUNNING));
        let file = file.map_err(|error| CliError::Failed(io_error_text("cannot write to", data, &error)))?;
        let began = Instant::now();
        let until = began + KILLED_TIME_MAX;
        let mut is_reported = false;
        while flock(&file, FlockOperation::NonBlockingLockExclusive)
            .is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
        {
            if Instant::now() >= until {
                return Err(CliError::Failed(format!(
                    "{}; stop that one, or use another directory",
                    in_use_text(data)
                )));
            }
            if !is_reported && began.elapsed() >= REPORT_AFTER {
                tracing::warn!("{}; waiting up to {KILLED_TIME_MAX:?} for it to end", in_use_text(data));
                is_reported = true;
            }
            sleep(RETRY_EVERY).await;
        }
        Ok(Self(file))
    }

    /// Writes the id of this process into the directory. A start that is refused leaves the directory as it was.
    pub fn record_process(&self) {
        // The process id is only used in error messages, so a full disk does not keep the server from starting.
        let _ = self.0.set_len(0).and_then(|()| write!(&self.0, "{}", std::process::id()));
    }
}

fn in_use_text(data: &Path) -> String {
    // While a server starts, the file has the id of the previous one.
    let id = std::fs::read_to_string(data.join(RUNNING)).ok().and_then(|text| Pid::from_raw(text.parse().ok()?));
    let id = id.filter(|id| test_kill_process(*id) != Err(Errno::SRCH));
    let process = id.map_or_else(String::new, |id| format!(" (process {})", id.as_raw_nonzero()));
    format!("the data directory {} is in use by another shkv{process}", data.display())
}

/// Returns the message for an I/O error on the data directory, with the directory's owner if permission was denied.
pub fn io_error_text(action: &str, data: &Path, error: &std::io::Error) -> String {
    let mut text = format!("{action} the data directory {}: {error}", data.display());
    let existing = data.ancestors().find_map(|folder| Some((folder, std::fs::metadata(folder).ok()?)));
    if error.kind() == ErrorKind::PermissionDenied
        && let Some((folder, metadata)) = existing
    {
        let process_user = rustix::process::geteuid();
        text += &format!(
            "; {} belongs to user {}, but this process runs as user {process_user}",
            folder.display(),
            metadata.uid()
        );
    }
    text
}

/// Starts a node. If another process still uses its directory or port, waits for that process to end.
pub async fn start_node(config: NodeConfig) -> Result<Node, StartError> {
    let began = Instant::now();
    let mut is_logged = false;
    loop {
        let error = match Node::start(config.clone()).await {
            Ok(node) => return Ok(node),
            Err(error) => error,
        };
        let is_in_use = || matches!(DataDirInfo::read(&config.data), Ok(Some(info)) if info.running);
        let time_max = if matches!(error, StartError::Locked(_)) || (is_port_taken(&error) && is_in_use()) {
            END_TIME_MAX
        } else if is_port_taken(&error) {
            KILLED_TIME_MAX
        } else {
            return Err(error);
        };
        if began.elapsed() >= time_max {
            return Err(error);
        }
        if !is_logged {
            tracing::warn!(node = config.name, %error, "waiting up to {time_max:?} for that process to end");
            is_logged = true;
        }
        sleep(RETRY_EVERY).await;
    }
}

fn is_port_taken(error: &StartError) -> bool {
    matches!(error, StartError::Listen { error, .. } if error.kind() == ErrorKind::AddrInUse)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(result: Result<DataDirLock, CliError>) -> String {
        match result {
            Err(CliError::Failed(text)) => text,
            Err(other) => panic!("{other:?}"),
            Ok(_) => panic!("the lock was acquired, but should be refused"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn data_dir_lock_is_exclusive() {
        let folder = tempfile::tempdir().unwrap();
        let data = folder.path().join("data");
        let lock = DataDirLock::acquire(&data).await.unwrap();
        lock.record_process();
        let refused = text(DataDirLock::acquire(&data).await);
        assert!(refused.contains("in use") && refused.contains(&std::process::id().to_string()), "{refused}");
        drop(lock);
        DataDirLock::acquire(&data).await.unwrap();
    }

    #[tokio::test]
    async fn node_waits_for_previous_process() {
        let folder = tempfile::tempdir().unwrap();
        let config = NodeConfig::new("Server0", folder.path(), "127.0.0.1:0");
        let node = Node::start(config.clone()).await.unwrap();
        let (id, addr) = (node.id(), node.addr().to_string());
        let config = NodeConfig { listen: addr, ..config };
        let (restarted, ()) = tokio::join!(start_node(config), async {
            sleep(RETRY_EVERY).await;
            node.stop().await;
        });
        let restarted = restarted.unwrap();
        assert_eq!(restarted.id(), id);
        restarted.stop().await;
    }
}
