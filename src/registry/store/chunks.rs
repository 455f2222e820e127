//! An append-only vector that grows without moving its items.
//!
//! A full `Vec` copies itself into a larger allocation. With a million workers that is hundreds of megabytes, and since
//! all replicas would copy at the same log entry, the whole cluster would stall.

use std::ops::{Index, IndexMut};

/// The number of items in a chunk. A chunk of the largest rows takes a few megabytes, which bounds the copying while
/// the first chunk grows.
const CHUNK_LEN: usize = 4_096;

/// An append-only vector that stores its items in fixed-size chunks.
#[derive(Debug, Clone)]
pub(crate) struct ChunkedVec<T> {
    /// The chunks, of which all but the last are full.
    chunks: Vec<Vec<T>>,
}

impl<T> ChunkedVec<T> {
    pub(crate) const fn new() -> Self {
        Self { chunks: Vec::new() }
    }

    pub(crate) fn len(&self) -> usize {
        let full = self.chunks.len().saturating_sub(1) * CHUNK_LEN;
        full + self.chunks.last().map_or(0, Vec::len)
    }

    #[inline]
    pub(crate) fn get(&self, at: usize) -> Option<&T> {
        self.chunks.get(at / CHUNK_LEN)?.get(at % CHUNK_LEN)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.chunks.iter().flatten()
    }

    pub(crate) fn push(&mut self, item: T) {
        match self.chunks.last_mut() {
            Some(last) if last.len() < CHUNK_LEN => last.push(item),
            Some(_) => {
                let mut next = Vec::with_capacity(CHUNK_LEN);
                next.push(item);
                self.chunks.push(next);
            }
            None => self.chunks.push(vec![item]),
        }
    }
}

impl<T> Index<usize> for ChunkedVec<T> {
    type Output = T;

    fn index(&self, at: usize) -> &T {
        &self.chunks[at / CHUNK_LEN][at % CHUNK_LEN]
    }
}

impl<T> IndexMut<usize> for ChunkedVec<T> {
    fn index_mut(&mut self, at: usize) -> &mut T {
        &mut self.chunks[at / CHUNK_LEN][at % CHUNK_LEN]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growing_does_not_move_items() {
        let mut chunks = ChunkedVec::new();
        let count = 3 * CHUNK_LEN + 1;
        let mut places = Vec::new();
        for item in 0..count {
            assert_eq!(chunks.len(), item);
            chunks.push(item);
            if item >= CHUNK_LEN {
                places.push((item, &raw const chunks[item]));
            }
        }
        assert!(places.into_iter().all(|(item, place)| place == &raw const chunks[item]));
        chunks[CHUNK_LEN] += count;
        let expected = |item| if item == CHUNK_LEN { item + count } else { item };
        assert!((0..count).all(|item| chunks[item] == expected(item)));
    }
}
