//! Reads the sparse files that `bsdtar` and `tar --format=pax --sparse` write, which the tar crate would take for
//! ordinary files with another name and other contents. It does handle the older GNU format.
//!
//! Such an entry holds only the file's data, without its holes. The map of that data is in the entry's PAX records in
//! versions 0.0 and 0.1 of the format, and precedes the data in version 1.0.

use std::ffi::OsStr;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

const KEY_PREFIX: &[u8] = b"GNU.sparse.";
/// The name prefix of the placeholder directory in a sparse entry's path. Tools that do not support sparse files
/// extract the entry's raw data there.
const PLACEHOLDER_DIRECTORY: &[u8] = b"GNUSparseFile.";
const BLOCK_BYTES: u64 = 512;
/// The maximum number of extents in one sparse file, which bounds the memory needed to list them.
const MAX_EXTENTS: u64 = 1 << 20;

/// A part of a sparse file that is not a hole.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Extent {
    pub(super) offset: u64,
    pub(super) length: u64,
}

/// The layout of a sparse file.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct SparseFile {
    pub(super) name: PathBuf,
    /// The size of the file, including its holes.
    pub(super) size: u64,
    /// The extents, in the order of the file and of the entry's remaining data.
    pub(super) extents: Vec<Extent>,
}

impl SparseFile {
    /// Reads the layout of the entry with this name, leaving only its data unread. Returns `None` if it is not sparse.
    pub(super) fn read(name: &Path, entry: &mut tar::Entry<'_, impl Read>) -> io::Result<Option<Self>> {
        if entry.header().entry_type().is_pax_global_extensions() {
            return Ok(None);
        }

        let mut records = Vec::new();
        let mut has_unreadable_record = false;
        for record in entry.pax_extensions()?.into_iter().flatten() {
            match record {
                Ok(record) => {
                    let key = record.key_bytes().strip_prefix(KEY_PREFIX);
                    records.extend(key.map(|key| (key.to_vec(), record.value_bytes().to_vec())));
                }
                Err(_) => has_unreadable_record = true,
            }
        }

        // The tar crate cannot parse a record that contains a newline, and may lose those after it.
        let has_placeholder = || name.iter().any(|part| part.as_bytes().starts_with(PLACEHOLDER_DIRECTORY));
        if has_unreadable_record && (!records.is_empty() || has_placeholder()) {
            return Err(io::Error::other("a sparse file must not have a newline in its name or attributes"));
        }
        if records.is_empty() {
            return Ok(None);
        }

        let stored_bytes = entry.size();
        Self::from_records(name, &records, entry.take(stored_bytes)).map(Some)
    }

    fn from_records(name: &Path, records: &[(Vec<u8>, Vec<u8>)], mut data: io::Take<impl Read>) -> io::Result<Self> {
        let value = |key: &str| records.iter().find(|(it, _)| it == key.as_bytes()).map(|(_, value)| value.as_slice());
        let numbers = match (value("major"), value("minor"), value("map")) {
            (Some(b"1"), Some(b"0"), _) => read_leading_map(&mut data)?,
            (None | Some(b"0"), _, Some(map)) => {
                map.split(|byte| *byte == b',').map(parse_number).collect::<io::Result<_>>()?
            }
            (None | Some(b"0"), _, None) => {
                let records = records.iter().filter(|(key, _)| key == b"offset" || key == b"numbytes");
                records.map(|(_, value)| parse_number(value)).collect::<io::Result<_>>()?
            }
            _ => return Err(io::Error::other("it is a sparse file in an unknown format")),
        };
        let size = parse_number(value("realsize").or(value("size")).unwrap_or_default())?;
        let (pairs, []) = numbers.as_chunks() else { return Err(malformed_error()) };
        let extents: Vec<_> = pairs.iter().map(|&[offset, length]| Extent { offset, length }).collect();
        let end = extents.iter().try_fold(0, |end, it| it.offset.checked_add(it.length).filter(|_| it.offset >= end));
        if end.is_none_or(|end| end > size) || extents.iter().map(|it| it.length).sum::<u64>() != data.limit() {
            return Err(malformed_error());
        }
        let name = value("name").map_or(name, |name| Path::new(OsStr::from_bytes(name)));
        Ok(Self { name: name.to_owned(), size, extents })
    }
}

