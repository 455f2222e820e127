//! Explains why `exec` fails with `ENOENT` for a program that exists.
//!
//! The kernel reports a missing script interpreter or ELF dynamic loader with the same error as a missing program. The
//! functions here read the program to find out which it was, so they must run with the job's user and its view of the
//! file system.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;

use crate::transfer::shown;

/// The number of bytes that the kernel reads from a file to find its `#!` line.
const SHEBANG_HEADER_BYTES: u64 = 256;
/// The maximum length of a chain of interpreters. The kernel follows at most five scripts, and then the last program's
/// loader.
const MAX_INTERPRETER_DEPTH: usize = 6;
const PATH_MAX: u64 = 4096;
/// The directories that `execvp` searches when `PATH` is not set.
const DEFAULT_PATH: &str = "/bin:/usr/bin";
/// The type of the ELF program header that names the dynamic loader.
const PT_INTERP: u64 = 3;

/// Explains which interpreter or dynamic loader is missing, if that is the cause of `error`. The text continues a
/// sentence that starts with the program's name.
///
/// Relative paths start at `directory`. The text has no `: `, because clients take `NOT_FOUND: NAME: ...` for a missing
/// program and suggest copying it to the worker.
pub(crate) fn explain_missing_interpreter(
    error: &io::Error,
    program: &OsStr,
    search_path: Option<&OsStr>,
    directory: &Path,
) -> Option<String> {
    if error.kind() != io::ErrorKind::NotFound {
        return None;
    }
    let mut file = find_program(program, search_path.unwrap_or(OsStr::new(DEFAULT_PATH)), directory)?;
    let mut chain = String::new();
    for _ in 0..MAX_INTERPRETER_DEPTH {
        let (kind, name) = interpreter_of(&file)?;
        chain.push_str(&format!("needs the {kind} {}, which ", shown(Path::new(&name))));
        file = directory.join(&name);
        if !file.try_exists().ok()? {
            let is_crlf = name.as_bytes().ends_with(b"\r");
            let advice = if is_crlf { "; convert the script's Windows (CRLF) line endings to LF" } else { "" };
            return Some(format!("{chain}does not exist on the worker{advice}"));
        }
    }
    None
}

/// Returns the first executable file that `execvp` would try.
fn find_program(program: &OsStr, search_path: &OsStr, directory: &Path) -> Option<PathBuf> {
    if program.as_bytes().contains(&b'/') {
        return Some(directory.join(program));
    }
    let is_executable =
        |file: &PathBuf| file.metadata().is_ok_and(|it| it.is_file() && it.permissions().mode() & 0o111 != 0);
    std::env::split_paths(search_path).map(|entry| directory.join(entry).join(program)).find(is_executable)
}

/// Returns the kind and the path of the program that the kernel needs to run this file.
fn interpreter_of(path: &Path) -> Option<(&'static str, OsString)> {
    // The job may have replaced the file with a FIFO since the failed `exec`.
    let file = File::options().read(true).custom_flags(OFlags::NONBLOCK.bits().cast_signed()).open(path).ok()?;
    let mut header = Vec::new();
    (&file).take(SHEBANG_HEADER_BYTES).read_to_end(&mut header).ok()?;
    if let Some(line) = header.strip_prefix(b"#!") {
        let line = line.split(|byte| matches!(byte, b'\n' | 0)).next()?;
        let name = line.split(|byte| matches!(byte, b' ' | b'\t')).find(|word| !word.is_empty())?;
        return Some(("interpreter", OsStr::from_bytes(name).to_owned()));
    }
    Some(("dynamic loader", elf_loader(&file, &header)?))
}

