//! Writes queued log lines, and reports lost lines once writes succeed again.
//!
//! # Invariants
//! * After a partially written line, the next line starts on a new line.

use std::io::{self, Write};

use super::queue::LogQueue;

/// The largest batch buffer, in bytes, that is kept for reuse. A larger buffer is freed.
const MAX_RETAINED_BUFFER_BYTES: usize = 256 << 10;

/// Drains the log queue into an output.
#[derive(Debug)]
pub(super) struct LogWriter<'q, W> {
    queue: &'q LogQueue,
    out: W,
    batch: Vec<u8>,
    /// Whether the last line was only partially written and lacks its newline.
    has_partial_line: bool,
    /// The number of lost lines that have not been reported in the log yet.
    unreported: u64,
    /// The number of lost lines that are mentioned in a "log lines were lost" warning that is queued but not yet
    /// written.
    reporting: u64,
}

impl<'q, W: Write> LogWriter<'q, W> {
    pub(super) fn new(queue: &'q LogQueue, out: W) -> Self {
        Self { queue, out, batch: Vec::new(), has_partial_line: false, unreported: 0, reporting: 0 }
    }

    /// Waits for a batch of lines and writes it. Calls `report` to log the number of lost lines, if there are any.
    pub(super) fn write(&mut self, report: impl FnOnce(u64)) {
        let taken = self.queue.take_batch(&mut self.batch);
        let (written, done) = self.write_batch();
        let lost = count_lines(&self.batch[written..]);
        self.unreported += taken.dropped + lost;
        let reported = std::mem::take(&mut self.reporting);
        if done {
            self.unreported -= reported;
            if self.unreported > 0 {
                self.reporting = self.unreported;
                LogQueue::ignoring_capacity(|| report(self.reporting));
            }
        }
        self.queue.record_written(taken, lost);
        if self.batch.capacity() > MAX_RETAINED_BUFFER_BYTES {
            self.batch = Vec::new();
        }
    }

    /// Writes the current batch. Returns the number of bytes written and whether that was the whole batch.
    fn write_batch(&mut self) -> (usize, bool) {
        if self.has_partial_line && write_some(&mut self.out, b"\n").is_none() {
            return (0, false);
        }
        self.has_partial_line = false;
        let mut written = 0;
        while written < self.batch.len() {
            let Some(more) = write_some(&mut self.out, &self.batch[written..]) else {
                self.has_partial_line = written > 0 && self.batch[written - 1] != b'\n';
                return (written, false);
            };
            written += more;
        }
        (written, true)
    }
}

/// Writes a prefix of `text` and returns its length, or `None` if the write fails.
fn write_some(out: &mut impl Write, text: &[u8]) -> Option<usize> {
    loop {
        match out.write(text) {
            Ok(0) => return None,
            Ok(written) => return Some(written),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(_) => return None,
        }
    }
}

fn count_lines(text: &[u8]) -> u64 {
    text.iter().filter(|byte| **byte == b'\n').count() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A fake disk with a limited capacity.
    struct Disk {
        text: Vec<u8>,
        capacity: usize,
    }

    impl Write for Disk {
        fn write(&mut self, text: &[u8]) -> io::Result<usize> {
            let fits = text.len().min(self.capacity - self.text.len());
            if fits == 0 {
                return Err(io::ErrorKind::StorageFull.into());
            }
            self.text.extend_from_slice(&text[..fits]);
            Ok(fits)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn reports_lines_lost_to_a_full_disk_after_recovery() {
        let queue = LogQueue::new(1000);
        let report = |lost: u64| queue.push(format!("{lost} lost").as_bytes());
        let mut writer = LogWriter::new(&queue, Disk { text: Vec::new(), capacity: 6 });

        ["one", "two", "three"].iter().for_each(|line| queue.push(line.as_bytes()));
        writer.write(report);
        assert_eq!(
            (queue.counts().lost, queue.counts().settled),
            (2, 3),
            "the truncated second line must count as lost"
        );

        queue.push(b"four");
        writer.write(report);
        assert_eq!(
            (queue.counts().lost, queue.counts().taken),
            (3, 4),
            "losses must not be reported while writes fail"
        );

        writer.out.capacity = 1000;
        queue.push(b"five");
        writer.write(report);
        writer.write(report);
        assert_eq!(String::from_utf8_lossy(&writer.out.text), "one\ntw\nfive\n3 lost\n");
        assert_eq!(queue.counts().settled, queue.counts().taken, "the loss must be reported only once");
    }

    #[test]
    fn reports_dropped_lines_even_if_the_queue_is_full() {
        let queue = LogQueue::new(10);
        let mut writer = LogWriter::new(&queue, Vec::<u8>::new());
        let report = |lost: u64| {
            queue.push(b"others");
            queue.push(format!("{lost} lost").as_bytes());
        };
        ["one", "two", "too long"].iter().for_each(|line| queue.push(line.as_bytes()));
        writer.write(report);
        // Check this first, because the writer would block on an empty queue.
        assert!(queue.counts().taken > queue.counts().settled, "the loss was not reported");
        writer.write(|_| panic!("unexpected second report of lost lines"));
        assert_eq!(String::from_utf8_lossy(&writer.out), "one\ntwo\nothers\n1 lost\n");
    }
}
