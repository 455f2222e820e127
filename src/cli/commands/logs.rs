//! The `remuda logs` command, which prints the output of a running or finished job.
//!
//! It is read-only. The job never waits for this command, and Ctrl-C only stops the printing. `remote/reader.rs` finds
//! the job and fetches its output.

use std::collections::HashSet;
use std::process::ExitCode;
use std::time::Duration;

use remuda_client::execution::Output;
use remuda_wire::agent::v1::{ExitStatus, JobCommand};
use remuda_wire::v1::job::State;
use tokio::sync::mpsc;

use crate::args::{Context, LogsArgs};
use crate::commands::jobs;
use crate::commands::remote::exit_status::{EXIT_REMUDA_FAILED, exit_notes, exit_status_for_signal, shell_status};
use crate::commands::remote::output_writer::{self, OutputError, Stream};
use crate::commands::remote::reader::{JobReader, left_queue_error};
use crate::error::Failure;
use crate::output::{formatting, terminal};
use crate::signals::TerminationSignals;
use escape_filter::{EscapeFilter, RESET_STYLE};

mod escape_filter;

/// The interval at which a followed job is polled for new commands.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The number of bytes at the end of each stream in which `--tail` looks for lines.
const TAIL_SEARCH_BYTES: u64 = 8 << 20;
/// The maximum number of bytes in one write to a terminal. It keeps the backlog short when the user presses Ctrl-C.
const MAX_TERMINAL_WRITE_BYTES: usize = 16 << 10;
/// How long to wait, after a signal, for the terminal to accept the backlog and the reset of its colors.
const TERMINAL_RESET_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) async fn run_logs_command(context: &Context, args: LogsArgs) -> ExitCode {
    print_logs(context, &args).await.map_or_else(|failure| failure.report(), ExitCode::from)
}

/// Prints the job's output until it ends, our output is closed or a signal arrives. Returns the exit status for this
/// process.
async fn print_logs(context: &Context, args: &LogsArgs) -> Result<u8, Failure> {
    let mut signals = TerminationSignals::new()?;
    let (outputs, mut errors) = output_writer::start_output_writer();
    let mut printer = JobOutputPrinter::new(outputs);

    let mut is_lost = false;
    let mut finished_reader = None;
    let printed = async {
        let Some(mut reader) = JobReader::find(context.client()?, args.job.as_deref(), args.follow).await? else {
            is_lost = true;
            return Err(left_queue_error(args.job.as_deref()));
        };
        let status = print_job_output(&mut reader, args, &mut printer).await;
        is_lost = args.follow && reader.is_lost();
        finished_reader = (reader.has_read_main_command && args.tail.is_none()).then_some(reader);
        printer.reset_style().await.and(status)
    };

    let interrupted = tokio::select! {
        biased;
        signal = signals.next() => Ok(exit_status_for_signal(signal)),
        Some(error) = errors.recv() => status_after_write_error(&error),
        status = printed => {
            drop(printer);
            // The channel closes once all output has been written.
            return tokio::select! {
                error = errors.recv() => match (error, status) {
                    (Some(error), _) => status_after_write_error(&error),
                    (None, Err(failure)) if is_lost => {
                        failure.print();
                        Ok(EXIT_REMUDA_FAILED)
                    }
                    (None, status) => {
                        if let Some(reader) = finished_reader.as_mut().filter(|_| status.is_ok()) {
                            reader.confirm_stored("").await;
                        }
                        status
                    }
                },
                signal = signals.next() => {
                    let _ = tokio::time::timeout(TERMINAL_RESET_TIMEOUT, errors.recv()).await;
                    Ok(exit_status_for_signal(signal))
                }
            };
        }
    };

    if printer.assume_styled() {
        let reset = async {
            let _ = printer.reset_style().await;
            drop(printer);
            while errors.recv().await.is_some() {}
        };
        let _ = tokio::time::timeout(TERMINAL_RESET_TIMEOUT, reset).await;
    }
    interrupted
}

