//! Damage faults, which corrupt the files of one replica.
//!
//! A damaged replica may stop, or continue and repair itself from the others. It must never serve corrupt data, which
//! the checkers would detect.
//!
//! If the replica refuses to start, it gets its undamaged files back, as if from a mirror. That is safe because it has
//! acknowledged nothing in between. If it does start, it keeps the damage and may exit at any later time.
//!
//! # Invariants
//! * At most one replica of three, or two of five, is damaged or lost.

use std::fs::{File, OpenOptions};
use std::io::Read as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use serde_json::{Value, json};

use super::{Nemesis, skipped};
use crate::cluster::sandbox::run_tool;
use crate::plan::schedule::PlannedFault;
use crate::plan::seed::RandomStream;

/// The way in which a file is corrupted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Corruption {
    /// One bit is flipped.
    Flip,
    /// The file is truncated.
    Cut,
    /// A region is reverted to its earlier contents.
    Old,
}

/// The kind of file to corrupt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DamageTarget {
    /// A file of the Raft log.
    Log,
    /// A file of the state database.
    State,
    /// A file of the newest snapshot.
    Snapshot,
}

/// How long to wait for suitable files. The first snapshot takes a few hundred entries, and only a snapshot writes the
/// state's files.
const FILE_WAIT_TIMEOUT: Duration = Duration::from_secs(90);
/// How long a restarted replica has to either reject its files or start serving.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(30);
/// The size of a region that is reverted, in bytes.
const REGION_BYTES: usize = 16 << 10;
/// The message that a replica logs when it starts serving.
const SERVING_MESSAGE: &str = "serving";
/// The maximum length of the replica's error message that is recorded, in characters.
const MESSAGE_CHARS_MAX: usize = 300;

/// A copy of a region of a file.
struct FileRegion {
    file: PathBuf,
    from: u64,
    bytes: Vec<u8>,
}

impl Nemesis<'_> {
    pub(super) async fn damage(
        &mut self,
        planned: &PlannedFault,
        leader: u64,
        corruption: Corruption,
        target: DamageTarget,
    ) -> Result<Value> {
        let Some(id) = self.pick_victim(leader) else {
            return Ok(skipped(leader, "one more damaged replica would be one too many"));
        };

        let mut stream = planned.stream();
        let data = self.replica(id).disk.mount().join("data/replica");
        let backup = self.replica(id).disk.mount().join("sound");

        let began = Instant::now();
        // Ignore errors, because a running replica keeps creating and deleting files.
        while files(&data, target).unwrap_or_default().is_empty() && began.elapsed() < FILE_WAIT_TIMEOUT {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }

        let mut before = if corruption == Corruption::Old {
            copy_tail_regions(&data, target).unwrap_or_default()
        } else {
            Vec::new()
        };
        tokio::time::sleep(Duration::from_millis(planned.lasts)).await;
        while corruption == Corruption::Old && !before.iter().any(has_changed) && began.elapsed() < FILE_WAIT_TIMEOUT {
            // The copied files may have been replaced, for example by a snapshot, and would then never change.
            before = copy_tail_regions(&data, target).unwrap_or_default();
            tokio::time::sleep(Duration::from_millis(100)).await;
        }

        self.replica(id).process.kill()?;
        run_tool(&format!("cp -a {} {}", data.display(), backup.display()))?;
        let change = match corruption {
            Corruption::Old => before.iter().find(|part| has_changed(part)).map_or(Ok(None), revert_region)?,
            Corruption::Flip | Corruption::Cut => corrupt_file(&data, corruption, target, &mut stream)?,
        };

        let log_offset = self.replica(id).process.log_size();
        self.replica(id).process.start()?;
        let outcome = self.wait_for_startup(id, log_offset).await?;
        let output = self.replica(id).process.log_since(log_offset)?;

        if outcome == "stopped" {
            let process = &mut self.replica(id).process;
            process.kill()?;
            std::fs::remove_dir_all(&data)?;
            std::fs::rename(&backup, &data)?;
            // Sync the restored files, so that they survive the next power cut.
            run_tool(&format!("sync --file-system {}", data.display()))?;
            process.start()?;
        } else {
            std::fs::remove_dir_all(&backup)?;
            self.replica(id).damaged |= change.is_some();
        }

        let last = output.lines().rfind(|line| line.contains("rror")).unwrap_or_default();
        let last: String =
            if outcome == "stopped" { last.chars().take(MESSAGE_CHARS_MAX).collect() } else { String::new() };
        let effective = change.is_some() && outcome != "undecided";
        Ok(json!({ "target": id, "effective": effective, "spoilt": change, "replica": outcome, "saying": last }))
    }

    /// Picks the replica to damage: one that is already damaged, or else a follower if the cluster can afford to lose
    /// one.
    fn pick_victim(&self, leader: u64) -> Option<u64> {
        let damaged_replica = self.cluster.replicas.iter().find(|replica| replica.damaged && !replica.lost);
        let lost = self.cluster.replicas.iter().filter(|replica| replica.lost).count();
        let spare = (self.cluster.replicas.len() - 1) / 2 > lost;
        damaged_replica.map(|replica| replica.id).or_else(|| spare.then(|| self.follower(leader)))
    }

    /// Waits for a restarted replica to either stop or serve, and returns which it did.
    async fn wait_for_startup(&mut self, id: u64, log_offset: u64) -> Result<&'static str> {
        let began = Instant::now();
        while began.elapsed() < STARTUP_TIMEOUT {
            let process = &mut self.replica(id).process;
            if process.ended().is_some() {
                return Ok("stopped");
            }
            if process.log_since(log_offset)?.contains(SERVING_MESSAGE) {
                return Ok("serves");
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Ok("undecided")
    }
}

