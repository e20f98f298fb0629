//! Keeps the contents of rows from controlling a terminal.

use std::io::{self, Write};

/// A writer that, for a terminal, shows control characters and bytes that are not UTF-8 as escapes. Line feeds and tabs pass. Each write
/// must consist of whole characters.
pub struct Escaping<W> {
    pub inner: W,
    pub is_terminal: bool,
}

impl<W: Write> Write for Escaping<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if !self.is_terminal {
            return self.inner.write(bytes);
        }
        self.inner.write_all(printable(bytes).as_bytes()).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

/// Returns bytes as text that a terminal only displays.
pub fn printable(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for letter in chunk.valid().chars() {
            match letter {
                '\n' | '\t' => text.push(letter),
                '\0'..='\x1f' => text.extend((letter as u8).escape_ascii().map(char::from)),
                // JSON contains these unescaped, and stays valid with this form.
                '\x7f'..='\u{9f}' => text += &format!("\\u{:04x}", u32::from(letter)),
                _ => text.push(letter),
            }
        }
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_shown_as_text() {
        assert_eq!(printable(b"a\x1b[2K\x07\x08\r\x9b\xc2\x9b"), r"a\x1b[2K\x07\x08\r\x9b\u009b");
        assert_eq!(printable("č\t\"x\"\n".as_bytes()), "č\t\"x\"\n");
    }
}
