//! Sets of label classes (groups of workers with identical labels), as sparse bitmaps.
//!
//! Every host has its own class, so a selector can match 20,000 of them. These sets handle 64 classes per step. They
//! are sparse because a pool never reuses the number of a class.

use std::collections::BTreeMap;
use std::iter;

/// A set of class numbers.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClassSet {
    len: usize,
    /// The words of the bitmap that are not zero, each after its position, in ascending order.
    words: Vec<(u32, u64)>,
}

/// Returns the position of the word that holds `class`, and the mask of its bit.
const fn locate(class: u32) -> (u32, u64) {
    (class / u64::BITS, 1 << (class % u64::BITS))
}

impl ClassSet {
    fn from_words(words: Vec<(u32, u64)>) -> Self {
        Self { len: words.iter().map(|(_, bits)| bits.count_ones() as usize).sum(), words }
    }

    /// Returns the classes that are in any of `sets`.
    pub(crate) fn union<'a>(sets: impl Iterator<Item = &'a Self>) -> Self {
        let mut words: Vec<_> = sets.flat_map(|set| &set.words).copied().collect();
        words.sort_by_key(|(position, _)| *position);
        let merge = |same: &[(u32, u64)]| (same[0].0, same.iter().fold(0, |all, (_, bits)| all | bits));
        Self::from_words(words.chunk_by(|one, next| one.0 == next.0).map(merge).collect())
    }

    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.len == 0
    }

    fn find(&self, position: u32) -> Result<usize, usize> {
        self.words.binary_search_by_key(&position, |(position, _)| *position)
    }

    pub(crate) fn contains(&self, class: u32) -> bool {
        let (position, bit) = locate(class);
        self.find(position).is_ok_and(|at| self.words[at].1 & bit != 0)
    }

    /// Adds `class` if it is absent, and removes it otherwise.
    fn toggle(&mut self, class: u32) {
        let (position, bit) = locate(class);
        let at = self.find(position).unwrap_or_else(|at| {
            self.words.insert(at, (position, 0));
            at
        });

        let bits = &mut self.words[at].1;
        *bits ^= bit;
        self.len = if *bits & bit == 0 { self.len - 1 } else { self.len + 1 };
        if *bits == 0 {
            self.words.remove(at);
        }
    }

    pub(crate) fn insert(&mut self, class: u32) {
        if !self.contains(class) {
            self.toggle(class);
        }
    }

    pub(crate) fn remove(&mut self, class: u32) {
        if self.contains(class) {
            self.toggle(class);
        }
    }

    /// Returns the classes in ascending order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = u32> {
        self.words.iter().flat_map(|&(position, bits)| {
            let without_lowest = |bits: &u64| Some(bits & (bits - 1)).filter(|rest| *rest != 0);
            iter::successors(Some(bits), without_lowest).map(move |bits| position * u64::BITS + bits.trailing_zeros())
        })
    }

    /// Returns a function that looks up words by their positions, which must ascend from call to call.
    fn word_reader(&self) -> impl FnMut(u32) -> u64 {
        let mut rest = self.words.as_slice();
        move |wanted| {
            if rest.first().is_some_and(|(position, _)| *position < wanted) {
                rest = &rest[rest.partition_point(|(position, _)| *position < wanted)..];
            }
            match rest {
                [(position, bits), later @ ..] if *position == wanted => {
                    rest = later;
                    *bits
                }
                _ => 0,
            }
        }
    }

    /// Returns the words of the intersection. The cost follows the smaller set.
    fn common_words<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = (u32, u64)> {
        let (small, large) = if self.words.len() <= other.words.len() { (self, other) } else { (other, self) };
        let mut read = large.word_reader();
        small.words.iter().map(move |&(position, bits)| (position, bits & read(position))).filter(|word| word.1 != 0)
    }

    pub(crate) fn intersection(&self, other: &Self) -> Self {
        Self::from_words(self.common_words(other).collect())
    }

    pub(crate) fn difference(&self, other: &Self) -> Self {
        let mut read = other.word_reader();
        let words = self.words.iter().map(|&(position, bits)| (position, bits & !read(position)));
        Self::from_words(words.filter(|word| word.1 != 0).collect())
    }

    pub(crate) fn is_disjoint(&self, other: &Self) -> bool {
        self.common_words(other).next().is_none()
    }

    pub(crate) fn is_subset(&self, other: &Self) -> bool {
        let mut read = other.word_reader();
        self.words.iter().all(|&(position, bits)| bits & !read(position) == 0)
    }

    /// Adds up the entries of `counts` for the classes in this set. The cost follows the smaller of the two.
    pub(crate) fn sum_of(&self, counts: &BTreeMap<u32, u64>) -> u64 {
        if self.len < counts.len() {
            self.iter().filter_map(|class| counts.get(&class)).sum()
        } else {
            counts.iter().filter(|(class, _)| self.contains(**class)).map(|(_, count)| count).sum()
        }
    }
}

