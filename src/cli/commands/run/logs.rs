//! The `remuda logs` command, which prints the output of a running or finished job.
//!
//! It is read-only. The job never waits for this command, and Ctrl-C only stops the printing. `reader.rs` finds the job
//! and fetches its output.

use std::collections::HashSet;
use std::process::ExitCode;
use std::time::Duration;

use remuda_client::execution::Output;
use remuda_wire::agent::v1::JobCommand;
use remuda_wire::v1::job::State;
use tokio::sync::mpsc;

use super::escape_filter::EscapeFilter;
use super::exit_status::{EXIT_REMUDA_FAILED, exit_status_for_signal, explain_start_failure, shell_status};
use super::output_writer::{self, OutputError, Stream};
use super::reader::JobReader;
use crate::args::{Context, LogsArgs};
use crate::commands::jobs;
use crate::error::Failure;
use crate::output::{formatting, terminal};
use crate::signals::TerminationSignals;

/// The interval at which a followed job is polled for new commands.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The number of bytes at the end of each stream in which `--tail` looks for lines.
const TAIL_SEARCH_BYTES: u64 = 8 << 20;

pub(crate) async fn run_logs_command(context: &Context, args: LogsArgs) -> ExitCode {
    let shown = async {
        let mut signals = TerminationSignals::new()?;
        let (outputs, mut errors) = output_writer::start_output_writer();
        let shown = async move {
            let reader = JobReader::find(context.client()?, args.job.as_deref(), args.follow).await?;
            print_job_output(reader, &args, &mut JobOutputPrinter::new(outputs)).await
        };
        let mut shown = std::pin::pin!(shown);
        let mut ended = None;
        loop {
            tokio::select! {
                status = &mut shown, if ended.is_none() => ended = Some(status),
                // The channel closes once all output has been written.
                error = errors.recv() => match error {
                    Some(OutputError::Closed(_)) => return Ok(0),
                    Some(OutputError::Failed(error)) => {
                        return Err(Failure::other(format!("cannot write the job's output: {}", std::io::Error::from(error))));
                    }
                    None => return ended.unwrap_or(Err(Failure::StdoutClosed)),
                },
                signal = signals.next() => return Ok(exit_status_for_signal(signal)),
            }
        }
    };
    shown.await.map_or_else(|failure| failure.report(), ExitCode::from)
}

