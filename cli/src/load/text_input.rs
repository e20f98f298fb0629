//! Decodes input from a file, a pipe or standard input to UTF-8: removes a byte-order mark, converts UTF-16 and
//! decompresses gzip.

use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8};
use flate2::read::MultiGzDecoder;
use std::io::{self, BufRead, BufReader, Cursor, ErrorKind, Read};

/// Length of the longest byte-order mark.
pub const MARK_BYTES_MAX: u64 = 3;
/// The first bytes of a file of zstd, whose header has no adjacent zero bytes.
const ZSTD_START: &[u8] = b"\x28\xb5\x2f\xfd";
/// Size of the read buffer.
pub const READ_BYTES: usize = 1 << 20;
/// Maximum size of the text that is decoded from UTF-16 at a time.
const DECODED_BYTES_MAX: usize = 64 << 10;

/// Encoding of an input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TextEncoding {
    /// UTF-8 without a byte-order mark.
    Plain,
    /// The encoding that a byte-order mark names, and the length of the mark in bytes.
    Marked(&'static Encoding, usize),
    /// Compressed with gzip.
    Gzip,
}

impl TextEncoding {
    /// Returns the encoding of a text that starts with `head`.
    pub fn of(head: &[u8]) -> Self {
        match Encoding::for_bom(head) {
            Some((encoding, mark_bytes)) => Self::Marked(encoding, mark_bytes),
            None if head.starts_with(b"\x1f\x8b") => Self::Gzip,
            None => Self::Plain,
        }
    }

    /// Returns whether decoding changes nothing but a byte-order mark.
    pub fn is_utf8(self) -> bool {
        self == Self::Plain || matches!(self, Self::Marked(encoding, _) if encoding == UTF_8)
    }
}

/// Returns whether a line is UTF-16 without a byte-order mark: every second byte is 0, and no other byte is.
pub fn is_unmarked_utf16(line: &[u8]) -> bool {
    let zeros = |from: usize| line.iter().skip(from).step_by(2).all(|byte| *byte == 0);
    let none = |from: usize| line.iter().skip(from).step_by(2).all(|byte| *byte != 0);
    line.len() >= 4 && ((zeros(0) && none(1)) || (zeros(1) && none(0)))
}

/// Returns whether a line starts like an archive or another encoding. Single zero bytes may separate the parts of a key.
pub fn looks_binary(line: &[u8]) -> bool {
    let key = line.split(|byte| *byte == b'\t').next().unwrap_or_default();
    key.starts_with(ZSTD_START) || key.windows(2).any(|pair| pair == [0, 0]) || is_unmarked_utf16(line)
}

/// Decodes `source` to UTF-8. Also returns its encoding. Input in any other encoding is passed on unchanged.
///
/// # Errors
/// I/O errors. Damaged input fails when the returned reader reaches it.
pub fn decoded(source: impl Read + Send + 'static) -> io::Result<(Box<dyn BufRead + Send>, TextEncoding)> {
    let (encoding, text) = without_mark(source)?;
    match encoding {
        TextEncoding::Gzip => Ok((without_mark(MultiGzDecoder::new(text))?.1, encoding)),
        TextEncoding::Plain | TextEncoding::Marked(..) => Ok((text, encoding)),
    }
}

/// Removes a byte-order mark, and converts from the encoding that it names.
fn without_mark(mut source: impl Read + Send + 'static) -> io::Result<(TextEncoding, Box<dyn BufRead + Send>)> {
    let mut head = Vec::new();
    source.by_ref().take(MARK_BYTES_MAX).read_to_end(&mut head)?;
    let encoding = TextEncoding::of(&head);
    let mut source = Cursor::new(head).chain(BufReader::with_capacity(READ_BYTES, source));
    if let TextEncoding::Marked(named, mark_bytes) = encoding {
        source.consume(mark_bytes);
        if named != UTF_8 {
            let decoder = Some(named.new_decoder_without_bom_handling());
            let text = Cursor::new(String::with_capacity(DECODED_BYTES_MAX));
            return Ok((encoding, Box::new(BufReader::new(Utf16 { source, decoder, text }))));
        }
    }
    Ok((encoding, Box::new(source)))
}