/// Reads the path of the dynamic loader from a 32-bit or 64-bit ELF file that starts with `header`.
fn elf_loader(file: &File, header: &[u8]) -> Option<OsString> {
    let [class, byte_order, ..] = *header.strip_prefix(b"\x7fELF")? else { return None };
    let word = if class == 2 { 8 } else { 4 };
    let read = |offset: u64, length: u64| {
        let mut bytes = vec![0; usize::try_from(length.min(PATH_MAX)).ok()?];
        file.read_exact_at(&mut bytes, offset).ok().map(|()| bytes)
    };
    let number = |offset: u64, length: u64| {
        let mut bytes = read(offset, length)?;
        if byte_order == 1 {
            bytes.reverse();
        }
        Some(bytes.into_iter().fold(0, |number, byte| number << 8 | u64::from(byte)))
    };
    // These are e_phoff, e_phentsize and e_phnum.
    let table = number(24 + word, word)?;
    let entry_size = number(30 + 3 * word, 2)?;
    let entry_count = number(32 + 3 * word, 2)?;
    let mut entries = (0..entry_count).filter_map(|index| table.checked_add(index * entry_size));
    let entry = entries.find(|entry| number(*entry, 4) == Some(PT_INTERP))?;
    // These are p_offset and p_filesz.
    let name = read(number(entry + word, word)?, number(entry + 4 * word, word)?)?;
    Some(OsStr::from_bytes(name.split(|byte| *byte == 0).next()?).to_owned())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// Writes executable files into a new directory, and explains an `ENOENT` for `program` there.
    fn explained(files: &[(&str, &[u8])], program: &str) -> Option<String> {
        let directory = tempfile::tempdir().unwrap();
        for (name, content) in files {
            fs::write(directory.path().join(name), content).unwrap();
            fs::set_permissions(directory.path().join(name), fs::Permissions::from_mode(0o755)).unwrap();
        }
        explain_missing_interpreter(
            &io::ErrorKind::NotFound.into(),
            program.as_ref(),
            Some("/missing:.".as_ref()),
            directory.path(),
        )
    }

    /// Returns a little-endian 32-bit ELF file whose only program header names the loader `/missing/ld.so`.
    fn elf32() -> Vec<u8> {
        let mut file = vec![0; 84];
        file[..6].copy_from_slice(b"\x7fELF\x01\x01");
        for (offset, value) in [(28, 52), (42, 32), (44, 1), (52, 3), (56, 84), (68, 15)] {
            file[offset] = value;
        }
        file.extend(b"/missing/ld.so\0");
        file
    }

    #[test]
    fn names_the_missing_interpreter_of_a_script() {
        let expected = "needs the interpreter /missing/perl, which does not exist on the worker";
        for program in ["./tool", "tool"] {
            assert_eq!(explained(&[("tool", b"#! \t/missing/perl -w\n")], program).as_deref(), Some(expected));
        }
        let crlf = explained(&[("tool", b"#!/bin/sh\r\ntrue\r\n")], "./tool").unwrap();
        assert!(crlf.contains(r"/bin/sh\r,") && crlf.contains("CRLF"), "{crlf}");
    }

    #[test]
    fn follows_a_script_to_the_missing_loader_of_its_interpreter() {
        let expected = "needs the interpreter perl, which needs the dynamic loader /missing/ld.so, \
            which does not exist on the worker";
        assert_eq!(explained(&[("tool", b"#!perl\n"), ("perl", &elf32())], "./tool").as_deref(), Some(expected));
    }

    #[test]
    fn finds_the_loader_of_a_native_program() {
        let (kind, loader) = interpreter_of(&std::env::current_exe().unwrap()).unwrap();
        assert!(kind == "dynamic loader" && Path::new(&loader).is_file(), "{loader:?}");
    }

    #[test]
    fn explains_nothing_if_no_interpreter_is_known_to_be_missing() {
        assert_eq!(explained(&[], "tool"), None);
        for content in [&b"#!/bin/sh\n"[..], b"#!tool\n", b"#!\n", b"", &elf32()[..60], b"\x7fELF"] {
            assert_eq!(explained(&[("tool", content)], "./tool"), None, "{content:?}");
        }
    }
}
