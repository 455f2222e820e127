//! Sanitizes a job's output for display on a terminal.
//!
//! Text and colors are kept. Escape sequences that move the cursor, set the title or clipboard, or make the terminal
//! send input are removed. Output that goes to a file or a pipe is not filtered.

use std::io::Write as _;

use anstyle_parse::{Params, Parser, Perform};

/// The escape sequence that restores a terminal's default colors and text attributes.
pub(super) const RESET_STYLE: &[u8] = b"\x1b[0m";

/// A filter that removes unsafe escape sequences from one output stream. A sequence may be split across chunks.
#[derive(Default)]
pub(super) struct EscapeFilter {
    parser: Parser,
    /// Whether the output so far may have left the terminal with other than its default colors and text attributes.
    pub(super) is_styled: bool,
}

impl EscapeFilter {
    pub(super) fn sanitize(&mut self, bytes: &[u8]) -> Vec<u8> {
        let mut kept = FilteredOutput { bytes: Vec::with_capacity(bytes.len()), is_styled: self.is_styled };
        for byte in bytes {
            if *byte == b'\n' {
                // Reset the parser at each newline, so that an unterminated sequence hides at most the rest of its
                // line.
                self.parser = Parser::default();
            }

            let start = kept.bytes.len();
            self.parser.advance(&mut kept, *byte);
            if byte.is_ascii() && !kept.bytes[start..].is_ascii() {
                // The parser has replaced an incomplete character, and has consumed this byte with it.
                self.parser.advance(&mut kept, *byte);
            }
        }
        self.is_styled = kept.is_styled;
        kept.bytes
    }
}

struct FilteredOutput {
    bytes: Vec<u8>,
    is_styled: bool,
}

impl Perform for FilteredOutput {
    fn print(&mut self, character: char) {
        if !character.is_control() {
            self.bytes.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
        }
    }

    fn execute(&mut self, byte: u8) {
        if matches!(byte, b'\n' | b'\r' | b'\t') {
            self.bytes.push(byte);
        }
    }

    fn csi_dispatch(&mut self, params: &Params, intermediates: &[u8], ignore: bool, action: u8) {
        // Keep colors, and the erase-line sequence that progress bars use.
        if matches!(action, b'm' | b'K') && intermediates.is_empty() && !ignore {
            if action == b'm' {
                self.is_styled = params.iter().flatten().any(|number| *number != 0);
            }
            let joined = |numbers: &[u16]| numbers.iter().map(u16::to_string).collect::<Vec<_>>().join(":");
            let params = params.iter().map(joined).collect::<Vec<_>>().join(";");
            let _ = write!(self.bytes, "\x1b[{params}{}", char::from(action));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_only_colors_wherever_the_input_is_split() {
        let job = "\x1b[1;31mrö\tt\x1b[0m\x1b]0;title\x07\x1b]52;c;eA==\x1b\\\x1b[6n\x1b[2J\x1bc\u{9b}\x07\r\n\
                   \x1b]8;open\nnext";
        for cut in 0..job.len() {
            let mut filter = EscapeFilter::default();
            let (first, second) = job.as_bytes().split_at(cut);
            let shown = String::from_utf8([filter.sanitize(first), filter.sanitize(second)].concat()).unwrap();
            assert_eq!(shown, "\x1b[1;31mrö\tt\x1b[0m\r\n\nnext", "{cut}");
        }
    }
}