/// Lists the data files of `target`, skipping the databases' informational files.
fn files(data: &Path, target: DamageTarget) -> Result<Vec<PathBuf>> {
    let directory = match target {
        DamageTarget::Log => data.join("log"),
        DamageTarget::State => newest(&data.join("state"), "db-")?,
        DamageTarget::Snapshot => newest(&data.join("state"), "snap-")?,
    };
    if !directory.is_dir() {
        return Ok(Vec::new());
    }
    let mut files = Vec::new();
    collect(&directory, &mut files)?;
    files.sort();
    Ok(files)
}

fn collect(directory: &Path, files: &mut Vec<PathBuf>) -> Result<()> {
    for entry in std::fs::read_dir(directory)? {
        let path = entry?.path();
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        if path.is_dir() {
            collect(&path, files)?;
        } else if !name.starts_with("LO")
            && !name.starts_with("OPTIONS")
            && path.metadata().is_ok_and(|of| of.len() > 0)
        {
            files.push(path);
        }
    }
    Ok(())
}

/// Returns the directory with `prefix` that sorts last, or a nonexistent path if there is none.
fn newest(directory: &Path, prefix: &str) -> Result<PathBuf> {
    let mut found = directory.join("none");
    let mut last = String::new();
    for entry in std::fs::read_dir(directory)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if name.starts_with(prefix) && name > last {
            found = directory.join(&name);
            last = name;
        }
    }
    Ok(found)
}

/// Reads a file without its trailing preallocated zeros.
fn read_without_padding(file: &Path) -> Result<Vec<u8>> {
    let mut bytes = std::fs::read(file)?;
    bytes.truncate(bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1));
    Ok(bytes)
}

fn last_two_components(file: &Path) -> String {
    let parts: Vec<_> = file.iter().rev().take(2).map(|part| part.to_string_lossy().into_owned()).collect();
    parts.into_iter().rev().collect::<Vec<_>>().join("/")
}

/// Flips a bit in or truncates a random file. Returns a description of the change, or `None` if there is no suitable
/// file.
fn corrupt_file(
    data: &Path,
    corruption: Corruption,
    target: DamageTarget,
    stream: &mut RandomStream,
) -> Result<Option<Value>> {
    let mut files = files(data, target)?;
    while !files.is_empty() {
        let file = files.swap_remove(stream.index(files.len()));
        let bytes = read_without_padding(&file)?;
        if bytes.is_empty() {
            continue;
        }

        let at = stream.below(bytes.len() as u64);
        let open = OpenOptions::new().write(true).open(&file)?;
        if corruption == Corruption::Cut {
            open.set_len(at)?;
            let gone = bytes.len() as u64 - at;
            return Ok(Some(json!({ "file": last_two_components(&file), "bytesGone": gone })));
        }

        let byte = bytes[usize::try_from(at)?] ^ (1 << stream.below(8));
        open.write_all_at(&[byte], at)?;
        return Ok(Some(json!({ "file": last_two_components(&file), "bitAt": at })));
    }
    Ok(None)
}

