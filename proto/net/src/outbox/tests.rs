//! Tests of the order of queued bytes, and of closing an outbox.

use super::*;
use shkv_proto::frame::{Header, Kind};
use shkv_proto::limits::FRAME_BYTES_MAX;

#[tokio::test]
async fn frames_of_any_size_keep_their_order() {
    let outbox = Outbox::default();
    let frames: Vec<Frame> = [0, 10, 100_000, 5, 16 << 10, (16 << 10) + 1]
        .iter()
        .enumerate()
        .map(|(n, size)| {
            let mut header = Header::new(Kind::Put);
            header.request = n as u64;
            Frame::new(header, vec![n as u8; 7], vec![n as u8; *size])
        })
        .collect();
    for frame in &frames {
        outbox.push(frame);
    }
    outbox.close();
    let mut written = Vec::new();
    outbox.write_to(&mut written).await.unwrap();
    let mut buffer = BytesMut::from(&written[..]);
    for frame in &frames {
        assert_eq!(Frame::decode(&mut buffer, FRAME_BYTES_MAX).unwrap().as_ref(), Some(frame));
    }
    assert!(buffer.is_empty());
    assert_eq!(outbox.bytes(), 0);
}

/// The stream buffers only 64 bytes, so most flushes leave bytes to the writer task, and later frames must follow them.
#[tokio::test]
async fn flushed_and_pushed_frames_keep_their_order() {
    use tokio::io::AsyncReadExt;
    let (near, mut far) = tokio::io::duplex(64);
    let stream = SharedStream::new(near);
    let outbox = Arc::new(Outbox::default());
    let writing = {
        let (outbox, mut stream) = (outbox.clone(), stream.clone());
        tokio::spawn(async move { outbox.write_to(&mut stream).await })
    };
    let frames: Vec<Frame> = (0..40_u64)
        .map(|n| {
            let mut header = Header::new(Kind::Put);
            header.request = n;
            let tail_bytes = if n % 10 == 9 { TAIL_COPY_BYTES_MAX + 1 } else { n as usize };
            Frame::new(header, vec![n as u8; 3], vec![n as u8; tail_bytes])
        })
        .collect();
    let reading = tokio::spawn(async move {
        let mut read = Vec::new();
        far.read_to_end(&mut read).await.map(|_| read)
    });
    for (n, frame) in frames.iter().enumerate() {
        outbox.push(frame);
        if n % 3 != 2 {
            outbox.flush(&stream);
        }
        if n % 7 == 0 {
            tokio::task::yield_now().await;
        }
    }
    outbox.close();
    writing.await.unwrap().unwrap();
    drop(stream);
    let mut buffer = BytesMut::from(&reading.await.unwrap().unwrap()[..]);
    for frame in &frames {
        assert_eq!(Frame::decode(&mut buffer, FRAME_BYTES_MAX).unwrap().as_ref(), Some(frame));
    }
    assert!(buffer.is_empty());
    assert_eq!(outbox.bytes(), 0);
}

/// A flush needs no writer task to write what the stream accepts. If the stream is closed, the bytes stay queued.
#[tokio::test]
async fn flush_works_without_a_writer_task() {
    let (near, far) = tokio::io::duplex(1 << 10);
    let stream = SharedStream::new(near);
    let outbox = Outbox::default();
    outbox.push(&Frame::new(Header::new(Kind::Get), vec![1], vec![]));
    outbox.flush(&stream);
    assert_eq!(outbox.bytes(), 0);
    drop(far);
    outbox.push(&Frame::new(Header::new(Kind::Get), vec![1], vec![]));
    outbox.flush(&stream);
    assert_eq!(outbox.bytes(), HEADER_BYTES + 1, "left to the writer task, which gets the error");
}

/// `push_head` encodes the head in the write buffer, `push` receives it encoded.
#[tokio::test]
async fn push_head_gives_the_same_bytes_as_push() {
    let (separate, in_place) = (Outbox::default(), Outbox::default());
    for (n, size) in [0, 10, TAIL_COPY_BYTES_MAX, 3].into_iter().enumerate() {
        let mut header = Header::new(Kind::Done);
        header.request = n as u64;
        let (head, tail) = ((n as u64 * 1_000, vec![7_u8; n]), Bytes::from(vec![n as u8; size]));
        separate.push(&Frame::new(header, codec::encode(&head).unwrap(), tail.clone()));
        in_place.push_head(header, &head, &tail).unwrap();
    }
    assert_eq!(separate.bytes(), in_place.bytes());
    assert!(
        in_place.push_head(Header::new(Kind::Done), &vec![0_u8; shkv_proto::limits::HEAD_BYTES_MAX + 1], &[]).is_err()
    );
    let mut written = [Vec::new(), Vec::new()];
    for (outbox, written) in [separate, in_place].iter().zip(&mut written) {
        outbox.close();
        outbox.write_to(written).await.unwrap();
    }
    assert_eq!(written[0], written[1]);
}