/// Reader that decodes UTF-16 to UTF-8, and fails at a damaged character.
struct Utf16<R> {
    source: R,
    /// `None` after the end of `source`.
    decoder: Option<Decoder>,
    text: Cursor<String>,
}

impl<R: BufRead> Read for Utf16<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.text.fill_buf()?.is_empty()
            && let Some(decoder) = &mut self.decoder
        {
            let bytes = self.source.fill_buf()?;
            let is_last = bytes.is_empty();
            self.text.set_position(0);
            self.text.get_mut().clear();
            let (result, read) = decoder.decode_to_string_without_replacement(bytes, self.text.get_mut(), is_last);
            self.source.consume(read);
            self.decoder.take_if(|_| is_last);
            if let DecoderResult::Malformed(..) = result {
                return Err(io::Error::new(ErrorKind::InvalidData, "the UTF-16 text has an incomplete character"));
            }
        }
        self.text.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flate2::Compression;
    use flate2::write::GzEncoder;
    use std::io::Write;

    /// Reader that returns one byte at a time, as a pipe may do.
    struct Slow(Cursor<Vec<u8>>);

    impl Read for Slow {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            let one = buffer.len().min(1);
            self.0.read(&mut buffer[..one])
        }
    }

    fn read(bytes: &[u8]) -> io::Result<String> {
        let mut text = String::new();
        decoded(Slow(Cursor::new(bytes.to_vec())))?.0.read_to_string(&mut text)?;
        Ok(text)
    }

    fn gzip(bytes: &[u8]) -> Vec<u8> {
        let mut packed = GzEncoder::new(Vec::new(), Compression::fast());
        packed.write_all(bytes).unwrap();
        packed.finish().unwrap()
    }

    fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        ["\u{feff}", text].concat().encode_utf16().flat_map(bytes).collect()
    }

    #[test]
    fn marked_encodings_decode_to_same_text() {
        let long = "k\u{e9}y\t\u{1f600} value\r\n".repeat(20_000);
        for text in ["", "k\tv\n", "k\t\u{1f600}", "k\t\u{fffd}", long.as_str()] {
            let marked = [b"\xef\xbb\xbf", text.as_bytes()].concat();
            let forms = [utf16(text, u16::to_le_bytes), utf16(text, u16::to_be_bytes), marked, text.into()];
            for encoding in forms {
                assert_eq!(read(&encoding).unwrap(), text);
                assert_eq!(read(&gzip(&encoding)).unwrap(), text);
            }
            assert_eq!(read(&[gzip(text.as_bytes()), gzip(text.as_bytes())].concat()).unwrap(), text.repeat(2));
        }
    }

    #[test]
    fn damaged_input_is_refused() {
        let cut = gzip(b"k\tvalue\n");
        let wrong: [(&[u8], &str); 4] = [
            (b"\xff\xfek", "incomplete character"),
            (b"\xff\xfek\0\x3d\xd8", "incomplete character"),
            (b"\xff\xfe\x3d\xd8k\0", "incomplete character"),
            (&cut[..cut.len() - 4], ""),
        ];
        for (bytes, expected) in wrong {
            let error = read(bytes).unwrap_err().to_string();
            assert!(error.contains(expected), "{bytes:?}: {error}");
        }
    }

    #[test]
    fn unmarked_utf16_is_detected() {
        assert!(is_unmarked_utf16(b"k\0\t\0v\0") && is_unmarked_utf16(b"\0k\0\t\0v\0"));
        for line in [&b"k\tv"[..], b"", b"k\0", b"\0\0\0\0", b"k\0\t\0\0\0"] {
            assert!(!is_unmarked_utf16(line), "{line:?}");
        }
    }
}
