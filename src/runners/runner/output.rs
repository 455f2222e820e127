//! Collects a runner's output as plain text. Complete lines go to the CI integration to be parsed, and the tail of the
//! output is kept for log messages.

use remuda_daemon::escape;

/// The maximum number of bytes that are buffered for the current line, and for the tail of the output. It leaves room
/// for color codes, which are removed later.
const KEPT_BYTES: usize = 4_096;
/// The number of bytes at the end of a runner's output that a log message quotes.
const QUOTED_BYTES: usize = 600;

/// The most recent output of one runner.
#[derive(Debug, Default)]
pub(super) struct RunnerOutput {
    tail: Vec<u8>,
    unfinished_line: Vec<u8>,
    /// The credential that the runner was started with, which is redacted when its output is logged. Empty if there is
    /// none.
    pub(super) secret: String,
}

impl RunnerOutput {
    /// Appends `data` and returns the lines that it completes, without their color codes.
    pub(super) fn append(&mut self, data: &[u8]) -> Vec<String> {
        self.tail.extend(data);
        self.tail.drain(..self.tail.len().saturating_sub(KEPT_BYTES));
        let mut lines = Vec::new();
        for &byte in data {
            if byte == b'\n' {
                lines.push(strip_colors(&std::mem::take(&mut self.unfinished_line)));
            } else if self.unfinished_line.len() < KEPT_BYTES {
                self.unfinished_line.push(byte);
            }
        }
        lines
    }

    /// Returns the end of the output as a single line that is safe to log.
    pub(super) fn quote(&self) -> String {
        let mut text = strip_colors(&self.tail).split_whitespace().collect::<Vec<_>>().join(" ");
        if !self.secret.is_empty() {
            text = text.replace(&self.secret, "..");
        }
        match &text[text.ceil_char_boundary(text.len().saturating_sub(QUOTED_BYTES))..] {
            "" => "nothing".to_owned(),
            end => escape::line(end).into_owned(),
        }
    }
}

/// Decodes `bytes` and removes terminal escape sequences, and control characters other than whitespace.
fn strip_colors(bytes: &[u8]) -> String {
    anstream::adapter::strip_str(&String::from_utf8_lossy(bytes)).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joins_chunks_into_plain_lines_and_redacts_quotes() {
        let mut output = RunnerOutput { secret: "hunter2".to_owned(), ..RunnerOutput::default() };
        assert!(output.append(b"\x1b[32;1mJob suc").is_empty());
        assert_eq!(output.append(b"ceeded\x1b[0;m\ntoken hunter2\x07\xc2\x9b"), ["Job succeeded"]);
        assert_eq!(output.quote(), r"Job succeeded token ..\u{9b}");
        output.append("é".repeat(KEPT_BYTES).as_bytes());
        assert_eq!(output.quote().len(), QUOTED_BYTES);
    }
}
