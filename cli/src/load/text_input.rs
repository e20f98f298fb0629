//! Decodes input from a file, a pipe or standard input to UTF-8: removes a byte-order mark, converts UTF-16 and decompresses gzip.
//! All detection of encodings is in this file.

use flate2::read::MultiGzDecoder;
use std::io::{self, BufRead, BufReader, Cursor, ErrorKind, Read};

/// Number of bytes at the start that identify the encoding.
const MARK_BYTES_MAX: usize = 10;
/// Size of the read buffer.
const READ_BYTES: usize = 1 << 20;
/// Number of bytes of UTF-16 that are decoded at a time.
const UTF16_BYTES: u64 = 64 << 10;

/// Encoding of an input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TextEncoding {
    /// UTF-8 without a byte-order mark.
    Plain,
    /// UTF-8 after a byte-order mark.
    Marked,
    /// UTF-16, little-endian, after a byte-order mark.
    Utf16Le,
    /// UTF-16, big-endian, after a byte-order mark.
    Utf16Be,
    /// Compressed with gzip.
    Gzip,
}

/// Unsupported formats: their first bytes, their name, and a command that converts them.
const UNSUPPORTED_FORMATS: [(&[u8], &str, &str); 7] = [
    (b"\xff\xfe\0\0", "UTF-32", "iconv -f UTF-32 -t UTF-8 FILE"),
    (b"\0\0\xfe\xff", "UTF-32", "iconv -f UTF-32 -t UTF-8 FILE"),
    (b"\x28\xb5\x2f\xfd", "compressed with zstd", "zstd -dc FILE"),
    (b"\xfd7zXZ\0", "compressed with xz", "xz -dc FILE"),
    (b"BZh91AY&SY", "compressed with bzip2", "bzip2 -dc FILE"),
    (b"\x04\x22\x4d\x18", "compressed with lz4", "lz4 -dc FILE"),
    (b"PK\x03\x04", "a zip archive, or a spreadsheet that was not saved as text", "unzip -p FILE"),
];

impl TextEncoding {
    /// Detects the encoding of a text that starts with `head`.
    ///
    /// # Errors
    /// The format is not supported. The message says how to convert it.
    pub fn of(head: &[u8]) -> Result<Self, String> {
        if let Some((_, kind, command)) = UNSUPPORTED_FORMATS.iter().find(|(mark, ..)| head.starts_with(mark)) {
            return Err(format!("the input is {kind}; convert it to text: `{command} | shkv …`"));
        }
        Ok(match head {
            [0xef, 0xbb, 0xbf, ..] => Self::Marked,
            [0xff, 0xfe, ..] => Self::Utf16Le,
            [0xfe, 0xff, ..] => Self::Utf16Be,
            [0x1f, 0x8b, ..] => Self::Gzip,
            _ => Self::Plain,
        })
    }

    /// Returns the length of the byte-order mark in bytes.
    pub fn mark_bytes(self) -> usize {
        match self {
            Self::Plain | Self::Gzip => 0,
            Self::Marked => 3,
            Self::Utf16Le | Self::Utf16Be => 2,
        }
    }
}

/// Returns whether a line is UTF-16 without a byte-order mark: every second byte is 0, and no other byte is.
pub fn is_unmarked_utf16(line: &[u8]) -> bool {
    let zeros = |from: usize| line.iter().skip(from).step_by(2).all(|byte| *byte == 0);
    let none = |from: usize| line.iter().skip(from).step_by(2).all(|byte| *byte != 0);
    line.len() >= 4 && ((zeros(0) && none(1)) || (zeros(1) && none(0)))
}

/// Decodes `source` to UTF-8. Also returns its encoding.
///
/// # Errors
/// I/O errors, and [`ErrorKind::InvalidData`] for an unsupported format. Damaged input fails when the returned reader reaches it.
pub fn decoded(source: impl Read + Send + 'static) -> io::Result<(Box<dyn BufRead + Send>, TextEncoding)> {
    let (encoding, source) = skip_mark(source)?;
    if encoding != TextEncoding::Gzip {
        return Ok((decoder(encoding, source), encoding));
    }
    match skip_mark(MultiGzDecoder::new(BufReader::with_capacity(READ_BYTES, source)))? {
        (TextEncoding::Gzip, _) => {
            Err(io::Error::new(ErrorKind::InvalidData, "the input is compressed twice; decompress it first"))
        }
        (inner, source) => Ok((decoder(inner, source), encoding)),
    }
}

