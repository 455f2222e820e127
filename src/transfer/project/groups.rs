//! Divides a project's files into groups, each with a digest, so that two file lists can be compared cheaply.
//!
//! Comparing two lists of 50,000 files takes 16 kB, plus a list of about fifty files for each group that differs.

use prost::Message as _;
use remuda_wire::agent::v1::ProjectFile;

use super::index::finalize_content_hash;

/// The target number of files in each of the hash buckets that a sync compares by digest. Buckets grow beyond this once
/// their number reaches [`MAX_FILE_GROUPS`].
const FILES_PER_GROUP: usize = 64;
/// The maximum number of hash buckets that a project's files are divided into, chosen so that all of their digests fit
/// in one message.
const MAX_FILE_GROUPS: usize = 16_384;
/// The size in bytes of the digest that summarizes one group of files when two file lists are compared.
pub(super) const GROUP_DIGEST_BYTES: usize = 16;

/// Returns the number of groups (hash buckets) to divide this many files into when two file lists are compared.
pub(super) fn group_count_for(files: usize) -> usize {
    files.div_ceil(FILES_PER_GROUP).min(MAX_FILE_GROUPS)
}

/// Returns the index of the group (hash bucket) that the file at `path` belongs to. `groups` is the number of groups,
/// and must not be zero.
pub(super) fn group_index_for_path(path: &[u8], groups: usize) -> usize {
    let hash = blake3::hash(path);
    let number = u64::from_le_bytes(*hash.as_bytes().first_chunk().expect("a hash has 32 bytes"));
    usize::try_from(number % groups as u64).expect("the remainder is less than a usize")
}

/// Divides `files` into `groups` hash buckets by path, and returns the concatenated digests of the buckets. The order
/// of the files does not matter.
pub(super) fn group_digests<'a>(files: impl IntoIterator<Item = &'a ProjectFile>, groups: usize) -> Vec<u8> {
    let mut sums = vec![0_u128; groups];
    for file in files {
        let hash = u128::from_le_bytes(finalize_content_hash(blake3::Hasher::new().update(&file.encode_to_vec())));
        let sum = &mut sums[group_index_for_path(&file.path, groups)];
        *sum = sum.wrapping_add(hash);
    }
    sums.into_iter().flat_map(u128::to_le_bytes).collect()
}