/// Converts an error from writing the output of `remuda logs` into that command's result. A closed pipe, as with
/// `| head`, counts as success.
fn status_after_write_error(error: &OutputError) -> Result<u8, Failure> {
    match error {
        OutputError::Closed(_) => Ok(0),
        OutputError::Failed(error) => {
            Err(Failure::other(format!("cannot write the job's output: {}", std::io::Error::from(*error))))
        }
    }
}

/// Prints the output of each of the job's commands, and returns the exit status for this process.
async fn print_job_output(
    reader: &mut JobReader,
    args: &LogsArgs,
    printer: &mut JobOutputPrinter,
) -> Result<u8, Failure> {
    let mut seen = HashSet::new();
    let mut is_whole = true;
    let commands = loop {
        let mut listed = reader.commands().await?;
        listed.commands.retain(|command| command.results.is_empty());
        let is_only_command = matches!(&listed.commands[..], [only] if only.id.is_empty());
        let new: Vec<_> = listed.commands.iter().filter(|command| seen.insert(command.id.clone())).collect();

        for command in &new {
            if !is_only_command || terminal::stderr_is_terminal() {
                printer.note(&format!("$ {}", jobs::format_command(&command.command))).await?;
            }
            match print_command_output(reader, command, args, printer).await {
                Err(failure) if args.follow && reader.is_lost() => {
                    printer.note(&format!("remuda: {}", failure.message())).await?;
                    return Ok(EXIT_REMUDA_FAILED);
                }
                printed => is_whole &= printed?,
            }
        }

        // List the commands once more after the last output, to get their exit statuses.
        if !args.follow || (listed.over && new.is_empty()) {
            break listed.commands;
        }
        if new.is_empty() {
            tokio::time::sleep(if is_only_command { POLL_INTERVAL / 10 } else { POLL_INTERVAL }).await;
        }
    };

    let own = commands.iter().find(|command| command.id.is_empty()).and_then(|command| command.exit.as_ref());
    // Commands that ran concurrently report the same out-of-memory kills, so mention them only once.
    let any_oom =
        commands.iter().rev().filter_map(|command| command.exit.as_ref()).find(|exit| exit.out_of_memory.is_some());
    let other = any_oom.filter(|_| own.is_none_or(|own| own.out_of_memory.is_none()));
    for note in own.into_iter().chain(other).flat_map(exit_notes) {
        printer.note(&note).await?;
    }

    let is_incomplete = |exit: &ExitStatus| exit.output_left_open;
    let mut printed_exits = commands.iter().filter(|command| command.readable).filter_map(|it| it.exit.as_ref());
    if !own.into_iter().chain(other).any(is_incomplete) && printed_exits.any(is_incomplete) {
        printer.note(&format!("remuda: {}", jobs::OUTPUT_LEFT_OPEN)).await?;
    }

    let job = reader.job().await.filter(|job| job.state() != State::Running);
    if let Some(job) = job.as_ref().filter(|job| terminal::stderr_is_terminal() && job.state() != State::Succeeded) {
        printer.note(&format!("remuda: {}", jobs::describe_job_ending(job))).await?;
    }

    let status = match job.as_ref().map(|job| (job.state(), job.exit_code)) {
        _ if !args.follow => 0,
        Some((State::Stopped | State::Lost | State::Expired, _)) => EXIT_REMUDA_FAILED,
        // A CI runner exits with 0 even if its job has failed.
        Some((State::Failed, Some(0))) => 1,
        Some((State::Failed, None)) => own.map_or(EXIT_REMUDA_FAILED, shell_status).max(1),
        Some((_, Some(code))) => u8::try_from(code).unwrap_or(EXIT_REMUDA_FAILED),
        Some((State::Succeeded, None)) => 0,
        _ => own.map_or(EXIT_REMUDA_FAILED, shell_status),
    };
    Ok(if status == 0 && !is_whole && args.tail.is_none() { EXIT_REMUDA_FAILED } else { status })
}

