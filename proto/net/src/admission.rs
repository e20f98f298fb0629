//! Limits on accepted connections. Each connection uses a file descriptor of the process, and a node that cannot open the next segment of
//! its log stops. So clients and members of the cluster each have their own share of the descriptors: leaked client connections affect
//! neither the files of a node nor its connections to other members.

#![expect(clippy::disallowed_methods, reason = "waits after a failed `accept`")]

use crate::member;
use crate::platform::net::{TcpListener, TcpStream};
use shkv_proto::message::{Failure, Role};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Upper bound for client connections, and separately for member connections, regardless of the file descriptor limit.
pub const CONNECTIONS_MAX: usize = 10_000;
/// Clients, members and the HTTP listener may each use one quarter of the file descriptors. The value is the divisor.
const FILES_SHARE: usize = 4;
/// Connections in the handshake may use one sixteenth.
const FILES_SHARE_OF_HANDSHAKES: usize = 16;
/// Suggested delay before a rejected client reconnects.
const RETRY_AFTER_MS: u32 = 1_000;
/// Delay after a failed `accept`, which mostly fails because no file descriptors are left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Permits for the connections of all listeners of a member.
#[derive(Debug)]
pub(crate) struct Admission {
    files: usize,
    handshakes: Arc<Semaphore>,
    clients: Arc<Semaphore>,
    members: Arc<Semaphore>,
}

/// Permit for a connection; dropping it releases the permit.
#[derive(Debug)]
pub struct ConnectionPermit {
    _permit: Option<OwnedSemaphorePermit>,
}

impl Admission {
    pub(crate) fn new(files: usize) -> Self {
        let permits = |share: usize| Arc::new(Semaphore::new((files / share).clamp(1, CONNECTIONS_MAX)));
        Self {
            files,
            handshakes: permits(FILES_SHARE_OF_HANDSHAKES),
            clients: permits(FILES_SHARE),
            members: permits(FILES_SHARE),
        }
    }

    fn admit(&self, role: Role) -> Result<ConnectionPermit, Failure> {
        let (permits, peers) = match role {
            Role::Client => (&self.clients, "clients"),
            Role::Node(_) | Role::Balancer => (&self.members, "members"),
        };
        let permit = permits.clone().try_acquire_owned().map_err(|_| Failure::Busy {
            retry_after_ms: RETRY_AFTER_MS,
            text: format!(
                "too many connections of {peers}: this process may have {} files open; close connections that are not used, or raise \
                 `ulimit -n`",
                self.files
            ),
        })?;
        Ok(ConnectionPermit { _permit: Some(permit) })
    }
}

/// Returns the next connection of a listener, with its permit. Waits for the permit first, so that connections beyond a limit stay in the
/// kernel's backlog and use no file descriptor. Passes errors to `report`, and retries after a pause. Cancel-safe.
pub async fn accept<P>(
    listener: &TcpListener,
    permit: impl Future<Output = P>,
    report: fn(io::Error),
) -> (TcpStream, P) {
    let permit = permit.await;
    loop {
        match listener.accept().await {
            Ok((stream, _)) => return (stream, permit),
            Err(error) => report(error),
        }
        tokio::time::sleep(ACCEPT_PAUSE).await;
    }
}

/// Waits until another connection can be accepted. Drop the permit when the handshake is complete.
pub async fn handshake_permit() -> ConnectionPermit {
    let handshakes = member::with(|member| member.admission.handshakes.clone());
    ConnectionPermit { _permit: handshakes.acquire_owned().await.ok() }
}

/// Returns a permit for a connection whose handshake has identified the peer.
///
/// # Errors
/// [`Failure::Busy`] if there are too many connections.
pub fn admit(role: Role) -> Result<ConnectionPermit, Failure> {
    member::with(|member| member.admission.admit(role))
}

#[cfg(test)]
mod tests {
    use super::*;
    use shkv_proto::NodeId;

    #[test]
    fn clients_cannot_use_up_the_files_of_members() {
        let admission = Admission::new(512);
        let clients: Vec<ConnectionPermit> = std::iter::from_fn(|| admission.admit(Role::Client).ok()).collect();
        let members: Vec<ConnectionPermit> =
            std::iter::from_fn(|| admission.admit(Role::Node(NodeId(1))).ok()).collect();
        let handshakes = admission.handshakes.available_permits();
        assert_eq!((clients.len(), members.len(), handshakes), (128, 128, 32));
        let Err(Failure::Busy { text, .. }) = admission.admit(Role::Client) else { panic!("expected Busy") };
        assert!(text.contains("512 files"), "{text}");
        drop(clients);
        assert!(admission.admit(Role::Client).is_ok(), "released permits are available again");
    }
}
