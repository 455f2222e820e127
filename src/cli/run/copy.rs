//! `cp`: files and folders to and from a worker that is held already.
//!
//! Both sides run `remuda_agent::transfer`: here in a thread of its own, on the worker as the job's user. An older agent has a
//! script do it.
//!
//! ```text
//!   to a worker:    files ──thread──> pieces ──calls with offsets──> agent
//!   from a worker:  agent ──attachment──> pieces ──thread──> files
//! ```
//!
//! Invariants
//! * Memory is bounded, whatever the size.
//! * An interrupted copy removes what has arrived here before the command ends.
//!
//! Never here: taking or ending leases; what becomes of files.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, BufReader};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStringExt as _;
use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use futures_util::{TryStreamExt as _, future, stream};
use remuda_agent::transfer::{Report, Sender, Target, receive, receive_into};
use remuda_client::execution::{Execution, Output};
use remuda_client::{Client, Lease};
use remuda_wire::agent::v1::file_copy::Direction;
use remuda_wire::agent::v1::{FileCopy, ReceivedFiles, SentFiles};
use tokio::sync::{mpsc, oneshot};

use super::exec::{hold, new_id, tidy};
use super::{lost, status};
use crate::args::{Context, CopyArgs, HeldWorkerArgs};
use crate::failure::Failure;
use crate::signals::{GOODBYE, Signals};

mod pieces;
mod places;
mod project;
mod results;
mod script;
mod words;

use pieces::{Pieces, Taker};
use places::{Places, Way};
pub(crate) use project::send_project;
pub(super) use project::{Files, tell};
pub(crate) use results::fetch as fetch_results;
use words::Words;

/// Pieces on their way to a worker: one is read here while others are sent, and far workers do not wait for each answer.
const CALLS: usize = 3;
/// For an interrupted copy to remove what it has here.
const REMOVAL: Duration = Duration::from_secs(10);
/// SIGTERM.
const TERMINATE: i32 = rustix::process::Signal::TERM.as_raw();

pub(crate) async fn copy(context: &Context, args: CopyArgs) -> Result<(), Failure> {
    let places = Places::new(&args.from, &args.to)?;
    let mut signals = Signals::new()?;
    let (client, mut lease) = hold(context, &HeldWorkerArgs { worker: places.worker.clone(), file: args.file })?;
    let mut copy = Attempt { client: &client, lease: &mut lease, signals: &mut signals, no_cache: false };
    let copied = copy.run(async |execution, busy| match places.way {
        // It leaves nothing here.
        Way::ToWorker => send(execution, &places).await,
        Way::FromWorker => fetch(execution, &places, busy).await,
    });
    if copied.await? {
        return Ok(());
    }
    let (from, to) = for_script(&lease, &places)?;
    let mut copy = Attempt { client: &client, lease: &mut lease, signals: &mut signals, no_cache: false };
    let copied = copy.run(async |execution, _| match places.way {
        Way::ToWorker => script::send(execution, &from, &to).await,
        Way::FromWorker => script::fetch(execution, &from, &to).await,
    });
    copied.await
}

/// What a copy needs, and what may end it early.
struct Attempt<'a> {
    client: &'a Client,
    lease: &'a mut Lease,
    signals: &'a mut Signals,
    /// It may be the first command of a job that begins without caches.
    no_cache: bool,
}

impl Attempt<'_> {
    /// Copies by a command of its own. What is given along is held by a thread for as long as it has to remove something here.
    async fn run<T>(
        &mut self,
        work: impl AsyncFnOnce(&Execution, mpsc::Sender<()>) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let execution = self.client.execution_with_id(self.lease.key(), new_id("cp"))?.without_cache(self.no_cache);
        let (busy, mut idle) = mpsc::channel(1);
        let copied = tokio::select! {
            biased;
            // First: Ctrl-C ends the programs of a copy, too.
            _ = self.signals.next() => Err(Failure::Interrupted),
            copied = work(&execution, busy) => copied,
            failure = lost(self.lease) => Err(failure),
        };
        if copied.is_err() {
            // What waits for the rest removes what it has.
            let _ = tokio::time::timeout(GOODBYE, execution.signal(TERMINATE)).await;
            let _ = tokio::time::timeout(REMOVAL, idle.recv()).await;
        }
        tidy(&execution).await;
        copied
    }
}

