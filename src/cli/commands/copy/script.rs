//! Copies files with `tar` and a shell script on both sides, for agents that are too old to copy files themselves.
//!
//! The stream consists of a line that says `file` or `folder`, followed by an archive. A truncated archive may look
//! complete to its reader, so the stream to a worker is only closed after the sending process has succeeded.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::Stdio;

use futures_util::{TryStreamExt as _, future, stream};
use remuda_client::execution::{Execution, Output};
use remuda_transfer::enlarge_pipe;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::{Child, ChildStdout, Command};

use crate::commands::remote::exit_status::shell_status;
use crate::error::Failure;

/// The shell script that runs on both sides of a copy. It is shared with the Python client.
const COPY_SCRIPT: &str = include_str!("../../../clients/python/remuda/copy.sh");

mod limits {
    /// The maximum number of bytes sent to a worker in one call.
    pub(super) const CHUNK_BYTES: usize = 512 * 1024;
    /// The maximum number of chunks in flight. Pipelining overlaps reading with sending, and hides the latency to
    /// distant workers.
    pub(super) const MAX_CHUNKS_IN_FLIGHT: usize = 3;
    /// The buffer size of the pipes to and from `tar`, which is large so that the two sides rarely block each other.
    pub(super) const PIPE_BUFFER_BYTES: usize = 256 * 1024;
    /// The maximum number of bytes of the remote script's error output to keep.
    pub(super) const MAX_STDERR_BYTES: usize = 4096;
}

/// A local or remote path, in the form that the copy script expects.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ScriptPath {
    /// The path, which starts with `/` or `./` so that no program mistakes it for an option.
    path: String,
}

impl ScriptPath {
    /// Wraps a path. Returns `None` if it is not UTF-8, which older agents require of commands.
    pub(super) fn new(path: &OsStr) -> Option<Self> {
        let path = path.to_str()?;
        Some(Self { path: if path.starts_with('/') { path.to_owned() } else { format!("./{path}") } })
    }

    /// Returns the name that the copy gets inside a destination directory, or `.` if only the contents are copied.
    fn name(&self) -> &str {
        match self.path.trim_end_matches('/').rsplit('/').next() {
            Some("" | "." | "..") | None => ".",
            Some(name) => name,
        }
    }
}

/// Copies a file or directory to the worker.
pub(super) async fn upload(execution: &Execution, from: &ScriptPath, to: &ScriptPath) -> Result<(), Failure> {
    let id = uuid::Uuid::new_v4().simple().to_string();
    start_remote_script(execution, &["receive", &to.path, from.name(), &id], true).await?;
    let mut received = pin!(read_script_output(execution, async |_| Ok(())));
    tokio::select! {
        // If the receiver exits before its input has ended, it has failed.
        received = &mut received => return received,
        sent = send_archive(execution, &from.path) => sent?,
    }
    received.await
}

async fn send_archive(execution: &Execution, from: &str) -> Result<(), Failure> {
    let mut sender = Command::new("sh");
    sender.args(["-c", COPY_SCRIPT, "sh", "send", from]).stdin(Stdio::null()).stdout(Stdio::piped()).kill_on_drop(true);
    let mut sender = sender.spawn().map_err(|error| Failure::other(format!("cannot run sh: {error}")))?;
    let Some(archive) = sender.stdout.take() else { return Err(Failure::other("cannot read the output of sh")) };
    enlarge_pipe(&archive, limits::PIPE_BUFFER_BYTES);
    let chunks = stream::try_unfold((archive, 0), |(mut archive, offset)| async move {
        let chunk = read_chunk(&mut archive).await?;
        let after = offset + chunk.len() as u64;
        Ok::<_, Failure>((!chunk.is_empty()).then_some(((offset, chunk), (archive, after))))
    });
    let sent = chunks
        .map_ok(|(offset, chunk)| async move { execution.write(offset, &chunk, false).await.map_err(Failure::from) });
    let end = sent.try_buffered(limits::MAX_CHUNKS_IN_FLIGHT).try_fold(0, |_, end| future::ready(Ok(end))).await?;
    if !exits_successfully(&mut sender).await {
        return Err(Failure::other(format!("{from} could not be read completely, so it was not copied")));
    }
    execution.write(end, &[], true).await?;
    Ok(())
}

