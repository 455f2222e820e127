//! Reads files that the kernel generates on demand, such as those in /proc and /sys.
//!
//! These files report a size of zero, so the standard library reads them in chunks that start at 32 bytes. One scan of
//! all processes would take thousands of reads, and a list that changes between reads would come out inconsistent.

use std::fs::File;
use std::io;
use std::io::Read;
use std::path::Path;

/// The initial buffer size, which fits most files. The buffer grows for longer ones.
const ROOM: usize = 4096;

/// Reads a whole file.
pub(crate) fn read(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    read_up_to(path, u64::MAX)
}

/// Reads at most `max_bytes` of a file. Use this for files whose length a job controls.
pub(crate) fn read_up_to(path: impl AsRef<Path>, most: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(ROOM);
    // `take` also stops the standard library from querying the file's size.
    File::open(path)?.take(most).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Reads a file that the kernel generates in one piece, using a single `read` call. Truncates the contents to the size
/// of `buffer`.
pub(crate) fn read_once(path: impl AsRef<Path>, room: &mut [u8]) -> io::Result<&[u8]> {
    let length = File::open(path)?.read(room)?;
    Ok(&room[..length])
}

/// Reads a whole file as text, replacing invalid UTF-8. Such bytes only occur in user-chosen names, which callers never
/// search for.
pub(crate) fn text(path: impl AsRef<Path>) -> io::Result<String> {
    Ok(String::from_utf8(read(path)?).unwrap_or_else(|error| String::from_utf8_lossy(error.as_bytes()).into_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_read_whole() {
        assert_eq!(read("/proc/self/cmdline").unwrap(), std::fs::read("/proc/self/cmdline").unwrap());
        let long = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&long, "x".repeat(3 * ROOM)).unwrap();
        assert_eq!(text(&long).unwrap().len(), 3 * ROOM);
        assert_eq!(read_up_to(&long, 7).unwrap(), b"xxxxxxx");
        let mut room = [0; ROOM];
        assert_eq!(read_once("/proc/self/cmdline", &mut room).unwrap(), std::fs::read("/proc/self/cmdline").unwrap());
        assert_eq!(read_once(&long, &mut room[..7]).unwrap(), b"xxxxxxx");
        assert_eq!(read("/proc/0").unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