/// Copies the region around the current end of each file, where the next writes will land.
fn copy_tail_regions(data: &Path, target: DamageTarget) -> Result<Vec<FileRegion>> {
    let end = |file: PathBuf| {
        let length = read_without_padding(&file)?.len();
        let from = (length - length.min(REGION_BYTES / 4)) as u64;
        let bytes = read_region(&file, from)?;
        Ok(FileRegion { file, from, bytes })
    };
    files(data, target)?.into_iter().map(end).collect()
}

/// Reads a region of a file, padding it with zeros beyond the end.
fn read_region(file: &Path, from: u64) -> Result<Vec<u8>> {
    let mut bytes = vec![0; REGION_BYTES];
    let opened = File::open(file).with_context(|| file.display().to_string())?;
    let read = opened.read_at(&mut bytes, from)?;
    bytes[read..].fill(0);
    Ok(bytes)
}

/// Returns `true` if the region has changed since it was copied. Returns `false` if the file is gone.
fn has_changed(before: &FileRegion) -> bool {
    read_region(&before.file, before.from).is_ok_and(|now| now != before.bytes)
}

/// Reverts a region to its copy. Returns a description of the change, or `None` if nothing changed or the file is gone.
fn revert_region(part: &FileRegion) -> Result<Option<Value>> {
    let Ok(mut file) = OpenOptions::new().read(true).write(true).open(&part.file) else { return Ok(None) };
    let mut now = Vec::new();
    file.read_to_end(&mut now)?;
    let from = usize::try_from(part.from)?.min(now.len());
    let until = (from + part.bytes.len()).min(now.len());
    let old = &part.bytes[..until - from];
    let changed = now[from..until].iter().zip(old).filter(|(now, old)| now != old).count();
    file.write_all_at(old, part.from)?;
    Ok((changed > 0).then(|| json!({ "file": last_two_components(&part.file), "bytesAsBefore": changed })))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::seed::Seed;

    fn directory() -> tempfile::TempDir {
        let directory = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(directory.path().join("log")).unwrap();
        std::fs::write(directory.path().join("log/LOG"), "for people").unwrap();
        std::fs::write(directory.path().join("log/000001.log"), [[7; 1000], [0; 1000]].concat()).unwrap();
        directory
    }

    #[test]
    fn corrupts_only_written_data() {
        for seed in 0..20 {
            let directory = directory();
            let data = directory.path();
            let file = directory.path().join("log/000001.log");
            let mut stream = Seed(seed).stream("damage");
            assert!(corrupt_file(data, Corruption::Flip, DamageTarget::Log, &mut stream).unwrap().is_some());
            let bytes = std::fs::read(&file).unwrap();
            let bits: u32 = bytes[..1000].iter().map(|byte| (byte ^ 7).count_ones()).sum();
            assert_eq!((bits, bytes.len()), (1, 2000));
            assert!(corrupt_file(data, Corruption::Cut, DamageTarget::Log, &mut stream).unwrap().is_some());
            assert!(std::fs::metadata(&file).unwrap().len() < 1000);
            assert_eq!(std::fs::read(data.join("log/LOG")).unwrap(), b"for people");
        }
    }

    #[test]
    fn reverting_a_region_discards_later_writes() {
        let directory = directory();
        let file = directory.path().join("log/000001.log");
        let part = copy_tail_regions(directory.path(), DamageTarget::Log).unwrap().remove(0);
        assert!(!has_changed(&part) && revert_region(&part).unwrap().is_none(), "nothing was written since");
        std::fs::write(&file, [[7; 1000], [8; 1000]].concat()).unwrap();
        assert!(has_changed(&part));
        let change = revert_region(&part).unwrap().unwrap();
        assert_eq!(change["bytesAsBefore"], 1000);
        assert_eq!(std::fs::read(&file).unwrap(), [[7; 1000], [0; 1000]].concat());
    }
}
