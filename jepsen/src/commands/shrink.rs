//! The `shrink` command, which finds the smallest set of faults that reproduces an invalid run.
//!
//! It removes halves of the schedule, then quarters, and finally single faults. A shorter schedule reproduces the
//! failure if one of the original checkers reports a violation in any of several tries. Timing varies between runs, so
//! the result includes the reproduction rate.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;

use super::child_run;
use crate::checker::verdict::Validity;
use crate::history::store::Store;
use crate::plan::options::StoredOptions;
use crate::plan::schedule::PlannedFault;

/// The options of the `shrink` command.
pub(crate) struct Options {
    /// The directory of the invalid run.
    pub(crate) run: PathBuf,
    /// The directory for the trial runs and the shortest schedule.
    pub(crate) store: PathBuf,
    /// How many times to run a schedule before concluding that it does not reproduce the failure.
    pub(crate) tries: u32,
}

/// Finds and stores the shortest failing schedule, and prints how often it fails.
pub(crate) fn run(options: &Options) -> Result<Validity> {
    let store = Store::open(&options.run)?;
    let stored = store.test()?.stored_options()?;
    let judges = judges(&store)?;
    ensure!(
        !judges.is_empty(),
        "the run in {} has no violations, so there is nothing to shrink",
        options.run.display()
    );
    eprintln!("{} faults, found by {}", stored.schedule.len(), judges.join(", "));

    std::fs::create_dir_all(&options.store)?;
    let once = |schedule: &[PlannedFault]| broken(options, &stored, schedule, &judges);
    let shortest = shorten(stored.schedule.clone(), |schedule| {
        for _ in 0..options.tries {
            if once(schedule)? {
                eprintln!("still broken with {} fault(s)", schedule.len());
                return Ok(true);
            }
        }
        Ok(false)
    })?;

    let mut times = 0;
    for _ in 0..options.tries {
        times += u32::from(once(&shortest)?);
    }

    let names: Vec<String> = shortest.iter().map(|planned| planned.fault.name()).collect();
    let scenario = json!({ "seed": stored.seed, "schedule": shortest, "judges": judges, "mutant": stored.mutant });
    let file = options.store.join("scenario.json");
    std::fs::write(&file, serde_json::to_vec_pretty(&scenario)?)?;
    println!("{} fault(s) break it in {times} of {} runs: {}", names.len(), options.tries, names.join(", "));
    println!("{}", file.display());
    Ok(if times > 0 { Validity::Valid } else { Validity::Unknown })
}

/// Returns the names of the checkers that find a stored run invalid.
fn judges(store: &Store) -> Result<Vec<String>> {
    let results = crate::checker::check(store)?;
    let broken = results.findings.into_iter().filter(|finding| finding.validity == Validity::Invalid);
    Ok(broken.map(|finding| finding.checker).collect())
}

/// Runs a schedule once, and returns `true` if one of the given checkers reports a violation.
fn broken(options: &Options, stored: &StoredOptions, schedule: &[PlannedFault], judges: &[String]) -> Result<bool> {
    let file = options.store.join("schedule.json");
    std::fs::write(&file, serde_json::to_vec(schedule)?)?;
    let run = text(&options.run)?;
    let file = text(&file)?;
    let planned: u64 = schedule.iter().map(|planned| planned.lasts + planned.quiet).sum();
    let limit = child_run::QUICK_RUN_TIMEOUT + Duration::from_millis(planned * 2);
    let ran = child_run::run(&["replay", run, "--schedule", file], &options.store.join("run"), &stored.mutant, limit)?;
    let findings = ran.results.iter().flat_map(|results| &results.findings);
    let mut broken = findings.filter(|finding| finding.validity == Validity::Invalid);
    Ok(broken.any(|finding| judges.contains(&finding.checker)))
}

fn text(path: &Path) -> Result<&str> {
    path.to_str().with_context(|| format!("the path {} is not valid UTF-8", path.display()))
}

/// Removes elements from `list` for as long as `fails` stays true. Assumes that it is true for the whole list.
fn shorten<T: Clone>(mut list: Vec<T>, mut fails: impl FnMut(&[T]) -> Result<bool>) -> Result<Vec<T>> {
    let mut size = list.len().div_ceil(2);
    while size > 0 {
        let mut from = 0;
        let before = list.len();
        while from < list.len() {
            let to = (from + size).min(list.len());
            let shorter = [&list[..from], &list[to..]].concat();
            if fails(&shorter)? {
                list = shorter;
            } else {
                from = to;
            }
        }
        // Repeat the single-element pass until it removes nothing, because one removal can make another element
        // unnecessary.
        size = if size > 1 { size.div_ceil(2) } else { usize::from(list.len() < before) };
    }
    Ok(list)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn result_is_minimal_and_still_fails() {
        let whole: Vec<u32> = (0..17).collect();
        let needed = |needs: &'static [u32]| move |list: &[u32]| Ok(needs.iter().all(|need| list.contains(need)));
        for needs in [&[3][..], &[0, 16], &[4, 5, 11], &[]] {
            assert_eq!(shorten(whole.clone(), needed(needs)).unwrap(), needs);
        }
        let either = |list: &[u32]| Ok(list.contains(&2) || list.contains(&9));
        assert_eq!(shorten(whole.clone(), either).unwrap().len(), 1);
        // Element 1 can be removed only after 5, and 6 only after 1.
        let chained = |list: &[u32]| {
            let has = |what| list.contains(&what);
            Ok(has(2) && (has(1) || !has(5)) && (has(6) || !has(1)))
        };
        assert_eq!(shorten(vec![1, 2, 5, 6], chained).unwrap(), [2]);
        let mut asked = 0;
        let all = shorten(whole.clone(), |_| {
            asked += 1;
            Ok(false)
        });
        assert_eq!(all.unwrap(), whole);
        assert!(asked < 60, "shrinking took {asked} runs for 17 faults that are all needed");
    }
}