/// Prints one command's output. Returns `false` if the host has lost some of it.
async fn print_command_output(
    reader: &mut JobReader,
    command: &JobCommand,
    args: &LogsArgs,
    printer: &mut JobOutputPrinter,
) -> Result<bool, Failure> {
    if !command.readable {
        printer.note("remuda: this command's output was not kept; it went only to its caller").await?;
        // Only the main command's output is always meant to be kept.
        return Ok(!command.id.is_empty());
    }

    let mut ends = [command.stdout_bytes, command.stderr_bytes];
    let mut may_grow = command.running && args.follow;
    let mut is_whole = true;
    let mut offsets = if args.tail.is_some() { ends.map(|end| end.saturating_sub(TAIL_SEARCH_BYTES)) } else { [0; 2] };
    // With `--tail`, buffer the output until it is known which lines are the last.
    let mut tail = args.tail.map(|lines| (lines, Vec::new()));

    loop {
        let is_caught_up = offsets[0] >= ends[0] && offsets[1] >= ends[1];
        let is_enough = is_caught_up && command.running && !args.follow;
        let answer = if is_enough {
            None
        } else {
            Some(reader.read_in_order(&command.id, offsets, is_caught_up && tail.is_none()).await?)
        };
        let (pieces, ended) = answer.map_or((Vec::new(), true), |answer| (answer.pieces, answer.ended));
        let has_no_data = pieces.is_empty();

        if let Some((lines, held)) = tail.take_if(|_| is_caught_up || has_no_data) {
            let sizes = bytes_per_stream(&held);
            let last = last_lines_of_each_stream(held, lines);
            for ((kept, size), end) in bytes_per_stream(&last).into_iter().zip(sizes).zip(ends) {
                if lines > 0 && kept == size && size < end {
                    let size = formatting::format_size(size);
                    printer.note(&format!("remuda: --tail could read only the last {size} of the output")).await?;
                }
            }

            for (stream, data) in last {
                printer.print(stream, data).await?;
            }
        }

        let chunks =
            pieces.into_iter().flat_map(|piece| [(Stream::Stdout, piece.stdout), (Stream::Stderr, piece.stderr)]);
        for (stream, chunk) in chunks.filter_map(|(stream, chunk)| Some((stream, chunk?))) {
            let offset = &mut offsets[usize::from(stream == Stream::Stderr)];
            let missed = chunk.offset.saturating_sub(*offset);
            *offset = chunk.offset + chunk.data.len() as u64;

            if let Some((_, held)) = &mut tail {
                held.push((stream, chunk.data));
                continue;
            }
            if missed > 0 {
                is_whole = false;
                printer
                    .note(&format!(
                        "remuda: {} are left out here: the host keeps only the end of the output",
                        formatting::format_size(missed)
                    ))
                    .await?;
            }
            printer.print(stream, chunk.data).await?;
        }

        if ended && std::mem::take(&mut may_grow) {
            // Only the final size shows whether the end is missing, as after a full disk.
            let listed = reader.commands().await?.commands;
            ends = listed.iter().find(|it| it.id == command.id).map_or(ends, |it| [it.stdout_bytes, it.stderr_bytes]);
        } else if ended || (has_no_data && !args.follow) {
            break;
        }
    }

    let missed = ends[0].saturating_sub(offsets[0]) + ends[1].saturating_sub(offsets[1]);
    if missed > 0 {
        let missed = formatting::format_size(missed);
        printer.note(&format!("remuda: the host could not store the last {missed} of the output")).await?;
    }
    Ok(is_whole && missed == 0)
}

/// Returns the number of bytes of standard output and of standard error in these pieces.
fn bytes_per_stream(pieces: &[(Stream, Vec<u8>)]) -> [u64; 2] {
    [Stream::Stdout, Stream::Stderr]
        .map(|stream| pieces.iter().filter(|(of, _)| *of == stream).map(|(_, data)| data.len() as u64).sum())
}

