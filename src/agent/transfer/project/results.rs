//! The worker's side of `--fetch`: the files that were asked for, under the paths that they have in the working folder.
//!
//! A link that is named is followed, as `bazel-bin` is meant. Links within a folder stay links.
//!
//! Never here: where they go, see `fetch`.

use std::collections::HashSet;
use std::ffi::OsString;
use std::fs::{self, Metadata};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use remuda_wire::agent::v1::project_part::Part;
use remuda_wire::agent::v1::{ProjectDone, ProjectFile};

use super::index::changed_at;
use super::stream::Writer;
use super::{Place, files};
use crate::transfer::{Report, pattern, stage, words};

/// Sends what these paths and patterns stand for. One that stands for nothing is named, and is no failure.
pub(in crate::transfer) fn send_results(
    place: &Place,
    paths: &[OsString],
    to: impl Write,
    report: &mut Report,
) -> io::Result<()> {
    let synced = fs::metadata(&place.list).ok().map(|list| changed_at(&list));
    let mut results = Results { top: &place.folder, to: Writer::new(to)?, sent: HashSet::new(), report };
    for path in paths {
        let asked = place.folder.join(path);
        let mut found = if asked.symlink_metadata().is_ok() { vec![asked] } else { pattern::expand(&asked) };
        found.retain(|path| path.exists());
        let mut newest = None;
        for one in &found {
            newest = newest.max(results.send(one)?);
        }
        if found.is_empty() {
            results.report.noted(Path::new(path), "no such file on the worker, so it is not fetched");
        } else if newest.is_some() && newest < synced {
            // A report of the last run must not pass for one of this.
            results.report.noted(Path::new(path), "was there before this job, which has not written it");
        }
    }
    results.to.say(Part::Done(ProjectDone::default()))
}

struct Results<'a, W: Write> {
    top: &'a Path,
    to: Writer<W>,
    /// Two patterns may stand for one file.
    sent: HashSet<PathBuf>,
    report: &'a mut Report,
}

impl<W: Write> Results<'_, W> {
    /// Sends a file or a folder, and gives the time of the last change of a file.
    fn send(&mut self, named: &Path) -> io::Result<Option<SystemTime>> {
        let (mut open, mut newest) = (vec![(named.to_owned(), fs::metadata(named))], None);
        while let Some((place, found)) = open.pop() {
            let path = place.strip_prefix(self.top).unwrap_or(&place).to_owned();
            if path.file_name().is_some_and(|name| name == ".git" || stage::is_one(name)) {
                continue;
            }
            let read = match found {
                Ok(found) if found.is_dir() => fs::read_dir(&place).map(|entries| {
                    open.extend(entries.flatten().map(|entry| (entry.path(), entry.metadata())));
                }),
                Ok(found) => {
                    newest = newest.max(Some(changed_at(&found)));
                    self.file(&path, &place, &found)?
                }
                Err(error) => Err(error),
            };
            match read {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    self.report.noted(&path, "was removed meanwhile")
                }
                Err(error) => self.report.failed(&path, words(&error)),
                Ok(()) => {}
            }
        }
        Ok(newest)
    }

    /// The inner error is the file's.
    fn file(&mut self, path: &Path, place: &Path, found: &Metadata) -> io::Result<io::Result<()>> {
        let Some(mode) = files::mode_of(found).filter(|_| self.sent.insert(path.to_owned())) else { return Ok(Ok(())) };
        // Behind a link that was named.
        let real = if found.is_file() && place.is_symlink() { fs::canonicalize(place) } else { Ok(place.to_owned()) };
        let file = ProjectFile { path: path.as_os_str().as_bytes().to_vec(), mode, hash: Vec::new() };
        real.map_or_else(|error| Ok(Err(error)), |real| files::send(&mut self.to, file, (&real, found), |_| {}))
    }
}
