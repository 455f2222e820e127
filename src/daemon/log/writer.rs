//! Writes queued log lines, and reports lost lines once writes succeed again.
//!
//! # Invariants
//! * After a partially written line, the next line starts on a new line.

use std::io::{self, Write};

use super::queue::Queue;

/// The largest batch buffer, in bytes, that is kept for reuse. A larger buffer is freed.
const KEPT: usize = 256 << 10;

/// Drains the log queue into an output.
#[derive(Debug)]
pub(super) struct Writer<'q, W> {
    queue: &'q Queue,
    out: W,
    batch: Vec<u8>,
    /// Whether the last line was only partially written and lacks its newline.
    cut: bool,
    /// The number of lost lines that have not been reported in the log yet.
    unreported: u64,
    /// The number of unreported lines covered by a report that is queued but not yet written.
    reporting: u64,
}

impl<'q, W: Write> Writer<'q, W> {
    pub(super) fn new(queue: &'q Queue, out: W) -> Self {
        Self { queue, out, batch: Vec::new(), cut: false, unreported: 0, reporting: 0 }
    }

    /// Waits for a batch of lines and writes it. Calls `report` to log the number of lost lines, if there are any.
    pub(super) fn write(&mut self, report: impl FnOnce(u64)) {
        let taken = self.queue.take(&mut self.batch);
        let (written, done) = self.write_batch();
        let lost = lines(&self.batch[written..]);
        self.unreported += taken.refused + lost;
        let reported = std::mem::take(&mut self.reporting);
        if done {
            self.unreported -= reported;
            if self.unreported > 0 {
                self.reporting = self.unreported;
                Queue::with_room(|| report(self.reporting));
            }
        }
        self.queue.settle(taken, lost);
        if self.batch.capacity() > KEPT {
            self.batch = Vec::new();
        }
    }

    /// Writes the current batch. Returns the number of bytes written and whether that was the whole batch.
    fn write_batch(&mut self) -> (usize, bool) {
        if self.cut && put(&mut self.out, b"\n").is_none() {
            return (0, false);
        }
        self.cut = false;
        let mut written = 0;
        while written < self.batch.len() {
            let Some(more) = put(&mut self.out, &self.batch[written..]) else {
                self.cut = written > 0 && self.batch[written - 1] != b'\n';
                return (written, false);
            };
            written += more;
        }
        (written, true)
    }
}

/// Writes a prefix of `text` and returns its length, or `None` if the write fails.
fn put(out: &mut impl Write, text: &[u8]) -> Option<usize> {
    loop {
        match out.write(text) {
            Ok(0) => return None,
            Ok(written) => return Some(written),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(_) => return None,
        }
    }
}

fn lines(text: &[u8]) -> u64 {
    text.iter().filter(|byte| **byte == b'\n').count() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A fake disk with a limited capacity.
    struct Disk {
        text: Vec<u8>,
        room: usize,
    }

    impl Write for Disk {
        fn write(&mut self, text: &[u8]) -> io::Result<usize> {
            let fits = text.len().min(self.room - self.text.len());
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
    fn lines_that_a_full_disk_refuses_are_counted_and_reported_once_there_is_room() {
        let queue = Queue::new(1000);
        let report = |lost: u64| queue.push(format!("{lost} lost").as_bytes());
        let mut writer = Writer::new(&queue, Disk { text: Vec::new(), room: 6 });
        ["one", "two", "three"].iter().for_each(|line| queue.push(line.as_bytes()));
        writer.write(report);
        assert_eq!((queue.counts().lost, queue.counts().settled), (2, 3), "the second was cut off");
        queue.push(b"four");
        writer.write(report);
        assert_eq!((queue.counts().lost, queue.counts().taken), (3, 4), "no report while nothing gets through");
        writer.out.room = 1000;
        queue.push(b"five");
        writer.write(report);
        writer.write(report);
        assert_eq!(String::from_utf8_lossy(&writer.out.text), "one\ntw\nfive\n3 lost\n");
        assert_eq!(queue.counts().settled, queue.counts().taken, "it is reported once");
    }

    #[test]
    fn that_lines_had_no_room_is_reported_however_full_the_queue_is() {
        let queue = Queue::new(10);
        let mut writer = Writer::new(&queue, Vec::<u8>::new());
        let report = |lost: u64| {
            queue.push(b"others");
            queue.push(format!("{lost} lost").as_bytes());
        };
        ["one", "two", "too long"].iter().for_each(|line| queue.push(line.as_bytes()));
        writer.write(report);
        // Check this first, because the writer would block on an empty queue.
        assert!(queue.counts().taken > queue.counts().settled, "it is not reported");
        writer.write(|_| panic!("nothing more was lost"));
        assert_eq!(String::from_utf8_lossy(&writer.out), "one\ntwo\nothers\n1 lost\n");
    }
}