/// Prints the output of each of the job's commands, and returns the exit status for this process.
async fn print_job_output(
    mut reader: JobReader,
    args: &LogsArgs,
    printer: &mut JobOutputPrinter,
) -> Result<u8, Failure> {
    let mut seen = HashSet::new();
    let commands = loop {
        let mut listed = match reader.commands().await {
            Err(failure) if args.follow && reader.is_lost() => {
                failure.print();
                return Ok(EXIT_REMUDA_FAILED);
            }
            listed => listed?,
        };
        listed.commands.retain(|command| command.results.is_empty());
        let is_only_command = matches!(&listed.commands[..], [only] if only.id.is_empty());
        let new: Vec<_> = listed.commands.iter().filter(|command| seen.insert(command.id.clone())).collect();
        for command in &new {
            if !is_only_command || terminal::stderr_is_terminal() {
                printer.note(&format!("$ {}", jobs::format_command(&command.command))).await?;
            }
            match print_command_output(&mut reader, command, args, printer).await {
                Err(failure) if args.follow && reader.is_lost() => {
                    printer.note(&format!("remuda: {}", failure.message())).await?;
                    return Ok(EXIT_REMUDA_FAILED);
                }
                printed => printed?,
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
    own.into_iter().for_each(explain_start_failure);
    let job = reader.job().await.filter(|job| job.state() != State::Running);
    if let Some(job) = job.as_ref().filter(|job| terminal::stderr_is_terminal() && job.state() != State::Succeeded) {
        printer.note(&format!("remuda: {}", jobs::describe_job_ending(job))).await?;
    }
    Ok(match job.as_ref().map(|job| (job.state(), job.exit_code)) {
        _ if !args.follow => 0,
        Some((State::Stopped | State::Lost | State::Expired, _)) => EXIT_REMUDA_FAILED,
        Some((_, Some(code))) => u8::try_from(code).unwrap_or(EXIT_REMUDA_FAILED),
        Some((State::Succeeded, None)) => 0,
        _ => own.map_or(EXIT_REMUDA_FAILED, shell_status),
    })
}

async fn print_command_output(
    reader: &mut JobReader,
    command: &JobCommand,
    args: &LogsArgs,
    printer: &mut JobOutputPrinter,
) -> Result<(), Failure> {
    if !command.readable {
        return printer.note("remuda: this command's output was not kept; it went only to its caller").await;
    }
    let ends = [command.stdout_bytes, command.stderr_bytes];
    let mut offsets = if args.tail.is_some() { ends.map(|end| end.saturating_sub(TAIL_SEARCH_BYTES)) } else { [0; 2] };
    // With `--tail`, buffer the output until it is known which lines are the last.
    let mut tail = args.tail.map(|lines| (lines, [Vec::new(), Vec::new()]));
    loop {
        let is_caught_up = offsets[0] >= ends[0] && offsets[1] >= ends[1];
        let is_enough = is_caught_up && command.running && !args.follow;
        let answer = if is_enough {
            None
        } else {
            Some(reader.read(&command.id, offsets, is_caught_up && tail.is_none()).await?)
        };
        let (chunks, ended) =
            answer.map_or(([None, None], true), |answer| ([answer.stdout, answer.stderr], answer.ended));
        let has_no_data = chunks == [None, None];
        if let Some((lines, held)) = tail.take_if(|_| is_caught_up || has_no_data) {
            for (stream, data) in [Stream::Stdout, Stream::Stderr].into_iter().zip(held) {
                printer.print(stream, last_lines(&data, lines).to_vec()).await?;
            }
        }
        for (at, stream, chunk) in [Stream::Stdout, Stream::Stderr]
            .into_iter()
            .zip(chunks)
            .enumerate()
            .filter_map(|(at, (stream, chunk))| Some((at, stream, chunk?)))
        {
            let missed = chunk.offset.saturating_sub(offsets[at]);
            offsets[at] = chunk.offset + chunk.data.len() as u64;
            if let Some((_, held)) = &mut tail {
                held[at].extend(chunk.data);
                continue;
            }
            if missed > 0 {
                printer
                    .note(&format!(
                        "remuda: {} are left out here: the host keeps only the end of the output",
                        formatting::format_size(missed)
                    ))
                    .await?;
            }
            printer.print(stream, chunk.data).await?;
        }
        if ended || (has_no_data && !args.follow) {
            return Ok(());
        }
    }
}

/// Returns the last `lines` lines of `data`. A final line without a newline counts as one.
fn last_lines(data: &[u8], lines: usize) -> &[u8] {
    let last = data.split_inclusive(|byte| *byte == b'\n').rev().take(lines);
    &data[data.len() - last.map(<[u8]>::len).sum::<usize>()..]
}

/// Writes a job's output and our own notes in order. On a terminal, control sequences other than colors are removed,
/// because the job may be someone else's.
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

    async fn print(&mut self, stream: Stream, mut data: Vec<u8>) -> Result<(), Failure> {
        if let Some(filter) = &mut self.filters[usize::from(stream == Stream::Stderr)] {
            data = filter.sanitize(&data);
            self.at_line_start = data.last().map_or(self.at_line_start, |last| *last == b'\n');
        }
        let output = if stream == Stream::Stdout { Output::Stdout(data) } else { Output::Stderr(data) };
        self.outputs.send(output).await.map_err(|_| Failure::StdoutClosed)
    }

    async fn note(&mut self, text: &str) -> Result<(), Failure> {
        let begin = if std::mem::replace(&mut self.at_line_start, true) { "" } else { "\n" };
        let line = format!("{begin}{}\n", remuda_daemon::escape::line(text));
        self.outputs.send(Output::Stderr(line.into_bytes())).await.map_err(|_| Failure::StdoutClosed)
    }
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
