//! Proxies that discard one kind of request, so that a test can hold a cluster in the middle of an operation.

use bytes::BytesMut;
use parking_lot::Mutex;
use shkv_net::session::FrameReader;
use shkv_net::task::boxed;
use shkv_proto::Kind;
use std::io;
use std::sync::Arc;
use tokio::io::{AsyncWriteExt, copy};
use tokio::net::{TcpListener, TcpStream};

/// The setting of several proxies in front of the members of an open cluster.
#[derive(Clone, Default)]
pub struct FrameFilter(Arc<Mutex<FilterState>>);

#[derive(Default)]
struct FilterState {
    kind: Option<Kind>,
    has_discarded: bool,
}

impl FrameFilter {
    /// Starts a proxy for `target`, and returns its address. It runs until the runtime stops.
    pub async fn start_proxy(&self, target: String) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("the system has a free port");
        let addr = listener.local_addr().expect("the listener is bound").to_string();
        let filter = self.clone();
        tokio::spawn(boxed(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(boxed(filter.clone().forward(client, target.clone())));
            }
        }));
        addr
    }

    /// Discards the requests of this kind from now on; with `None`, all pass again.
    pub fn discard(&self, kind: Option<Kind>) {
        *self.0.lock() = FilterState { kind, has_discarded: false };
    }

    /// Returns whether a request was discarded since the last call of [`Self::discard`].
    #[must_use]
    pub fn has_discarded(&self) -> bool {
        self.0.lock().has_discarded
    }

    fn admit(&self, kind: Kind) -> bool {
        let mut state = self.0.lock();
        let is_discarded = state.kind == Some(kind);
        state.has_discarded |= is_discarded;
        !is_discarded
    }

    async fn forward(self, mut client: TcpStream, target: String) -> io::Result<()> {
        let mut server = TcpStream::connect(target).await?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        let (client_reader, mut client_writer) = client.split();
        let (mut server_reader, mut server_writer) = server.split();
        let requests = async {
            let mut reader = FrameReader::new(client_reader);
            reader.handshake_done();
            let mut frames = Vec::new();
            while let Ok(true) = reader.next_batch(&mut frames).await {
                let mut bytes = BytesMut::new();
                frames
                    .drain(..)
                    .filter(|frame| self.admit(frame.header.kind))
                    .for_each(|frame| frame.encode(&mut bytes));
                server_writer.write_all(&bytes).await?;
            }
            Ok(())
        };
        tokio::select! { // ends both directions when one has ended
            result = requests => result,
            result = copy(&mut server_reader, &mut client_writer) => result.map(drop),
        }
    }
}
