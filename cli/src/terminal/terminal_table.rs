//! Formats tables and lines for a terminal. Pure.

use unicode_width::UnicodeWidthStr;

/// Default width of a terminal.
pub const COLUMNS: usize = 80;

/// Appends the rows of a table. Columns are as wide as their longest cell, and columns from index `numbers` on are right-aligned.
pub fn table<const N: usize>(lines: &mut Vec<String>, rows: &[[String; N]], numbers: usize) {
    let width = |column: usize| rows.iter().map(|row| row[column].width()).max().unwrap_or(0);
    let widths: Vec<usize> = (0..N).map(width).collect();
    let gap = if widths.iter().sum::<usize>() + 2 * (N - 1) <= COLUMNS { "  " } else { " " };
    lines.extend(rows.iter().map(|row| {
        let cells = row.iter().zip(&widths).enumerate().map(|(column, (cell, width))| {
            let padding = " ".repeat(width - cell.width());
            if column < numbers { format!("{cell}{padding}") } else { format!("{padding}{cell}") }
        });
        cells.collect::<Vec<_>>().join(gap)
    }));
}

/// Returns a text with spaces after it, up to a width.
pub fn padded(text: &str, width: usize) -> String {
    format!("{text}{}", " ".repeat(width.saturating_sub(text.width())))
}

/// Appends a line, which is wrapped after `separator` where it would exceed [`COLUMNS`]. Continuation lines are indented.
pub fn wrap(lines: &mut Vec<String>, text: &str, separator: &str, indent: usize) {
    let mut line = String::new();
    let mut begins = true;
    for piece in text.split_inclusive(separator) {
        if !begins && line.width() + piece.trim_end().width() > COLUMNS {
            lines.push(std::mem::replace(&mut line, " ".repeat(indent)).trim_end().to_owned());
        }
        line.push_str(piece);
        begins = line.trim().is_empty();
    }
    lines.push(line.trim_end().to_owned());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wide_and_combining_characters_are_aligned() {
        let rows = [["NAME", "ROWS"], ["東京都", "1"], ["e\u{301}", "二"]].map(|row| row.map(String::from));
        let mut lines = Vec::new();
        table(&mut lines, &rows, 1);
        assert_eq!(lines, ["NAME    ROWS", "東京都     1", "e\u{301}         二"]);
    }

    #[test]
    fn wide_characters_count_twice_in_a_wrapped_line() {
        let word = "東".repeat(COLUMNS / 4);
        let mut lines = Vec::new();
        wrap(&mut lines, &format!("{word} {word}"), " ", 0);
        assert_eq!(lines, [word.clone(), word]);
    }
}
