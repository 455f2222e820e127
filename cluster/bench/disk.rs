//! Measures sequential 2 KiB writes with fsync, which is the upper bound for any system that commits one entry at a
//! time.
//!
//! The file is preallocated, as a well-designed log is, so that a sync does not have to update the file's length.

use std::fs::File;
use std::io::{Seek as _, Write as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use remuda_measure::{LoadResult, Tally};

use crate::figure::{Benchmark, System, measured};
use crate::rows::Measurement;
use crate::sync_delay::SYNC_DELAY;

/// The size of each write, which matches a log entry with a few commands.
const WRITE_BYTES: usize = 2_048;
/// The number of writes that fit in the file before it wraps around.
const WRITES_PER_FILE: u64 = 4_096;

/// The disk under test, identified by a directory on it.
pub(crate) struct Disk {
    directory: PathBuf,
}

impl Disk {
    /// Creates a benchmark for the disk that holds `directory`.
    pub(crate) fn of(directory: &Path) -> Self {
        Self { directory: directory.to_owned() }
    }
}

impl System for Disk {
    fn measure(&mut self, figure: Benchmark, _clients: u32, time: Duration) -> Result<Measurement> {
        let delay = match figure {
            Benchmark::Sync => Duration::ZERO,
            Benchmark::SlowSync => SYNC_DELAY,
            _ => bail!("the disk does not support the {figure:?} benchmark"),
        };

        let path = self.directory.join("sync");
        let mut file = File::create(&path)?;
        let bytes = vec![7; WRITE_BYTES];
        let tally = Tally::default();
        for _ in 0..WRITES_PER_FILE {
            file.write_all(&bytes)?;
        }
        file.sync_all()?;
        let began = Instant::now();
        let mut made = 0;
        while began.elapsed() < time {
            if made % WRITES_PER_FILE == 0 {
                file.rewind()?;
            }
            let call = Instant::now();
            file.write_all(&bytes)?;
            std::thread::sleep(delay);
            file.sync_data()?;
            tally.succeeded("call", call.elapsed());
            made += 1;
        }
        let driven = LoadResult { took: began.elapsed(), made, not_begun: 0 };
        std::fs::remove_file(path)?;
        measured(&tally, driven, None)
    }
}