fn skip_mark<R: Read>(mut source: R) -> io::Result<(TextEncoding, impl Read + use<R>)> {
    let mut head = Vec::with_capacity(MARK_BYTES_MAX);
    source.by_ref().take(MARK_BYTES_MAX as u64).read_to_end(&mut head)?;
    let encoding = TextEncoding::of(&head).map_err(|error| io::Error::new(ErrorKind::InvalidData, error))?;
    head.drain(..encoding.mark_bytes());
    Ok((encoding, Cursor::new(head).chain(source)))
}

fn decoder(encoding: TextEncoding, source: impl Read + Send + 'static) -> Box<dyn BufRead + Send> {
    match encoding {
        TextEncoding::Plain | TextEncoding::Marked | TextEncoding::Gzip => {
            Box::new(BufReader::with_capacity(READ_BYTES, source))
        }
        TextEncoding::Utf16Le => Box::new(BufReader::with_capacity(READ_BYTES, Utf16::new(source, u16::from_le_bytes))),
        TextEncoding::Utf16Be => Box::new(BufReader::with_capacity(READ_BYTES, Utf16::new(source, u16::from_be_bytes))),
    }
}

/// Decodes UTF-16 to UTF-8.
struct Utf16<R> {
    source: R,
    unit: fn([u8; 2]) -> u16,
    /// Bytes of an incomplete character: fewer than 4.
    incomplete: Vec<u8>,
    text: Cursor<Vec<u8>>,
}

impl<R: Read> Utf16<R> {
    fn new(source: R, unit: fn([u8; 2]) -> u16) -> Self {
        Self { source, unit, incomplete: Vec::new(), text: Cursor::default() }
    }

    /// Reads and decodes the next block. `text` is empty only at the end.
    fn fill(&mut self) -> io::Result<()> {
        let text = self.text.get_mut();
        text.clear();
        while text.is_empty() {
            let read = self.source.by_ref().take(UTF16_BYTES).read_to_end(&mut self.incomplete)?;
            let units: Vec<u16> = self.incomplete.chunks_exact(2).map(|pair| (self.unit)([pair[0], pair[1]])).collect();
            // The second half of a surrogate pair may not have been read yet.
            let is_split = read > 0 && units.last().is_some_and(|last| (0xd800..0xdc00).contains(last));
            let whole = units.len() - usize::from(is_split);
            for char in char::decode_utf16(units[..whole].iter().copied()) {
                let char = char.map_err(|error| io::Error::new(ErrorKind::InvalidData, format!("UTF-16: {error}")))?;
                text.extend_from_slice(char.encode_utf8(&mut [0; 4]).as_bytes());
            }
            self.incomplete.drain(..whole * 2);
            if read == 0 {
                if !self.incomplete.is_empty() {
                    return Err(io::Error::new(ErrorKind::UnexpectedEof, "the UTF-16 text ends within a character"));
                }
                break;
            }
        }
        self.text.set_position(0);
        Ok(())
    }
}

impl<R: Read> Read for Utf16<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.text.position() == self.text.get_ref().len() as u64 {
            self.fill()?;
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
        for text in ["", "k\tv\n", "k\t\u{1f600}", long.as_str()] {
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
    fn unsupported_input_format_is_named() {
        let cut = gzip(b"k\tvalue\n");
        let wrong: [(&[u8], &str); 7] = [
            (b"\x28\xb5\x2f\xfd\x04", "zstd"),
            (b"PK\x03\x04\x14", "zip"),
            (b"\xff\xfe\0\0k\0\0\0", "UTF-32"),
            (b"\xff\xfek", "within a character"),
            (b"\xff\xfe\x3d\xd8k\0", "UTF-16"),
            (&cut[..cut.len() - 4], ""),
            (&gzip(&cut), "twice"),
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