/// Reads the extent map of GNU sparse format 1.0: the number of extents and then their offsets and lengths, each on its
/// own line, padded to a whole block.
fn read_leading_map(data: &mut impl Read) -> io::Result<Vec<u64>> {
    let mut numbers = Vec::new();
    let mut text = Vec::new();
    loop {
        if data.take(BLOCK_BYTES).read_to_end(&mut text)? == 0 {
            return Err(malformed_error());
        }
        while let Some(end) = text.iter().position(|byte| *byte == b'\n') {
            numbers.push(parse_number(&text[..end])?);
            text.drain(..=end);
            match numbers[0] {
                count if count > MAX_EXTENTS => {
                    return Err(io::Error::other("it is a sparse file with too many holes"));
                }
                count if numbers.len() as u64 > 2 * count => return Ok(numbers.split_off(1)),
                _ => {}
            }
        }
        if text.len() as u64 >= BLOCK_BYTES {
            return Err(malformed_error());
        }
    }
}

fn parse_number(text: &[u8]) -> io::Result<u64> {
    str::from_utf8(text).ok().and_then(|text| text.parse().ok()).ok_or_else(malformed_error)
}

fn malformed_error() -> io::Error {
    io::Error::other("it is a sparse file with a malformed map")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads an entry with these records, given as `KEY=VALUE` without the common prefix.
    fn read(records: &str, data: &[u8]) -> io::Result<Option<SparseFile>> {
        let records = records.split(' ').filter_map(|record| record.split_once('='));
        let records: Vec<_> = records.map(|(key, value)| (format!("GNU.sparse.{key}"), value)).collect();
        let mut builder = tar::Builder::new(Vec::new());
        builder.append_pax_extensions(records.iter().map(|(key, value)| (key.as_str(), value.as_bytes())))?;
        let mut header = tar::Header::new_ustar();
        header.set_size(data.len() as u64);
        builder.append_data(&mut header, "GNUSparseFile.0/db", data)?;
        let bytes = builder.into_inner()?;
        let mut archive = tar::Archive::new(&bytes[..]);
        SparseFile::read(Path::new("GNUSparseFile.0/db"), &mut archive.entries()?.next().unwrap()?)
    }

    fn with_map(map: &str, data: &str) -> Vec<u8> {
        format!("{map:\0<width$}{data}", width = map.len().next_multiple_of(512)).into_bytes()
    }

    #[test]
    fn reads_all_versions_of_the_format() {
        let extents = vec![Extent { offset: 2, length: 3 }, Extent { offset: 8, length: 1 }];
        let expected = Some(SparseFile { name: "db".into(), size: 20, extents });
        for (records, data) in [
            ("size=20 name=db numblocks=2 offset=2 numbytes=3 offset=8 numbytes=1", b"abcd".to_vec()),
            ("size=20 name=db numblocks=2 map=2,3,8,1", b"abcd".to_vec()),
            ("major=1 minor=0 name=db realsize=20", with_map("2\n2\n3\n8\n1\n", "abcd")),
        ] {
            assert_eq!(read(records, &data).unwrap(), expected, "{records}");
        }
        let long_map: String = (0..200).map(|number| format!("{}\n1\n", number * 1000)).collect();
        let long = read("major=1 minor=0 realsize=200000", &with_map(&format!("200\n{long_map}"), &"x".repeat(200)));
        assert_eq!(long.unwrap().unwrap().extents[199], Extent { offset: 199_000, length: 1 });
        assert_eq!(read("", b"abcd").unwrap(), None);
    }

    #[test]
    fn refuses_what_it_cannot_unpack_exactly() {
        for records in [
            "size=20 map=2,3",
            "size=20 map=2,4,8",
            "size=20 map=8,1,2,3",
            "size=20 map=2,3,4,1",
            "size=5 map=2,4",
            "size=20 map=18446744073709551615,4",
            "size=20 map=-2,4",
            "map=2,4",
            "major=2 minor=0 size=20 map=2,4",
            "size=20 map=2,4 name=a\nb",
            "name=a\n\nb size=20 map=2,4",
        ] {
            assert!(read(records, b"abcd").is_err(), "{records:?}");
        }
        for map in ["", "2\n2\n4\n", "99999999999\n", "1\nx\n4\n", &"1".repeat(2000)] {
            assert!(read("major=1 minor=0 realsize=20", &with_map(map, "abcd")).is_err(), "{map:?}");
        }
    }
}
