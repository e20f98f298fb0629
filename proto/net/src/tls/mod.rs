//! TLS 1.3 between members and from clients to members, and TLS 1.2 or 1.3 for HTTP and Redis listeners. Only this folder uses rustls and
//! rcgen.
//!
//! Members create their certificates in memory from the cluster's secret, so there are no certificate files, host names or expiry dates to
//! manage. A client identifies the cluster by its public key, which the access token contains. Only HTTP and Redis listeners can use a
//! certificate of the operator instead.

mod any_client;
mod certificates;
mod foreign_server;
mod handshake_thread;
mod stream;
mod web;

pub use certificates::Authority;
pub(crate) use certificates::{ClientSide, ServerSide, member};
pub use certificates::{SetupError, claims_of_certificate, install_default_provider};
pub use foreign_server::{ForeignTlsError, client_config, connect_blocking};
pub use stream::{ReadHalf, Stream, WriteHalf};
pub(crate) use stream::{accept, connect, is_tls};
pub use web::{WebClient, WebTls, WebTlsError};
