//! Parses the arguments of `remuda cp` into local paths and paths on a worker.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::Path;

use crate::error::Failure;

/// The direction of a copy.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum CopyDirection {
    ToWorker,
    FromWorker,
}

/// The sources and destination of a copy.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct CopyPaths {
    pub(super) direction: CopyDirection,
    /// The worker as the user named it, or `None` to use the one in the lease file.
    pub(super) worker: Option<String>,
    pub(super) from: Vec<OsString>,
    pub(super) to: OsString,
}

/// One `cp` argument, with its possible interpretations.
#[derive(Debug, Clone, Copy)]
struct PathArg<'a> {
    typed: &'a OsStr,
    /// The worker and the path on it, if the argument can be read as a remote path.
    remote: Option<(&'a str, &'a OsStr)>,
    /// Whether the argument could also be local. `POOL/WORKER:PATH` looks like a local path with a colon in its file
    /// name.
    is_ambiguous: bool,
}

impl<'a> PathArg<'a> {
    fn new(argument: &'a OsStr) -> Self {
        let bytes = argument.as_bytes();
        let colon = bytes.iter().position(|byte| *byte == b':');
        let parted = colon.and_then(|colon| {
            let worker = std::str::from_utf8(&bytes[..colon]).ok()?;
            Some((worker, OsStr::from_bytes(&bytes[colon + 1..])))
        });
        let slashes = parted.map_or(0, |(worker, _)| worker.matches('/').count());
        // A worker is named as `WORKER`, `POOL/WORKER` or `pools/POOL/workers/WORKER`.
        let is_worker = |worker: &str| {
            !worker.starts_with(['.', '/', '~']) && (slashes < 2 || slashes == 3 && worker.starts_with("pools/"))
        };
        Self { typed: argument, remote: parted.filter(|(worker, _)| is_worker(worker)), is_ambiguous: slashes > 0 }
    }

    fn is_local(self) -> bool {
        self.remote.is_none()
    }

    fn is_remote(self) -> bool {
        self.remote.is_some() && !self.is_ambiguous
    }
}

impl CopyPaths {
    pub(super) fn new(from: &[OsString], to: &OsStr) -> Result<Self, Failure> {
        let sources: Vec<PathArg<'_>> = from.iter().map(|word| PathArg::new(word)).collect();
        let target = PathArg::new(to);

        // If one side is clearly local or remote, an ambiguous argument on the other side must be the opposite.
        let is_upload = if target.is_local() || sources.iter().any(|word| word.is_remote()) {
            false
        } else if target.is_remote() || sources.iter().any(|word| word.is_local()) {
            true
        } else {
            sources.iter().all(|word| Path::new(word.typed).exists())
        };

        let invalid = || {
            let sources = "one side must be on a worker, written as WORKER:PATH, and the other must be local; prefix a \
                         local name that contains a colon with ./";
            Failure::usage(sources)
        };

        if is_upload {
            let (worker, path) = target.remote.ok_or_else(invalid)?;
            if sources.iter().any(|word| word.is_remote()) {
                return Err(invalid());
            }
            return Ok(Self {
                direction: CopyDirection::ToWorker,
                worker: worker_name(worker),
                from: from.to_vec(),
                to: remote_path(path),
            });
        }

        if target.is_remote() {
            return Err(invalid());
        }
        let remote_sources: Option<Vec<_>> = sources.iter().map(|word| word.remote).collect();
        let all = remote_sources.ok_or_else(invalid)?;
        let worker = all.first().map_or("", |(worker, _)| worker);
        if all.iter().any(|(other, _)| *other != worker) {
            return Err(Failure::usage("all files must be on the same worker"));
        }
        let from = all.iter().map(|(_, path)| remote_path(path)).collect();
        Ok(Self { direction: CopyDirection::FromWorker, worker: worker_name(worker), from, to: to.to_owned() })
    }
}

fn worker_name(worker: &str) -> Option<String> {
    Some(worker.to_owned()).filter(|worker| !worker.is_empty())
}

/// Returns the path to use on the worker. An empty path means the job's working directory.
fn remote_path(path: &OsStr) -> OsString {
    if path.is_empty() { OsString::from_vec(b".".to_vec()) } else { path.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn places(words: &[&str]) -> Option<(bool, Option<String>, Vec<String>, String)> {
        let words: Vec<OsString> = words.iter().map(OsString::from).collect();
        let (to, from) = words.split_last()?;
        let text = |word: OsString| word.into_string().ok();
        let places = CopyPaths::new(from, to).ok()?;
        let from = places.from.into_iter().map(text).collect::<Option<_>>()?;
        Some((places.direction == CopyDirection::ToWorker, places.worker, from, text(places.to)?))
    }

    #[test]
    fn distinguishes_local_and_remote_paths() {
        for (argument, to_worker, worker, from, to) in [
            (&["src", "w-1:out"][..], true, Some("w-1"), &["src"][..], "out"),
            (&["src", "default/w-1:/tmp/"], true, Some("default/w-1"), &["src"], "/tmp/"),
            (&["a", "b", ":"], true, None, &["a", "b"], "."),
            (&["w-1:a", "w-1:b", "."], false, Some("w-1"), &["a", "b"], "."),
            (&["./a:b", ":-f"], true, None, &["./a:b"], "-f"),
            // A local path with a colon looks like `POOL/WORKER:PATH`, but is local if the other side is clearly
            // remote.
            (&["reports/10:11.xml", "w-1:"], true, Some("w-1"), &["reports/10:11.xml"], "."),
            (&["w-1:x", "logs/10:11"], false, Some("w-1"), &["x"], "logs/10:11"),
            (&["default/w-1:x", "out"], false, Some("default/w-1"), &["x"], "out"),
            (&["a/b/10:11", "default/w-1:"], true, Some("default/w-1"), &["a/b/10:11"], "."),
            (&["pools/default/workers/w-1:x", "-"], false, Some("pools/default/workers/w-1"), &["x"], "-"),
            (&["default/w-1:x", "logs/10:11"], false, Some("default/w-1"), &["x"], "logs/10:11"),
        ] {
            let from = from.iter().map(|path| (*path).to_owned()).collect();
            let expected = Some((to_worker, worker.map(str::to_owned), from, to.to_owned()));
            assert_eq!(places(argument), expected, "{argument:?}");
        }

        for argument in [
            &["a", "b"][..],
            &["w-1:a", "w-1:b"],
            &["w-1:a", "w-2:b", "c"],
            &["w-1:a", "b", "c"],
            &["a", "w-1:b", "w-1:"],
        ] {
            assert_eq!(places(argument), None, "{argument:?}");
        }
    }
}
