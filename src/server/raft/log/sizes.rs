//! Tracks approximately how many bytes each part of the Raft log takes. To save memory, sizes are stored for ranges of
//! entries instead of for each entry.

use std::collections::VecDeque;

/// The maximum number of bytes of consecutive log entries whose sizes are tracked as one range. Reported sizes are
/// accurate to about this many bytes.
const SPAN_BYTES: u64 = 64 << 10;

/// A range of consecutive log entries, with its start and end as byte offsets into everything that has been appended.
#[derive(Debug, Clone, Copy)]
struct Span {
    last_index: u64,
    start: u64,
    end: u64,
}

/// The sizes of the entries that the log holds.
#[derive(Debug, Default)]
pub(in crate::raft) struct LogSizes {
    spans: VecDeque<Span>,
}

impl LogSizes {
    pub(super) fn push(&mut self, index: u64, bytes: u64) {
        match self.spans.back_mut() {
            Some(span) if span.end - span.start + bytes <= SPAN_BYTES => {
                span.last_index = index;
                span.end += bytes;
            }
            last => {
                let start = last.map_or(0, |span| span.end);
                self.spans.push_back(Span { last_index: index, start, end: start + bytes });
            }
        }
    }

    /// Forgets the entries from `index` on.
    pub(super) fn truncate(&mut self, index: u64) {
        self.spans.truncate(self.spans.partition_point(|span| span.last_index < index));
    }

    /// Forgets the entries up to and including `index`.
    pub(super) fn purge(&mut self, index: u64) {
        self.spans.drain(..self.spans.partition_point(|span| span.last_index <= index));
    }

    /// Returns the size of the entries after `index`.
    pub(in crate::raft) fn bytes_after(&self, index: u64) -> u64 {
        self.offset_after(u64::MAX) - self.offset_after(index)
    }

    /// Returns the index up to which the log must be purged so that the remaining entries take at most `bytes`. Entries
    /// after `index` do not count toward that size.
    pub(in crate::raft) fn purge_index_to_keep(&self, bytes: u64, index: u64) -> u64 {
        let first_kept = self.offset_after(index).saturating_sub(bytes);
        let purged_spans = self.spans.partition_point(|span| span.start < first_kept);
        purged_spans.checked_sub(1).map_or(0, |last| self.spans[last].last_index)
    }

    fn offset_after(&self, index: u64) -> u64 {
        let next = self.spans.get(self.spans.partition_point(|span| span.last_index <= index));
        next.map_or_else(|| self.spans.back().map_or(0, |span| span.end), |span| span.start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn sizes_follow_appends_truncations_and_purges() {
        let mut sizes = LogSizes::default();
        (1..=1_024).for_each(|index| sizes.push(index, 1_024));
        (1_025..=1_028).for_each(|index| sizes.push(index, MIB));
        assert_eq!([0, 512, 1_026, 1_028].map(|index| sizes.bytes_after(index)), [5 * MIB, 9 * MIB / 2, 2 * MIB, 0]);

        let limits = [0, MIB - 1, MIB, 5 * MIB / 2, 3 * MIB];
        assert_eq!(limits.map(|bytes| sizes.purge_index_to_keep(bytes, 1_026)), [1_026, 1_026, 1_025, 512, 0]);

        sizes.truncate(1_027);
        sizes.purge(1_024);
        sizes.push(1_027, 7);
        assert_eq!(sizes.bytes_after(0), 2 * MIB + 7);

        sizes.purge(2_000);
        assert_eq!((sizes.bytes_after(0), sizes.purge_index_to_keep(0, 2_000)), (0, 0));
    }
}
