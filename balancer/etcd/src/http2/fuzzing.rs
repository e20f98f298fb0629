//! The harness of the fuzz target `http2`. Pure.

use super::frame::{CONTINUATION, DATA, END_HEADERS, FrameHead, HEAD_BYTES, HEADERS, PAYLOAD_BYTES_MAX};
use super::headers::STREAM_FIELD;
use super::{Backlogs, Malformed, PREFACE, Rewriter};
use hyper::HeaderMap;
use std::collections::BTreeMap;
use std::task::Waker;

/// Rewrites arbitrary bytes as the frames of a client, and returns whether they are accepted. The first byte selects the
/// length of the reads.
///
/// # Panics
/// If the result depends on the reads, has an invalid frame, or differs from the input in a request's body or in the
/// number of header blocks.
pub fn check_any_frames(bytes: &[u8]) -> bool {
    let Some((read_bytes, input)) = bytes.split_first() else { return false };
    let result = rewrite(input, usize::from(*read_bytes) + 1);
    assert_eq!(result, rewrite(input, usize::MAX), "the result depends on the reads");
    let Ok(output) = result else { return false };
    assert_eq!(frames(&output).map(|(_, payload)| HEAD_BYTES + payload.len()).sum::<usize>(), output.len());
    assert!(frames(&output).all(|(_, payload)| payload.len() <= PAYLOAD_BYTES_MAX));
    assert_eq!(bodies(&output), bodies(input));
    assert_eq!(streams_of_blocks(&output), streams_of_blocks(input));
    true
}

/// Returns all frames that h2 receives, if the calls read their bodies only at the end.
fn rewrite(input: &[u8], read_bytes: usize) -> Result<Vec<u8>, Malformed> {
    let mut rewriter = Rewriter::new(Backlogs::default());
    let mut output = Vec::new();
    for read in PREFACE.chunks(read_bytes).chain(input.chunks(read_bytes)) {
        rewriter.input.extend_from_slice(read);
        rewriter.rewrite()?;
        while !rewriter.output.is_empty() {
            output.extend_from_slice(&rewriter.output.split());
            rewriter.rewrite()?;
        }
        assert!(rewriter.input.len() < HEAD_BYTES + PAYLOAD_BYTES_MAX, "more than a frame is buffered");
    }
    for stream in bodies(input).into_keys() {
        let mut headers = HeaderMap::new();
        headers.insert(STREAM_FIELD, stream.into());
        rewriter.backlogs.progress_of(&headers).expect("the field is a number").report_drained();
    }
    rewriter.backlogs.release(Waker::noop(), &mut rewriter.output);
    output.extend_from_slice(&rewriter.output);
    Ok(output.split_off(PREFACE.len()))
}

/// Iterates over the complete frames.
fn frames(mut bytes: &[u8]) -> impl Iterator<Item = (FrameHead, &[u8])> {
    std::iter::from_fn(move || {
        let (head, length) = FrameHead::parse(bytes.first_chunk()?);
        Some((head, &bytes.split_off(..HEAD_BYTES + length)?[HEAD_BYTES..]))
    })
}

/// Returns the joined payloads of the `DATA` frames of each stream.
fn bodies(bytes: &[u8]) -> BTreeMap<u32, Vec<u8>> {
    let mut bodies = BTreeMap::<u32, Vec<u8>>::new();
    for (head, payload) in frames(bytes).filter(|(head, _)| head.kind == DATA) {
        bodies.entry(head.stream).or_default().extend_from_slice(payload);
    }
    bodies
}

/// Returns the stream of each complete header block.
fn streams_of_blocks(bytes: &[u8]) -> Vec<u32> {
    let ends_block = |head: &FrameHead| matches!(head.kind, HEADERS | CONTINUATION) && head.flags & END_HEADERS != 0;
    frames(bytes).map(|(head, _)| head).filter(ends_block).map(|head| head.stream).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{RngExt, SeedableRng};

    #[test]
    fn corpus_and_its_mutations_are_rewritten_or_refused() {
        let mut accepted = 0;
        for file in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/fuzz/corpus/http2")).unwrap() {
            let bytes = std::fs::read(file.unwrap().path()).unwrap();
            check_any_frames(&bytes);
            let mut rng = rand::rngs::StdRng::seed_from_u64(1);
            for _ in 0..1_000 {
                let mut changed = bytes.clone();
                changed[rng.random_range(0..bytes.len())] = rng.random();
                accepted += usize::from(check_any_frames(&changed));
            }
        }
        assert!(accepted >= 1_000, "only {accepted} inputs have reached the checks of the output");
    }
}
