//! Handles user-supplied paths, where `~/x` is in the home directory and `-` is standard input, and creates private
//! directories for daemons.
//!
//! A shell expands `~` only at the start of a word. It is not expanded in a settings file, in a systemd unit or after
//! `--config=`.

use std::borrow::Cow;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use crate::atomic_file::folder_of;

/// The size limit for an input file. Settings, pools and leases are written by hand, so a larger file must be the wrong
/// one.
const MAX_INPUT_FILE_BYTES: u64 = 16 << 20;

/// The maximum number of symbolic links to follow in a row. The kernel has the same limit.
const MAX_SYMLINK_DEPTH: usize = 40;
/// The mode bits of a sticky, world-writable directory such as `/tmp`.
const STICKY_WORLD_WRITABLE: u32 = 0o1002;

/// Whether standard input has already been read. It can be read only once.
static STDIN_CONSUMED: AtomicBool = AtomicBool::new(false);

/// Expands a leading `~` in `path` to the home directory.
///
/// # Errors
/// Fails if the path begins with `~user`, or if the current user has no home directory.
pub fn locate(path: &Path) -> Result<PathBuf, String> {
    let mut parts = path.components();
    let first = parts.next().map(|first| first.as_os_str().as_encoded_bytes()).unwrap_or_default();
    match first {
        b"~" => {
            let home = std::env::home_dir().filter(|home| home.is_absolute());
            let home = home.ok_or("begins with ~, but this user has no home directory: write the path in full")?;
            let rest = parts.as_path();
            Ok(if rest.as_os_str().is_empty() { home } else { home.join(rest) })
        }
        // A bare file name such as `~build.json` does not refer to a home directory.
        [b'~', ..] if parts.next().is_some() => {
            Err("begins with ~user, which is not expanded: write the path in full, \
                 or prefix it with ./ if the directory name starts with ~"
                .to_owned())
        }
        _ => Ok(path.to_owned()),
    }
}

/// Follows the symbolic links at `path` and returns the final target, which need not exist. Returns `None` if the
/// target is an open file descriptor, as for `/dev/stdout`.
///
/// To replace a file, replace this target. Otherwise the link would be overwritten and the file behind it would keep
/// its old content.
///
/// # Errors
/// Fails if the links form a loop, or if a link belongs to another user and is in a shared directory such as `/tmp`.
/// The kernel refuses to follow such links too.
pub fn behind_links(path: &Path) -> io::Result<Option<PathBuf>> {
    let mut path = path.to_owned();
    for _ in 0..MAX_SYMLINK_DEPTH {
        // On macOS, open file descriptors are not links into /proc.
        if path.parent() == Some(Path::new("/dev/fd")) {
            return Ok(None);
        }

        let Some(link) = fs::symlink_metadata(&path).ok().filter(fs::Metadata::is_symlink) else {
            return Ok(Some(path));
        };
        let directory = fs::canonicalize(folder_of(&path))?;
        if directory.starts_with("/proc") {
            return Ok(None);
        }

        let directory_metadata = fs::metadata(&directory)?;
        if directory_metadata.mode() & STICKY_WORLD_WRITABLE == STICKY_WORLD_WRITABLE
            && ![rustix::process::geteuid().as_raw(), directory_metadata.uid()].contains(&link.uid())
        {
            return Err(io::Error::other(
                "is another user's link in a world-writable directory, so it is not followed",
            ));
        }

        path = directory.join(fs::read_link(&path)?);
    }

    Err(io::Error::other("too many levels of symbolic links"))
}

/// Returns `true` if `path` is `-`, which means standard input when reading and standard output when writing.
pub fn is_stream(path: &Path) -> bool {
    path.as_os_str() == "-"
}

/// Returns the name to show in messages for the input file `path`. For `-`, this is "standard input".
pub fn name(path: &Path) -> Cow<'_, Path> {
    if is_stream(path) { Cow::Borrowed(Path::new("standard input")) } else { Cow::Borrowed(path) }
}

/// Reads a text file, or standard input if `path` is `-`. A byte order mark is removed.
///
/// # Errors
/// Fails if the file cannot be read, is too large, or is neither UTF-8 nor UTF-16 with a byte order mark. Also fails if
/// standard input has already been read.
pub fn read(path: &Path) -> io::Result<String> {
    if !is_stream(path) {
        return read_all(std::fs::File::open(path)?);
    }
    if STDIN_CONSUMED.swap(true, Ordering::Relaxed) {
        return Err(io::Error::other("standard input can be read only once, so only one of the files can be `-`"));
    }
    read_all(io::stdin().lock())
}