impl FromIterator<u32> for ClassSet {
    fn from_iter<I: IntoIterator<Item = u32>>(classes: I) -> Self {
        let mut set = Self::default();
        classes.into_iter().for_each(|class| set.insert(class));
        set
    }
}

/// A number for each class, which can be added up over a [`ClassSet`] without visiting its classes.
///
/// The set at index `n` holds the classes in whose number bit `n` is set. The last set is never empty.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct CountsByClass(Vec<ClassSet>);

impl CountsByClass {
    /// Changes the number of `class`, which must be `before`, to `after`.
    pub(crate) fn change(&mut self, class: u32, before: u64, after: u64) {
        let mut changed = before ^ after;
        while changed != 0 {
            let bit = changed.trailing_zeros() as usize;
            self.0.resize_with(self.0.len().max(bit + 1), ClassSet::default);
            self.0[bit].toggle(class);
            changed &= changed - 1;
        }
        while self.0.pop_if(|set| set.is_empty()).is_some() {}
    }

    /// Adds up the numbers of `classes`.
    pub(crate) fn sum(&self, classes: &ClassSet) -> u64 {
        let common = |set: &ClassSet| set.common_words(classes).map(|word| u64::from(word.1.count_ones())).sum::<u64>();
        self.0.iter().enumerate().map(|(bit, set)| common(set) << bit).sum()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn samples() -> Vec<BTreeSet<u32>> {
        let ranges =
            [(0..0, 1), (63..65, 1), (0..300, 1), (0..300, 3), (128..9_000, 128), (u32::MAX - 70..u32::MAX, 1)];
        ranges.into_iter().map(|(range, step)| range.step_by(step).collect()).collect()
    }

    fn set<'a>(classes: impl IntoIterator<Item = &'a u32>) -> ClassSet {
        classes.into_iter().copied().collect()
    }

    #[test]
    fn operations_agree_with_ordered_sets() {
        for (one, other) in samples().iter().flat_map(|one| samples().into_iter().map(move |other| (one, other))) {
            let (left, right) = (set(one), set(other.iter().rev()));
            assert!(left.iter().eq(one.iter().copied()) && left.len() == one.len());
            assert_eq!(left.intersection(&right), set(one.intersection(&other)));
            assert_eq!(left.difference(&right), set(one.difference(&other)));
            assert_eq!(ClassSet::union([&left, &right].into_iter()), set(one.union(&other)));
            assert_eq!(left.is_disjoint(&right), one.is_disjoint(&other));
            assert_eq!(left.is_subset(&right), one.is_subset(&other));

            let mut rest = left.clone();
            other.iter().for_each(|class| rest.remove(*class));
            assert_eq!(rest, left.difference(&right));
        }
    }

    #[test]
    fn counts_add_up_and_leave_nothing_behind() {
        let count = |class: u32| u64::from(class * class % 1_000);
        let mut counts = CountsByClass::default();
        (0..400).for_each(|class| counts.change(class, 0, count(class)));
        for sample in samples() {
            assert_eq!(counts.sum(&set(&sample)), sample.range(..400).copied().map(count).sum::<u64>());
        }

        (0..400).for_each(|class| counts.change(class, count(class), 0));
        assert_eq!(counts, CountsByClass::default());
    }
}