/// Trims interleaved pieces of output to the last `lines` lines of each stream.
fn last_lines_of_each_stream(mut pieces: Vec<(Stream, Vec<u8>)>, lines: usize) -> Vec<(Stream, Vec<u8>)> {
    for stream in [Stream::Stdout, Stream::Stderr] {
        let mut own: Vec<_> = pieces.iter_mut().filter(|(of, _)| *of == stream).map(|(_, data)| data).collect();
        let whole: Vec<u8> = own.iter().flat_map(|data| data.iter().copied()).collect();
        let mut surplus = whole.len() - last_lines(&whole, lines).len();
        for data in &mut own {
            surplus -= data.drain(..surplus.min(data.len())).len();
        }
    }
    pieces.retain(|(_, data)| !data.is_empty());
    pieces
}

/// Returns the last `lines` lines of `data`. A final line without a newline counts as one.
fn last_lines(data: &[u8], lines: usize) -> &[u8] {
    let last = data.split_inclusive(|byte| *byte == b'\n').rev().take(lines);
    &data[data.len() - last.map(<[u8]>::len).sum::<usize>()..]
}

/// Writes a job's output and our own notes in order. On a terminal, control sequences other than colors are removed,
/// because the job may be someone else's, and the job's colors do not extend to our notes.
struct JobOutputPrinter {
    outputs: mpsc::Sender<Output>,
    filters: [Option<EscapeFilter>; 2],
    /// Whether the last output written to the terminal ended with a newline.
    at_line_start: bool,
}

impl JobOutputPrinter {
    fn new(outputs: mpsc::Sender<Output>) -> Self {
        let filters = [terminal::stdout_is_terminal(), terminal::stderr_is_terminal()]
            .map(|shows| shows.then(EscapeFilter::default));
        Self { outputs, filters, at_line_start: true }
    }

    async fn print(&mut self, stream: Stream, data: Vec<u8>) -> Result<(), Failure> {
        let Some(filter) = &mut self.filters[usize::from(stream == Stream::Stderr)] else {
            return send(&self.outputs, stream, data).await;
        };
        for part in data.chunks(MAX_TERMINAL_WRITE_BYTES) {
            let part = filter.sanitize(part);
            self.at_line_start = part.last().map_or(self.at_line_start, |last| *last == b'\n');
            send(&self.outputs, stream, part).await?;
        }
        Ok(())
    }

    async fn note(&mut self, text: &str) -> Result<(), Failure> {
        self.reset_style().await?;
        let begin = if std::mem::replace(&mut self.at_line_start, true) { "" } else { "\n" };
        let line = format!("{begin}{}\n", remuda_daemon::escape::line(text));
        send(&self.outputs, Stream::Stderr, line.into_bytes()).await
    }

    /// Restores the terminal's default colors if the job's output has changed them.
    async fn reset_style(&mut self) -> Result<(), Failure> {
        for (stream, filter) in [Stream::Stdout, Stream::Stderr].into_iter().zip(&mut self.filters) {
            if filter.as_mut().is_some_and(|filter| std::mem::take(&mut filter.is_styled)) {
                send(&self.outputs, stream, RESET_STYLE.to_vec()).await?;
            }
        }
        Ok(())
    }

    /// Forces the next [`Self::reset_style`] to reset the terminal's colors. Ctrl-C discards output that the terminal
    /// has not shown yet, which may include the job's own reset. Returns `false` if we do not write to a terminal.
    fn assume_styled(&mut self) -> bool {
        self.filters.iter_mut().flatten().for_each(|filter| filter.is_styled = true);
        self.filters.iter().any(Option::is_some)
    }
}

async fn send(outputs: &mpsc::Sender<Output>, stream: Stream, data: Vec<u8>) -> Result<(), Failure> {
    let output = if stream == Stream::Stdout { Output::Stdout(data) } else { Output::Stderr(data) };
    outputs.send(output).await.map_err(|_| Failure::StdoutClosed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_lines_matches_tail() {
        let last = |text: &'static str, lines| std::str::from_utf8(last_lines(text.as_bytes(), lines)).unwrap();
        assert_eq!([0, 1, 2, 9].map(|lines| last("a\nb\nc", lines)), ["", "c", "b\nc", "a\nb\nc"]);
        assert_eq!([last("a\n\n", 1), last("", 1)], ["\n", ""]);
    }
}
