//! A TCP proxy that can be disconnected, to simulate a network failure between real processes.

#![expect(clippy::disallowed_methods, clippy::expect_used, reason = "tests start tasks, and panic on failure")]

use shkv_net::task::boxed;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

/// The proxy. Its connections end when it is dropped.
pub struct Proxy {
    addr: String,
    target: Arc<parking_lot::Mutex<String>>,
    is_connected: watch::Sender<bool>,
    lost_responses: Arc<AtomicU32>,
}

/// Forwards a connection for `responses` reads from the server. Then discards the next read and closes the connection, so that the server
/// has processed a request whose response is lost.
async fn lose_responses(mut client: TcpStream, mut server: TcpStream, responses: u32) {
    let (mut client_reader, mut client_writer) = client.split();
    let (mut server_reader, mut server_writer) = server.split();
    let back = async {
        let mut bytes = vec![0; 16 << 10];
        for _ in 0..responses {
            match server_reader.read(&mut bytes).await {
                Ok(read @ 1..) if client_writer.write_all(&bytes[..read]).await.is_ok() => {}
                _ => return,
            }
        }
        let _ = server_reader.read(&mut bytes).await; // the lost response
    };
    tokio::select! { // ends both directions when one has ended
        _ = copy(&mut client_reader, &mut server_writer) => {}
        () = back => {}
    }
}

impl Proxy {
    /// Starts a proxy. It needs [`Self::set_target`] before the first connection.
    pub async fn start() -> Self {
        Self::start_with(None).await
    }

    /// Starts a proxy that loses responses. After the handshake, each connection forwards 1 to `responses_max` reads from the server, then
    /// discards one and closes.
    pub async fn start_losing_responses(responses_max: u32) -> Self {
        Self::start_with(Some(responses_max)).await
    }

    async fn start_with(responses_max: Option<u32>) -> Self {
        let lost_responses = Arc::new(AtomicU32::new(0));
        let connections = lost_responses.clone();
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("the system has a free port");
        let addr = listener.local_addr().expect("the listener is bound").to_string();
        let target = Arc::new(parking_lot::Mutex::new(String::new()));
        let (is_connected, state) = watch::channel(true);
        let shared_target = target.clone();
        tokio::spawn(boxed(async move {
            let mut state = state;
            loop {
                let accepted = tokio::select! { // both arms are cancel-safe
                    accepted = listener.accept() => accepted,
                    changed = state.changed() => match changed {
                        Ok(()) => continue,
                        Err(_) => return,
                    },
                };
                let Ok((mut client, _)) = accepted else { continue };
                let mut state = state.clone();
                if !*state.borrow_and_update() {
                    continue; // disconnected: closes the new connection at once
                }
                let target = shared_target.lock().clone();
                let connections = connections.clone();
                tokio::spawn(boxed(async move {
                    let Ok(mut server) = TcpStream::connect(target).await else { return };
                    if let Some(responses_max) = responses_max {
                        let number = connections.fetch_add(1, Ordering::Relaxed);
                        // The first read belongs to the handshake, so at least two must be forwarded.
                        return lose_responses(client, server, 2 + number.wrapping_mul(7) % responses_max).await;
                    }
                    tokio::select! { // ends with the connection, or when the proxy is disconnected
                        _ = copy_bidirectional(&mut client, &mut server) => {}
                        _ = state.wait_for(|is_connected| !is_connected) => {}
                    }
                }));
            }
        }));
        Self { addr, target, is_connected, lost_responses }
    }

    /// Returns the number of connections that have lost a response or are still open and will lose one.
    #[must_use]
    pub fn lost_responses(&self) -> u32 {
        self.lost_responses.load(Ordering::Relaxed)
    }

    /// Returns the address to connect to.
    #[must_use]
    pub fn addr(&self) -> &str {
        &self.addr
    }

    /// Sets the server for new connections.
    pub fn set_target(&self, target: &str) {
        *self.target.lock() = target.to_owned();
    }

    /// Closes all connections, and rejects new ones.
    pub fn disconnect(&self) {
        self.is_connected.send_replace(false);
    }

    /// Accepts connections again.
    pub fn reconnect(&self) {
        self.is_connected.send_replace(true);
    }
}
