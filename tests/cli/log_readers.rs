//! Tests that the cluster keeps serving when its logs go to a stalled reader, a closed pipe, a full disk or a file that
//! gets truncated.

use std::fs::File;
use std::io::{PipeReader, Read as _, Write as _};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Result, ensure};
use remuda_testbed::settings;
use remuda_tests::support::machine::until;
use rustix::fs::{OFlags, fcntl_setfl};
use rustix::process::Signal;

use crate::fixture::manual_cluster::{Cluster, figure};

/// The number of bytes after which to give up reading. It exceeds what a process buffers of its log.
const MAX_READ_BYTES: usize = 8 << 20;

/// Reads from the pipe until `text` has appeared.
fn read_until(reader: &mut PipeReader, text: &str) -> Result<()> {
    let mut read = Vec::new();
    while !String::from_utf8_lossy(&read).contains(text) {
        let mut buffer = [0; 1 << 16];
        let count = reader.read(&mut buffer)?;
        ensure!(count > 0 && read.len() < MAX_READ_BYTES, "{text:?} did not appear in the log");
        read.extend_from_slice(&buffer[..count]);
    }
    Ok(())
}

/// Reads about one line at a time, with pauses, for one second.
fn read_slowly(mut reader: PipeReader) -> Result<PipeReader> {
    fcntl_setfl(&reader, OFlags::NONBLOCK)?;
    for _ in 0..200 {
        // A follower may have logged nothing, in which case the non-blocking read fails harmlessly.
        ensure!(reader.read(&mut [0; 500]).map_or(true, |count| count > 0), "a replica has ended");
        std::thread::sleep(Duration::from_millis(5));
    }
    fcntl_setfl(&reader, OFlags::empty())?;
    Ok(reader)
}

#[test]
fn replicas_serve_whether_their_logs_are_read_or_not() -> Result<()> {
    let mut readers = Vec::new();
    let mut cluster = Cluster::start_with(3, &[], || {
        let (reader, writer) = std::io::pipe()?;
        readers.push(reader);
        Ok(Some(writer.into()))
    })?;
    let lost = |cluster: &Cluster| (1..=3).map(|id| cluster.lost(id)).collect::<Result<Vec<_>>>();
    // Nothing reads the logs yet.
    until("lines to be lost", || {
        cluster.serves()?;
        Ok(lost(&cluster)?.iter().any(|lost| *lost > 0))
    })?;
    let missing = lost(&cluster)?;
    let slow: Vec<_> = readers.into_iter().map(|reader| std::thread::spawn(|| read_slowly(reader))).collect();
    cluster.serves()?;
    let readers: Result<Vec<_>> = slow.into_iter().map(|reader| reader.join().unwrap()).collect();
    let mut readers = readers?;
    for (reader, _) in readers.iter_mut().zip(&missing).filter(|(_, missing)| **missing > 0) {
        read_until(reader, "log lines were lost")?;
    }
    // Close the read ends of the pipes.
    drop(readers);
    let before = lost(&cluster)?;
    cluster.serves()?;
    ensure!(lost(&cluster)? > before, "lost log lines must be counted");
    cluster.ends(&[Signal::TERM])
}

#[test]
fn replicas_and_agents_serve_while_the_disk_of_their_logs_is_full() -> Result<()> {
    let full = || Ok(Some(File::options().write(true).open("/dev/full")?.into()));
    let mut cluster = Cluster::start_with(3, &[], full)?;
    cluster.serves()?;
    ensure!((1..=3).all(|id| cluster.lost(id).is_ok_and(|lost| lost > 0)), "every replica must count its lost lines");
    cluster.types("printf '[[pool]]\\nname = \"default\"\\n' > pools.toml && remuda pool apply -f pools.toml")?;
    // The second agent logs to a pipe whose reader has exited, as with `| head -1`.
    let (reader, writer) = std::io::pipe()?;
    drop(reader);
    for (id, log) in [(1, full()?), (2, Some(Stdio::from(writer)))] {
        let admin = cluster.set.ports.executions(id + 10);
        cluster.start_agent(&format!("admin = {admin:?}\n{}", settings::worker("default", id)), log)?;
        let said = cluster.types(&format!("remuda run --pool default/w-{id} --wait 30s -- echo served"))?;
        ensure!(said == "served\n", "{said}");
        ensure!(figure(&admin, "remuda_agent_log_lines_lost_total")? > 0, "the agent must count its lost lines");
    }
    cluster.ends(&[Signal::TERM])
}

#[test]
fn truncated_log_restarts_without_a_hole() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let path = directory.path().join("server.log");
    let log = || std::fs::read_to_string(&path);
    // Redirect stderr to a file without append mode, like `2> server.log`.
    let mut cluster = Cluster::start_with(1, &["setsid"], || Ok(Some(File::create(&path)?.into())))?;
    until("the first lines", || Ok(log()?.contains("serving")))?;
    // Truncate the file like logrotate's `copytruncate`, then send the SIGHUP of a typical `postrotate` script.
    File::options().write(true).open(&path)?.set_len(0)?;
    cluster.set.replicas[0].signal(Signal::HUP)?;
    until("a line about that", || Ok(log()?.contains("SIGHUP")))?;
    ensure!(log()?.starts_with('{'), "the truncated log has null bytes before {:?}", log()?.trim_start_matches('\0'));
    cluster.types("remuda cluster status --check")?;
    // Some service managers send SIGTERM and SIGHUP together.
    cluster.ends(&[Signal::TERM, Signal::HUP])
}

#[test]
fn logging_works_with_a_non_blocking_stderr() -> Result<()> {
    let (mut reader, mut writer) = std::io::pipe()?;
    fcntl_setfl(&writer, OFlags::NONBLOCK)?;
    // Fill the pipe so that the first log line does not fit.
    while writer.write(&[b'\n'; 4096]).is_ok() {}
    let mut cluster = Cluster::start_with(1, &[], || Ok(Some(writer.try_clone()?.into())))?;
    drop(writer);
    cluster.serves()?;
    read_until(&mut reader, "serving")?;
    cluster.ends(&[Signal::TERM])
}