fn read_all(from: impl Read) -> io::Result<String> {
    let mut bytes = Vec::new();
    if from.take(MAX_INPUT_FILE_BYTES + 1).read_to_end(&mut bytes)? as u64 > MAX_INPUT_FILE_BYTES {
        return Err(io::Error::other(format!("is longer than {} MiB", MAX_INPUT_FILE_BYTES >> 20)));
    }
    // A byte order mark selects the encoding, such as the UTF-16 that PowerShell writes.
    match encoding_rs::UTF_8.decode(&bytes) {
        (text, _, false) => Ok(text.into_owned()),
        (_, encoding, true) => {
            Err(io::Error::new(io::ErrorKind::InvalidData, format!("is not valid {} text", encoding.name())))
        }
    }
}

/// Creates a directory that only its owner can enter. The parent of each new directory is synced, so that a crash
/// cannot lose the directory along with its contents.
///
/// Missing parent directories are made readable by everyone, regardless of the umask, because they may be shared. For
/// example, an agent and a replica run as different users, and both keep their directories in `/var/lib/remuda`.
///
/// # Errors
/// Fails if a directory cannot be created, or if something other than a directory exists at its path.
pub fn make_private_folder(directory: &Path) -> io::Result<()> {
    let mut missing: Vec<&Path> = directory.ancestors().take_while(|part| !part.as_os_str().is_empty()).collect();
    missing.reverse();
    for part in missing.into_iter().filter(|part| !part.is_dir()) {
        let mode = if part == directory { 0o700 } else { 0o755 };
        match DirBuilder::new().mode(mode).create(part) {
            // Another process created the directory first.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists && part.is_dir() => continue,
            result => result?,
        }
        if part != directory {
            fs::set_permissions(part, Permissions::from_mode(mode))?;
        }
        File::open(folder_of(part))?.sync_all()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_marked_text_and_names_the_encoding_of_damaged_text() {
        for bytes in
            [&b"\xc3\xa4\r\n"[..], b"\xef\xbb\xbf\xc3\xa4\r\n", b"\xff\xfe\xe4\0\r\0\n\0", b"\xfe\xff\0\xe4\0\r\0\n"]
        {
            assert_eq!(read_all(bytes).unwrap(), "ä\r\n", "{bytes:?}");
        }
        assert_eq!(read_all(&b"\xe4\n"[..]).unwrap_err().to_string(), "is not valid UTF-8 text");
        assert_eq!(read_all(&b"\xff\xfea\0b"[..]).unwrap_err().to_string(), "is not valid UTF-16LE text");
    }

    #[test]
    fn tilde_expands_to_home_directory() {
        let home = std::env::home_dir().expect("the test user has a home directory");
        let located = |path: &str| locate(Path::new(path));
        assert_eq!(located("~").as_ref(), Ok(&home));
        assert_eq!(located("~/x/y"), Ok(home.join("x/y")));
        for plain in ["/x/~", "x", "./~", "-", "a~", "~build.json"] {
            assert_eq!(located(plain), Ok(PathBuf::from(plain)));
        }
        assert!(located("~other/x").is_err_and(|why| why.contains("in full")));
    }

    #[test]
    fn follows_symlinks_except_foreign_ones_in_shared_directories() {
        let directory = tempfile::tempdir().unwrap();
        let at = |name: &str| fs::canonicalize(directory.path()).unwrap().join(name);
        for (link, to) in [("first", "second"), ("second", "none"), ("circle", "circle"), ("out", "/proc/self/fd/1")] {
            std::os::unix::fs::symlink(to, at(link)).unwrap();
        }
        assert_eq!(behind_links(&at("first")).unwrap(), Some(at("none")));
        assert_eq!(behind_links(&at("out")).unwrap(), None);
        assert!(behind_links(&at("circle")).is_err());
        // Only root can change the owner of a link.
        if std::os::unix::fs::lchown(at("second"), Some(65_534), None).is_ok() && rustix::process::geteuid().is_root() {
            assert!(behind_links(&at("first")).is_ok());
            fs::set_permissions(directory.path(), Permissions::from_mode(0o1777)).unwrap();
            assert!(behind_links(&at("first")).is_err_and(|error| error.to_string().contains("another user's")));
        }
    }

    #[test]
    fn rejects_endless_input() {
        assert!(read_all(io::repeat(b'a')).is_err_and(|error| error.to_string().contains("16 MiB")));
        assert_eq!(read_all(&b"a = 1"[..]).unwrap(), "a = 1");
    }

    #[test]
    fn private_directory_has_public_parents() {
        let temp_dir = tempfile::tempdir().unwrap();
        let private_dir = temp_dir.path().join("lib/remuda/replica");
        make_private_folder(&private_dir).unwrap();
        make_private_folder(&private_dir).unwrap();
        let mode = |directory: &Path| fs::metadata(directory).unwrap().permissions().mode() & 0o777;
        assert_eq!(
            [&private_dir, private_dir.parent().unwrap(), &temp_dir.path().join("lib")].map(mode),
            [0o700, 0o755, 0o755]
        );
        fs::write(private_dir.join("file"), "").unwrap();
        assert!(make_private_folder(&private_dir.join("file")).is_err());
    }
}