/// The places of a copy by an agent of an earlier release.
fn for_script(lease: &Lease, places: &Places) -> Result<(script::Place, script::Place), Failure> {
    let old = |what: &str| Failure::other(format!("the agent of {} runs an earlier release: {what}", lease.worker()));
    let place = |path: &OsStr| script::Place::new(path).ok_or_else(|| old("only names in UTF-8"));
    let [from] = &places.from[..] else { return Err(old("copy one file or folder at a time")) };
    Ok((place(from)?, place(&places.to)?))
}

/// What a thread has done, and how many files it could not copy.
type Done<T> = io::Result<(T, u64)>;

/// Copies in a thread of its own: a file may be slow, and a pipe may have nobody at its other end.
fn in_thread<T: Send + 'static>(
    busy: Option<mpsc::Sender<()>>,
    words: &Words,
    work: impl FnOnce(&mut Report) -> io::Result<T> + Send + 'static,
) -> oneshot::Receiver<Done<T>> {
    let ((tell, told), words) = (oneshot::channel(), words.clone());
    std::thread::spawn(move || {
        let mut report = Report::new(move |line| words.say(line));
        let done = work(&mut report);
        let _ = tell.send(done.map(|done| (done, report.failures())));
        drop(busy);
    });
    told
}

async fn end_of<T>(thread: oneshot::Receiver<Done<T>>) -> Done<T> {
    thread.await.unwrap_or_else(|_| Err(io::Error::other("the thread that copied has failed")))
}

fn failure(error: &io::Error) -> Failure {
    Failure::other(error.to_string())
}

/// To the worker. False: its agent copies no files.
async fn send(execution: &Execution, places: &Places) -> Result<bool, Failure> {
    let files = ReceivedFiles { path: places.to.clone().into_vec(), into_folder: places.from.len() > 1 };
    if !execution.copy(FileCopy { direction: Some(Direction::Receive(files)) }).await? {
        return Ok(false);
    }
    let (words, (pieces, read)) = (Words::default(), mpsc::channel(1));
    let from = places.from.clone();
    let reading = in_thread(None, &words, move |report| {
        let mut sender = Sender::new(Pieces(pieces), report);
        for path in &from {
            if path == "-" {
                sender.stream(Path::new("standard input"), OsString::new(), io::stdin().lock())?;
            } else {
                sender.send(Path::new(path))?;
            }
        }
        sender.finish()
    });
    let sent = delivered(feed(execution, read, reading), follow(execution, &words, async |_| true)).await?;
    words.end(sent.is_none_or(|((), missing)| missing > 0)).map(|()| true)
}

/// What was fed to the worker; none if the worker's side has failed.
///
/// Either may end first: the worker's side ends with the last part, and its exit can overtake the answer to the call that brought
/// that part.
async fn delivered<T>(
    fed: impl Future<Output = Result<T, Failure>>,
    is_received: impl Future<Output = Result<bool, Failure>>,
) -> Result<Option<T>, Failure> {
    let (mut fed, mut is_received) = (pin!(fed), pin!(is_received));
    tokio::select! {
        biased;
        is_received = &mut is_received => if is_received? { fed.await.map(Some) } else { Ok(None) },
        fed = &mut fed => {
            let fed = fed?;
            Ok(is_received.await?.then_some(fed))
        }
    }
}

/// Writes the pieces to the worker, and says what the thread has done.
async fn feed<T>(
    execution: &Execution,
    read: mpsc::Receiver<Vec<u8>>,
    reading: oneshot::Receiver<Done<T>>,
) -> Result<(T, u64), Failure> {
    let pieces = stream::unfold((read, 0), |(mut read, offset)| async move {
        let piece = read.recv().await?;
        let after = offset + piece.len() as u64;
        Some((Ok::<_, Failure>((offset, piece)), (read, after)))
    });
    let sent = pieces
        .map_ok(|(offset, piece)| async move { execution.write(offset, &piece, false).await.map_err(Failure::from) });
    let end = sent.try_buffered(CALLS).try_fold(0, |_, end| future::ready(Ok(end))).await?;
    let done = end_of(reading).await.map_err(|error| failure(&error))?;
    execution.write(end, &[], true).await?;
    Ok(done)
}