async fn read_chunk(archive: &mut ChildStdout) -> Result<Vec<u8>, Failure> {
    let mut chunk = Vec::with_capacity(limits::CHUNK_BYTES);
    let read = archive.take(limits::CHUNK_BYTES as u64).read_to_end(&mut chunk).await;
    read.map_err(|error| Failure::other(format!("cannot read the source of the copy: {error}")))?;
    Ok(chunk)
}

/// Copies a file or directory from the worker.
pub(super) async fn download(execution: &Execution, from: &ScriptPath, to: &ScriptPath) -> Result<(), Failure> {
    let mut download = StagedDownload::new(&to.path, from.name())?;
    start_remote_script(execution, &["send", &from.path], false).await?;
    read_script_output(execution, async |data| download.write_chunk(&data).await).await?;
    download.finish().await
}

async fn start_remote_script(execution: &Execution, args: &[&str], input: bool) -> Result<(), Failure> {
    let command = [&["sh", "-c", COPY_SCRIPT, "sh"][..], args].concat().into_iter().map(str::to_owned).collect();
    execution.start(command, HashMap::new(), input).await?;
    Ok(())
}

/// Passes a remote script's output to `on_data` until the script exits. Fails unless it exits successfully.
async fn read_script_output(
    execution: &Execution,
    mut on_data: impl AsyncFnMut(Vec<u8>) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut attachment = execution.attach();
    let mut stderr = Vec::new();
    while let Some(output) = attachment.next().await {
        match output? {
            Output::Stdout(data) => on_data(data).await?,
            Output::Stderr(data) => {
                stderr.extend(data.into_iter().take(limits::MAX_STDERR_BYTES.saturating_sub(stderr.len())))
            }
            Output::Dropped(bytes) => {
                return Err(Failure::other(format!("{bytes} bytes were lost in transit, so nothing was copied")));
            }
            Output::Exit(exit) if shell_status(&exit) == 0 => return Ok(()),
            Output::Exit(exit) if !exit.failure.is_empty() => {
                return Err(Failure::other(format!("on the worker: {}", exit.failure)));
            }
            Output::Exit(exit) if stderr.is_empty() => {
                return Err(Failure::other(format!("on the worker: tar ended with status {}", shell_status(&exit))));
            }
            Output::Exit(_) => {
                return Err(Failure::other(format!("on the worker: {}", String::from_utf8_lossy(&stderr).trim_end())));
            }
        }
    }

    Err(Failure::other("the copy ended without an exit status"))
}

/// A download in progress, which is unpacked into a staging directory.
struct StagedDownload {
    /// The unpacking process. It is declared before `part` so that it is killed before the directory is removed.
    tar: Option<Child>,
    part: StagingDir,
    to: PathBuf,
    /// Whether the destination that the user gave is an existing directory, so that the download is placed inside it.
    into_directory: bool,
    name: String,
    /// The first line of the downloaded stream, which says whether a `file` or a `folder` follows. Incoming data is
    /// buffered here until that line is complete.
    kind: Vec<u8>,
}

impl StagedDownload {
    fn new(to: &str, name: &str) -> Result<Self, Failure> {
        let to = Path::new(to);
        let into_directory = to.is_dir();
        // Stage inside a destination directory, because its parent may belong to someone else.
        let (staging_parent, to) =
            if into_directory { (to, to.join(name)) } else { (to.parent().unwrap_or(to), to.to_owned()) };
        let part = StagingDir(staging_parent.join(format!(".remuda-{}", uuid::Uuid::new_v4().simple())));
        let made = DirBuilder::new().mode(0o700).create(&part.0);
        made.map_err(|error| {
            Failure::other(format!("cannot create a temporary directory for {}: {error}", to.display()))
        })?;
        Ok(Self { tar: None, part, to, into_directory, name: name.to_owned(), kind: Vec::new() })
    }

