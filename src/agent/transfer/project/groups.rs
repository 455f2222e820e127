//! Groups of a project's files, each with a digest. Two lists of 50,000 files are compared by 16 kB, and where one file differs by
//! the fifty others of its group.
//!
//! Never here: files on a disk.

use prost::Message as _;
use remuda_wire::agent::v1::ProjectFile;

use super::index::hash_of;

/// Files in a group, at most and on average, while there are not too many groups.
const FILES: usize = 64;
/// Groups: their digests are one part.
const MOST: usize = 16_384;
/// Bytes of a digest.
pub(super) const DIGEST: usize = 16;

/// Into how many groups so many files are divided.
pub(super) fn count_for(files: usize) -> usize {
    files.div_ceil(FILES).min(MOST)
}

/// The group of a file. There must be one at least.
pub(super) fn group_of(path: &[u8], groups: usize) -> usize {
    let hash = blake3::hash(path);
    let number = u64::from_le_bytes(*hash.as_bytes().first_chunk().expect("a hash has 32 bytes"));
    usize::try_from(number % groups as u64).expect("it is below a length")
}

/// The digests of so many groups, whatever the order of the files.
pub(super) fn digests<'a>(files: impl IntoIterator<Item = &'a ProjectFile>, groups: usize) -> Vec<u8> {
    let mut sums = vec![0_u128; groups];
    for file in files {
        let hash = u128::from_le_bytes(hash_of(blake3::Hasher::new().update(&file.encode_to_vec())));
        let sum = &mut sums[group_of(&file.path, groups)];
        *sum = sum.wrapping_add(hash);
    }
    sums.into_iter().flat_map(u128::to_le_bytes).collect()
}