#[tokio::test]
async fn raw_bytes_keep_their_order() {
    use tokio::io::AsyncReadExt;
    let (near, mut far) = tokio::io::duplex(64);
    let stream = SharedStream::new(near);
    let outbox = Arc::new(Outbox::for_responses());
    let writing = {
        let (outbox, mut stream) = (outbox.clone(), stream.clone());
        tokio::spawn(async move { outbox.write_to(&mut stream).await })
    };
    let reading = tokio::spawn(async move {
        let mut read = Vec::new();
        far.read_to_end(&mut read).await.map(|_| read)
    });
    let mut expected = Vec::new();
    for n in 0..100_u8 {
        outbox.append_raw(|open| open.extend_from_slice(&[n; 5]));
        expected.extend([n; 5]);
        if n % 7 == 0 {
            outbox.append_piece(Bytes::from(vec![n; 300]));
            expected.extend([n; 300]);
        }
        match n % 3 {
            0 => outbox.write_now(&stream),
            1 => outbox.wake(),
            _ => tokio::task::yield_now().await,
        }
    }
    outbox.close();
    writing.await.unwrap().unwrap();
    drop(stream);
    assert_eq!(reading.await.unwrap().unwrap(), expected);
    outbox.append_raw(|open| open.extend_from_slice(b"late"));
    outbox.append_piece(Bytes::from_static(b"late"));
    assert_eq!(outbox.bytes(), 0);
}

/// `send` writes directly, and leaves to the writer task only the bytes that it could not write.
#[tokio::test]
async fn sent_and_pushed_frames_keep_their_order() {
    use tokio::io::AsyncReadExt;
    let (near, mut far) = tokio::io::duplex(64);
    let stream = SharedStream::new(near);
    let outbox = Arc::new(Outbox::default());
    let writing = {
        let (outbox, mut stream) = (outbox.clone(), stream.clone());
        tokio::spawn(async move { outbox.write_to(&mut stream).await })
    };
    let reading = tokio::spawn(async move {
        let mut read = Vec::new();
        far.read_to_end(&mut read).await.map(|_| read)
    });
    for n in 0..60_u64 {
        let mut header = Header::new(Kind::Put);
        header.request = n;
        let tail = vec![n as u8; if n % 9 == 8 { TAIL_COPY_BYTES_MAX + 1 } else { 5 }];
        let frame = Frame::new(header, vec![1], tail);
        if n % 4 == 3 {
            outbox.push(&frame);
        } else {
            outbox.send(&frame, &stream);
        }
        if n % 5 == 0 {
            tokio::task::yield_now().await;
        }
    }
    outbox.close();
    writing.await.unwrap().unwrap();
    drop(stream);
    let mut buffer = BytesMut::from(&reading.await.unwrap().unwrap()[..]);
    for n in 0..60 {
        let frame = Frame::decode(&mut buffer, FRAME_BYTES_MAX).unwrap().expect("a frame");
        assert_eq!(frame.header.request, n);
    }
    assert!(buffer.is_empty());
}

/// The write of responses fails if the peer stops reading, but not if it reads slowly.
#[tokio::test(start_paused = true)]
async fn peer_that_stops_reading_is_disconnected() {
    use tokio::io::AsyncReadExt;
    let (mut near, mut far) = tokio::io::duplex(64);
    let outbox = Outbox::for_responses();
    outbox.push(&Frame::new(Header::new(Kind::Done), vec![1], vec![2; 300]));
    outbox.push(&Frame::new(Header::new(Kind::Done), vec![1], vec![2; TAIL_COPY_BYTES_MAX + 1]));
    let reading = async {
        let mut piece = [0; 64];
        for _ in 0..10 {
            tokio::time::sleep(std::time::Duration::from_secs(29)).await; // slow, but below the timeout
            far.read_exact(&mut piece).await.unwrap();
        }
    };
    let (written, ()) = tokio::join!(outbox.write_to(&mut near), reading);
    assert_eq!(written.unwrap_err().kind(), io::ErrorKind::TimedOut);
    outbox.push(&Frame::new(Header::new(Kind::Done), vec![1], vec![]));
    outbox.drained_to(0).await; // returns, because the outbox is closed
}

/// If the outbox is closed during a flush, the writer task waits for the end of the flush, and returns after it.
#[test]
fn flush_of_a_closed_outbox_wakes_the_writer_task() {
    let outbox = Outbox::default();
    outbox.queue.lock().writing = true;
    outbox.close();
    assert!(outbox.written(0));
}

#[tokio::test]
async fn closed_outbox_drops_frames() {
    let outbox = Outbox::default();
    outbox.close();
    outbox.push(&Frame::new(Header::new(Kind::Get), vec![1], vec![]));
    assert_eq!(outbox.bytes(), 0);
    outbox.drained_to(0).await;
}