    async fn write_chunk(&mut self, data: &[u8]) -> Result<(), Failure> {
        if self.tar.is_some() {
            return self.unpack(data).await;
        }
        self.kind.extend_from_slice(data);
        let Some(end) = self.kind.iter().position(|byte| *byte == b'\n') else { return Ok(()) };
        let archive = self.kind.split_off(end + 1);
        self.kind.truncate(end);
        let mut tar = Command::new("sh");
        tar.args(["-c", COPY_SCRIPT, "sh", "unpack"])
            .env("part", &self.part.0)
            .stdin(Stdio::piped())
            .kill_on_drop(true);
        let tar = tar.spawn().map_err(|error| Failure::other(format!("cannot run sh: {error}")))?;
        if let Some(input) = &tar.stdin {
            enlarge_pipe(input, limits::PIPE_BUFFER_BYTES);
        }
        self.tar = Some(tar);
        self.unpack(&archive).await
    }

    async fn unpack(&mut self, archive: &[u8]) -> Result<(), Failure> {
        let Some(input) = self.tar.as_mut().and_then(|tar| tar.stdin.as_mut()) else { return Ok(()) };
        let written = input.write_all(archive).await;
        written.map_err(|_| self.write_failure())
    }

    /// Waits for unpacking to finish and moves the result to its destination.
    async fn finish(mut self) -> Result<(), Failure> {
        let Some(tar) = &mut self.tar else { return Err(Failure::other("nothing arrived from the worker")) };
        if !exits_successfully(tar).await {
            return Err(self.write_failure());
        }
        let kind = String::from_utf8_lossy(&self.kind).into_owned();
        let mut place = Command::new("sh");
        place
            .args(["-c", COPY_SCRIPT, "sh", "place"])
            .env("part", &self.part.0)
            .env("to", &self.to)
            .env("name", &self.name);
        place.env("into", if self.into_directory { "yes" } else { "" });
        place.env("kind", kind).stdin(Stdio::null()).kill_on_drop(true);
        let mut place = place.spawn().map_err(|error| Failure::other(format!("cannot run sh: {error}")))?;
        if exits_successfully(&mut place).await { Ok(()) } else { Err(self.write_failure()) }
    }

    /// Returns a generic write failure. The script has already printed the details.
    fn write_failure(&self) -> Failure {
        Failure::other(format!("{} could not be written", self.to.display()))
    }
}

/// Closes a child's stdin and waits for it. Returns `true` if it exited successfully.
async fn exits_successfully(program: &mut Child) -> bool {
    program.wait().await.is_ok_and(|status| status.success())
}

/// The staging directory of a download. It is removed on drop, with anything still in it.
struct StagingDir(PathBuf);

impl Drop for StagingDir {
    fn drop(&mut self) {
        let mut remove = std::process::Command::new("sh");
        let _ = remove.args(["-c", COPY_SCRIPT, "sh", "remove"]).env("part", &self.0).stdin(Stdio::null()).status();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_symlink_in_the_destination_directory_is_not_followed() {
        let place = tempfile::tempdir().unwrap();
        let path = |name: &str| place.path().join(name);
        for directory in ["source", "out"] {
            std::fs::create_dir(path(directory)).unwrap();
        }
        std::fs::write(path("source/notes"), "theirs").unwrap();
        std::fs::write(path("notes"), "mine").unwrap();
        std::os::unix::fs::symlink("../notes", path("out/notes")).unwrap();
        let sent = Command::new("sh").args(["-c", COPY_SCRIPT, "sh", "send"]).arg(path("source/notes")).output().await;

        let mut download = StagedDownload::new(path("out").to_str().unwrap(), "notes").unwrap();
        download.write_chunk(&sent.unwrap().stdout).await.unwrap();
        assert!(download.finish().await.is_err());
        assert_eq!(std::fs::read_to_string(path("notes")).unwrap(), "mine");
    }

    #[test]
    fn stages_download_inside_the_destination_directory() {
        let directory = tempfile::tempdir().unwrap();
        for name in [".", "out"] {
            let download =
                StagedDownload::new(directory.path().to_str().unwrap(), name).expect("the directory is writable");
            assert_eq!(download.part.0.parent(), Some(directory.path()), "{name}");
        }
    }
}
