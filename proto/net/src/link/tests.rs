//! Tests of links to nodes that are silent or absent.

use super::*;
use crate::in_flight::SILENT_SWEEPS_MAX;
use shkv_proto::message::Hello;

#[tokio::test]
async fn silent_node_does_not_hold_prompt_requests() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    let node = Role::Node(shkv_proto::NodeId(1));
    let silent = tokio::spawn(async move {
        let (stream, _) = listener.accept().await.unwrap();
        let limits = shkv_proto::limits::Limits::OURS;
        let welcome = |_: &Hello, _: &BuildInfo| {
            Ok(Welcome { version: 1, cluster: None, role: node, name: String::new(), limits })
        };
        let session = session::accept(stream, welcome).await;
        std::future::pending::<()>().await;
        drop(session);
    });
    let link = Link::open(addr, Hello::new(None, Role::Client), |_| Ok(()));
    let deadline = Instant::now() + Duration::from_secs(30);
    link.connected(deadline).await.unwrap();
    let frame = |kind| Frame::new(shkv_proto::frame::Header::new(kind), vec![], vec![]);
    let mut watch = link.send(frame(Kind::Changes), deadline).await;
    while link.shared.state.lock().pending.sweeps <= SILENT_SWEEPS_MAX {
        tokio::time::sleep(SWEEP_EVERY).await;
    }
    assert!(!link.shared.state.lock().is_silent(), "a healthy node may hold the request of a watch");
    let get = link.send(frame(Kind::Get), deadline).await;
    let started = Instant::now();
    assert!(matches!(get.await.unwrap(), Err(LinkError::Lost(_))));
    assert!(started.elapsed() < SILENCE_MAX * 3 && watch.try_recv().is_err(), "{:?}", started.elapsed());
    assert!(link.shared.state.lock().is_silent(), "a retry would wait as long again");
    silent.abort();
}

#[tokio::test]
async fn request_to_closed_port_is_not_sent() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    drop(listener);
    let link = Link::open(addr, Hello::new(None, Role::Client), |_| Ok(()));
    let frame = Frame::new(shkv_proto::frame::Header::new(Kind::Get), vec![], vec![]);
    let error = link.call(frame, Instant::now() + Duration::from_secs(5)).await.unwrap_err();
    assert!(matches!(error, LinkError::NotSent(_)), "{error}");
}
