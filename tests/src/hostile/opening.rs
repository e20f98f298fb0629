//! Fuzz harnesses for the start of a connection to a member of a closed cluster, and for access tokens. Only a valid token may be accepted.

use parking_lot::Mutex;
use shkv_net::access::{AccessToken, Keyring, Secret, Secrets};
use shkv_net::platform::net::TcpStream as Stream;
use shkv_net::session::{Session, accept_with_keyring};
use shkv_proto::access::{AccessId, Grant, Right, Rights};
use shkv_proto::limits::Limits;
use shkv_proto::message::{BuildInfo, Hello, Role, Welcome};
use std::sync::{Arc, LazyLock};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;

/// A member that requires a token, and one that also accepts connections without one.
struct Acceptors {
    runtime: Runtime,
    listener: TcpListener,
    keyrings: [Arc<Keyring>; 2],
}

static MEMBERS: LazyLock<Mutex<Acceptors>> = LazyLock::new(|| {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("the runtime starts");
    let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).expect("the system has a free port");
    let keyrings =
        [false, true].map(|open| Keyring::new(Secret::new([7; 32]).into(), open).expect("the secret is valid"));
    Mutex::new(Acceptors { runtime, listener, keyrings })
});

/// Opens a connection to each member, sends these bytes and closes the writing side.
///
/// # Panics
/// If a member that requires a token accepts the connection.
pub fn opening(bytes: &[u8]) {
    let members = MEMBERS.lock();
    for keyring in &members.keyrings {
        members.runtime.block_on(async {
            let addr = members.listener.local_addr().expect("the listener is bound");
            let client = async {
                let mut stream = TcpStream::connect(addr).await.expect("the listener accepts");
                let _ = stream.write_all(bytes).await; // the member may close the connection early
                let _ = stream.shutdown().await;
                let mut answer = Vec::new();
                let _ = stream.read_to_end(&mut answer).await;
                answer
            };
            let member = async {
                let (stream, _) = members.listener.accept().await.expect("the client connects");
                let welcome = |hello: &Hello, _: &BuildInfo| {
                    let version = hello.common_version()?;
                    let (role, name) = (Role::Balancer, "balancer".to_owned());
                    Ok(Welcome { version, cluster: None, role, name, limits: Limits::OURS })
                };
                accept_with_keyring(Stream::from(stream), Some(keyring), welcome).await.map(|Session { peer, .. }| peer)
            };
            let (_, accepted) = tokio::join!(client, member);
            assert!(
                accepted.is_err() || keyring.is_also_open(),
                "{bytes:?} are accepted by a closed cluster: {accepted:?}"
            );
        });
    }
}

/// Checks these bytes as an access token, then uses them to damage a valid token and checks that.
///
/// # Panics
/// If an invalid token is accepted.
pub fn token(bytes: &[u8]) {
    static KEYRING: LazyLock<(Arc<Keyring>, String)> = LazyLock::new(|| {
        let keyring = Keyring::new(Secret::new([7; 32]).into(), false).expect("the secret is valid");
        let grant = Grant { id: AccessId(1), name: "a".into(), rights: Rights::Admin, expires_unix_s: None };
        let token = keyring.sign(&grant).expect("the grant is valid").as_text().to_owned();
        (keyring, token)
    });
    let (keyring, valid) = &*KEYRING;
    let text = String::from_utf8_lossy(bytes);
    let _ = (text.parse::<Secrets>(), text.parse::<Right>()); // must not panic
    if let Ok(token) = text.parse::<AccessToken>() {
        assert!(token.claims().is_some(), "{text:?}");
    }
    assert!(keyring.verify(&text).is_err() || text == **valid, "{text:?} is accepted as a token");
    // Damages the valid token.
    let mut changed = valid.clone().into_bytes();
    for [position, bits] in bytes.as_chunks().0 {
        let at = usize::from(*position) % changed.len();
        changed[at] ^= bits;
    }
    if let Ok(text) = String::from_utf8(changed) {
        assert!(keyring.verify(&text).is_err() || text == **valid, "{text:?} is accepted as a token");
    }
}
