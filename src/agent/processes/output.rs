//! Keeps a bounded excerpt of the output of a hook or probe, and selects the lines to show in a receipt.

use tokio::io::{AsyncRead, AsyncReadExt as _};

/// The number of bytes kept from each end of a stream. It bounds what a failed command adds to the agent's log.
const EXCERPT_BYTES: usize = 2048;

/// The first and last bytes of an output stream.
#[derive(Debug, Default)]
pub(super) struct OutputExcerpt {
    head: Vec<u8>,
    /// The last bytes after `head`.
    tail: Vec<u8>,
    /// The number of bytes that were dropped between `head` and `tail`.
    omitted: usize,
}

impl OutputExcerpt {
    /// Reads a pipe to the end.
    pub(super) async fn read(pipe: Option<impl AsyncRead + Unpin>) -> Self {
        let mut excerpt = Self::default();
        let Some(mut pipe) = pipe else { return excerpt };

        let mut chunk = [0; 4096];
        while let Ok(count @ 1..) = pipe.read(&mut chunk).await {
            let (head, tail) = chunk[..count].split_at(count.min(EXCERPT_BYTES - excerpt.head.len()));
            excerpt.head.extend_from_slice(head);
            excerpt.tail.extend_from_slice(tail);

            let surplus = excerpt.tail.len().saturating_sub(EXCERPT_BYTES);
            excerpt.tail.drain(..surplus);
            excerpt.omitted += surplus;
        }
        excerpt
    }

    /// Returns the excerpt as text, with a line that marks any omission.
    pub(super) fn text(&self) -> String {
        let gap = if self.omitted == 0 { String::new() } else { format!("\n[{} bytes omitted]\n", self.omitted) };
        String::from_utf8_lossy(&[&self.head, gap.as_bytes(), &self.tail].concat()).into_owned()
    }
}

/// Returns the last lines of standard output followed by those of standard error, in at most `max_bytes` bytes. Each
/// stream can use at least half of the space, so that progress messages on one do not displace an error on the other.
pub(super) fn last_lines_of_both(stdout: &str, stderr: &str, max_bytes: usize) -> String {
    let reserved = last_lines(stdout, max_bytes / 2).len();
    let stderr = last_lines(stderr, max_bytes - reserved - 1);
    let stdout = last_lines(stdout, max_bytes - stderr.len() - 1);
    format!("{stdout}\n{stderr}").trim_matches('\n').to_owned()
}

/// Returns as many whole lines from the end of `text` as fit into `max_bytes`, or the end of a longer last line.
fn last_lines(text: &str, max_bytes: usize) -> String {
    /// The maximum number of output lines to keep. More would push the rest of a cleaning receipt off the screen.
    const MAX_LINES: usize = 10;

    // A progress bar redraws its line after a carriage return, and only its last state matters.
    let lines = text.lines().rev().filter_map(|line| line.trim_end().rsplit('\r').next());
    let mut lines = lines.filter(|line| !line.is_empty()).take(MAX_LINES);

    let mut kept = lines.next().unwrap_or_default().to_owned();
    if kept.len() > max_bytes {
        let start = kept.ceil_char_boundary(kept.len() - max_bytes + "...".len());
        return format!("...{}", &kept[start..]);
    }
    for line in lines {
        if line.len() + 1 + kept.len() > max_bytes {
            break;
        }
        kept = format!("{line}\n{kept}");
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_whole_lines_from_the_end_of_both_streams() {
        let progress = (1..=60).map(|number| format!("progress {number}")).collect::<Vec<_>>().join("\n");
        assert_eq!(last_lines_of_both(&progress, "no disk\n", 40), "progress 59\nprogress 60\nno disk");
        assert_eq!(last_lines_of_both("no disk", &progress, 40), "no disk\nprogress 59\nprogress 60");
        assert_eq!(last_lines_of_both("1%\r50%\r100%\r\n\n", "", 40), "100%");
    }

    #[test]
    fn keeps_the_end_of_a_long_line() {
        let long = "\u{e4}".repeat(100) + "end";
        for max_bytes in 20..40 {
            let kept = last_lines_of_both(&long, &long, max_bytes);
            assert!(kept.len() <= max_bytes, "{kept}");
            assert_eq!(kept.lines().filter(|line| line.starts_with("...") && line.ends_with("end")).count(), 2);
        }
    }

    #[tokio::test]
    async fn excerpt_has_both_ends_of_a_long_stream() {
        let stream = format!("first{}last", "x".repeat(10_000));
        let text = OutputExcerpt::read(Some(stream.as_bytes())).await.text();
        assert!(text.starts_with("first") && text.contains("[5913 bytes omitted]") && text.ends_with("last"));
    }
}