/// From the worker. False: its agent copies no files.
async fn fetch(execution: &Execution, places: &Places, busy: mpsc::Sender<()>) -> Result<bool, Failure> {
    let files = SentFiles { paths: places.from.iter().cloned().map(OsString::into_vec).collect() };
    if !execution.copy(FileCopy { direction: Some(Direction::Send(files)) }).await? {
        return Ok(false);
    }
    let (words, (pieces, arrived)) = (Words::default(), mpsc::channel(CALLS));
    let (to, several) = (places.to.clone(), places.from.len() > 1);
    // A pipe that nobody reads holds the thread up for ever, and has nothing to remove.
    let is_stream = to == "-" || std::fs::metadata(&to).is_ok_and(|found| !found.is_dir() && !found.is_file());
    let writing = in_thread(Some(busy).filter(|_| !is_stream), &words, move |report| {
        let from = BufReader::new(Taker::new(arrived));
        if to == "-" || to == "/dev/stdout" {
            let stdout = File::from(io::stdout().as_fd().try_clone_to_owned()?);
            return receive_into(stdout, from, report);
        }
        let target = Target { path: to.into(), into_folder: several, confined: true };
        receive(&target, from, report)
    });
    // A thread that takes nothing more has an error, or the whole copy.
    let sent = follow(execution, &words, async |data| pieces.send(data).await.is_ok()).await;
    drop(pieces);
    let written = end_of(writing).await;
    let is_sent = sent?;
    match written {
        Ok(((), missing)) => words.end(missing > 0 || !is_sent).map(|()| true),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Err(Failure::StdoutClosed),
        // The worker has said why.
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof && !is_sent => {
            words.end(true).map_err(|said| if words.is_silent() { failure(&error) } else { said }).map(|()| true)
        }
        Err(error) => Err(failure(&error)),
    }
}

/// Follows the worker's side to its end, or until its output is not wanted. False: some file was not copied.
async fn follow(
    execution: &Execution,
    words: &Words,
    mut take: impl AsyncFnMut(Vec<u8>) -> bool,
) -> Result<bool, Failure> {
    let (mut attachment, mut said) = (execution.attach(), Vec::new());
    while let Some(output) = attachment.next().await {
        match output? {
            Output::Stdout(data) => {
                if !take(data).await {
                    return Ok(true);
                }
            }
            Output::Stderr(data) => {
                said.extend(data);
                while let Some(end) = said.iter().position(|byte| *byte == b'\n') {
                    let line: Vec<u8> = said.drain(..=end).collect();
                    words.say(format!("on the worker: {}", String::from_utf8_lossy(&line[..end])));
                }
            }
            Output::Dropped(bytes) => {
                return Err(Failure::other(format!("{bytes} bytes were lost on the way, so nothing was copied")));
            }
            Output::Exit(exit) if !exit.failure.is_empty() => {
                return Err(Failure::other(format!("on the worker: {}", exit.failure)));
            }
            Output::Exit(exit) if exit.signal != 0 => {
                return Err(Failure::other(format!("on the worker: the copy was ended by signal {}", exit.signal)));
            }
            Output::Exit(exit) => return Ok(status(&exit) == 0),
        }
    }
    Err(Failure::other("the copy ended without an exit status"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_copy_has_arrived_whichever_side_ends_first() {
        async fn later<T>(value: T) -> Result<T, Failure> {
            tokio::task::yield_now().await;
            Ok(value)
        }
        assert_eq!(delivered(later(7), future::ok(true)).await.unwrap(), Some(7));
        assert_eq!(delivered(future::ok(7), later(true)).await.unwrap(), Some(7));
        assert_eq!(delivered(future::ok(7), later(false)).await.unwrap(), None);
        // Input that never ends keeps nobody from learning of a failure.
        assert_eq!(delivered::<u8>(future::pending(), later(false)).await.unwrap(), None);
    }
}
