//! The `remuda fetch` command, which downloads the results that a host has kept, to the same paths that `--fetch`
//! would use.
//!
//! `remuda_transfer::project` decides which files may be written where.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use remuda_transfer::project::{self, Destination};
use remuda_transfer::{as_path, shown};
use remuda_wire::agent::v1::JobCommand;
use tokio::sync::mpsc;

use crate::args::{Context, FetchResultsArgs};
use crate::commands::copy::chunks::ChunkReader;
use crate::commands::copy::destination::{ResultDirectory, current_directory};
use crate::commands::copy::errors::CopyErrors;
use crate::commands::copy::{
    MAX_CHUNKS_IN_FLIGHT, PARTIAL_COPY_CLEANUP_TIMEOUT, copy_failure, join_copy_thread, spawn_copy_thread,
};
use crate::commands::remote::exit_status::{shell_status, was_cut_short};
use crate::commands::remote::reader::{JobReader, left_queue_error};
use crate::error::Failure;
use crate::output;
use crate::output::formatting;
use crate::output::streams::print_note;
use crate::output::terminal::StatusLine;
use crate::project::resolve_fetch_path;
use crate::signals::TerminationSignals;

/// The interval at which an unfinished job is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) async fn fetch_results(context: &Context, args: FetchResultsArgs) -> Result<(), Failure> {
    let mut signals = TerminationSignals::new()?;
    let (cleanup_guard, mut idle) = mpsc::channel(1);
    let fetched = tokio::select! {
        fetched = download_results(context, args, cleanup_guard) => fetched,
        _ = signals.next() => Err(Failure::Interrupted),
    };
    // Wait for the copy thread to remove any partial files.
    let _ = tokio::time::timeout(PARTIAL_COPY_CLEANUP_TIMEOUT, idle.recv()).await;
    fetched
}

async fn download_results(
    context: &Context,
    args: FetchResultsArgs,
    cleanup_guard: mpsc::Sender<()>,
) -> Result<(), Failure> {
    let name = args.job.as_deref();
    let mut reader = JobReader::find(context.client()?, name, true).await?.ok_or_else(|| left_queue_error(name))?;
    let (results, is_cut_short) = wait_for_results(&mut reader).await?;
    if let Some(exit) = results.exit.as_ref().filter(|exit| !exit.failure.is_empty()) {
        let why = remuda_daemon::escape::line(exit.failure.trim_start_matches("NOT_EXECUTABLE: "));
        return Err(Failure::other(format!("the host could not collect the results of {}: {why}", reader.key.job)));
    }

    // The host reports which paths were requested. Validate them like `--fetch` arguments, because the host is not
    // trusted.
    let paths = results.results.iter().map(|path| resolve_fetch_path("", as_path(path)));
    let paths: Vec<_> = paths.collect::<Result<_, _>>()?;

    let directory = match &args.to {
        Some(to) => ResultDirectory::at(create_directory(to)?, &reader.key),
        None => default_directory(&reader).await.distrusting_if(is_cut_short),
    };
    let target = directory.prepare_fetch(&reader.key, paths);
    let fetched = download(&mut reader, &results, target, cleanup_guard).await?;

    let prefix =
        args.to.as_deref().unwrap_or_else(|| if directory.is_current() { Path::new("") } else { &directory.path });
    fetched.iter().try_for_each(|path| output::print_line(&shown(&prefix.join(path))))
}

/// Creates the directory that `--to` names, and returns its real path.
fn create_directory(path: &Path) -> Result<PathBuf, Failure> {
    let created = fs::create_dir_all(path).and_then(|()| fs::canonicalize(path));
    created.map_err(|error| Failure::usage(format!("--to {}: cannot create that directory: {error}", shown(path))))
}

/// Returns the directory in which a job's results belong, and names it unless it is the current one.
async fn default_directory(reader: &JobReader) -> ResultDirectory {
    let directory = ResultDirectory::of_job(&reader.key, reader.job()).await;
    if directory.path != current_directory() {
        print_note(format_args!("remuda: the files go to {}; --to chooses another directory", shown(&directory.path)));
    }
    directory
}

/// Downloads the files that the command `results` has collected into one directory, and returns their paths.
async fn download(
    reader: &mut JobReader,
    results: &JobCommand,
    destination: Destination,
    cleanup_guard: mpsc::Sender<()>,
) -> Result<Vec<PathBuf>, Failure> {
    let errors = CopyErrors::default();
    let (chunks, arrived) = mpsc::channel(MAX_CHUNKS_IN_FLIGHT);
    let writing = spawn_copy_thread(Some(cleanup_guard), &errors, move |report| {
        project::fetch(&destination, ChunkReader::new(arrived), report)
    });

    let mut offsets = [0; 2];
    let mut stderr = Vec::new();
    loop {
        let answer = reader.read(&results.id, offsets, false).await?;
        if let Some(chunk) = answer.stdout {
            if chunk.offset > offsets[0] {
                let size = formatting::format_size(results.stdout_bytes);
                return Err(Failure::other(format!(
                    "the results are {size}, which exceeds the host's limit of 8 times job_output_bytes"
                )));
            }
            offsets[0] += chunk.data.len() as u64;
            // If the thread stops accepting data, it has either finished or will report an error.
            let _ = chunks.send(chunk.data).await;
        }
        if let Some(chunk) = answer.stderr {
            offsets[1] = chunk.offset + chunk.data.len() as u64;
            stderr.extend(chunk.data);
        }
        if answer.ended {
            break;
        }
    }
    drop(chunks);

    String::from_utf8_lossy(&stderr)
        .lines()
        .for_each(|line| errors.report(remuda_daemon::escape::line(line).into_owned()));

    let was_interrupted = results.exit.as_ref().is_none_or(|exit| exit.signal != 0);
    let written = join_copy_thread(writing).await;
    if written.is_err() {
        // Print any warning that was held back, because it may say where a replaced file is.
        errors.finish(false)?;
    }
    let (fetched, missing) = written.map_err(|error| match error.kind() {
        ErrorKind::UnexpectedEof if was_interrupted => Failure::other(
            "the host was interrupted while it collected the results; the files that it had finished were fetched, \
             and larger ones are missing",
        ),
        _ => copy_failure(&error),
    })?;
    if missing == 0 {
        reader.confirm_stored(&results.id).await;
    }
    errors.finish(missing > 0 || results.exit.as_ref().is_none_or(|exit| shell_status(exit) != 0))?;
    Ok(fetched.written)
}

/// Waits for a job to finish, and returns the command that collected its `--fetch` files on the worker. Also returns
/// `true` if one of the job's commands did not end by itself.
async fn wait_for_results(reader: &mut JobReader) -> Result<(JobCommand, bool), Failure> {
    let mut line = StatusLine::default();
    loop {
        let listed = reader.commands().await?;
        let mut own = listed.commands.iter().filter(|command| command.results.is_empty());
        let is_cut_short = own.any(|command| command.exit.as_ref().is_none_or(was_cut_short));
        match listed.commands.into_iter().find(|command| !command.results.is_empty() && !command.running) {
            Some(results) => return Ok((results, is_cut_short)),
            None if listed.over => {
                let job = &reader.key.job;
                let why = "a host keeps only the files that `run --fetch` names and has not fetched itself";
                return Err(Failure::NotFound(format!("{job} has left no results: {why}")));
            }
            None => line.show(&format!("waiting for {} to finish", reader.key.job)),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
