//! Generates one day of jobs, starting at midnight, for a CI fleet with 50 workers. The jobs are determined by a seed.
//!
//! | team | jobs |
//! |---|---|
//! | web | 330 pipelines of 2 to 8 jobs of 4 min, a third of them just after 9:00 and 13:30 |
//! | mobile | 110 pipelines of 1 to 5 jobs of 9 min, half of them for arm |
//! | data | 36 jobs of 70 min, half of them for a GPU |
//! | infra | 110 jobs of 2 min, around the clock |
//! | deploy | 40 urgent jobs of 2 min |
//! | solo | one person: 14 jobs of 5 min |
//! | bots | a flood of 600 jobs of 8 min at 10:00 |
//! | nightly | 800 jobs of 32 min at 2:00, too many for the night |

#![allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "times are drawn as floats")]

use crate::farm::{Farm, Job};
use crate::rng::Rng;

pub const MIN: u64 = 60;
pub const HOUR: u64 = 3_600;
pub const WORKERS: [(&str, u64); 3] = [("std", 36), ("gpu", 4), ("arm", 10)];
const X86: &[&str] = &["std", "gpu"];
const ANY: &[&str] = &["std", "gpu", "arm"];

/// Returns a uniform random number in the range (0, 1].
fn unit(rng: &mut Rng) -> f64 {
    (rng.below(1 << 32) + 1) as f64 / (1_u64 << 32) as f64
}

/// Returns a job duration drawn from a log-normal distribution with this median.
pub fn length(rng: &mut Rng, median: u64, spread: f64) -> u64 {
    let normal = (-2.0 * unit(rng).ln()).sqrt() * (std::f64::consts::TAU * unit(rng)).cos();
    (((normal * spread).exp() * median as f64) as u64).max(15)
}

pub fn between(rng: &mut Rng, from: u64, until: u64) -> u64 {
    from + rng.below(until - from)
}

/// Returns a pipeline's arrival time, either shortly after one of two peaks or at any time of the working day.
fn pipeline_arrival(rng: &mut Rng, peaks: [u64; 2]) -> u64 {
    if !rng.chance(350) {
        return between(rng, 8 * HOUR, 18 * HOUR + 30 * MIN);
    }
    peaks[rng.index(2)] + (-unit(rng).ln() * (8 * MIN) as f64) as u64
}

pub fn jobs(seed: u64) -> Vec<Job> {
    let rng = &mut Rng::new(seed);
    let mut jobs = Vec::new();
    let mut add =
        |team, (at, takes), kinds, priority| jobs.push(Job { priority, ..Job::of(team, at, takes).on(kinds) });

    for _ in 0..330 {
        let at = pipeline_arrival(rng, [9 * HOUR, 13 * HOUR + 30 * MIN]);
        (0..between(rng, 2, 9)).for_each(|_| add("web", (at + rng.below(5), length(rng, 4 * MIN, 0.6)), X86, 5));
    }
    for _ in 0..110 {
        let at = pipeline_arrival(rng, [9 * HOUR, 14 * HOUR]);
        for _ in 0..between(rng, 1, 6) {
            let kinds = if rng.chance(500) { &["arm"] } else { ANY };
            add("mobile", (at + rng.below(5), length(rng, 9 * MIN, 0.6)), kinds, 5);
        }
    }

    for _ in 0..36 {
        let kinds = if rng.chance(500) { &["gpu"] } else { X86 };
        add("data", (between(rng, 7 * HOUR, 20 * HOUR), length(rng, 70 * MIN, 0.4)), kinds, 5);
    }
    for (team, count, hours, median, priority) in
        [("infra", 110, (0, 24), 2, 5), ("deploy", 40, (8, 19), 2, 20), ("solo", 14, (9, 18), 5, 5)]
    {
        for _ in 0..count {
            add(team, (between(rng, hours.0 * HOUR, hours.1 * HOUR), length(rng, median * MIN, 0.6)), ANY, priority);
        }
    }

    (0..600).for_each(|number| add("bots", (10 * HOUR + number / 10, length(rng, 8 * MIN, 0.3)), X86, 5));
    (0..800).for_each(|number| add("nightly", (2 * HOUR + number / 5, length(rng, 32 * MIN, 0.3)), ANY, 0));
    jobs
}

/// Returns the median and the longest wait of a team's jobs that arrived between 8:00 and 19:00.
pub fn waits(farm: &Farm, team: &str) -> (u64, u64) {
    farm.waits(|job| job.team() == team && (8 * HOUR..19 * HOUR).contains(&job.at))
}

/// Counts the selected jobs that waited for more than a minute, and how many of them got an initial estimate within a
/// factor of two of their actual wait.
pub fn estimate_accuracy(farm: &Farm, of: impl Fn(&Job) -> bool) -> (usize, usize) {
    let waited = farm.jobs.iter().filter(|job| of(job)).filter_map(|job| Some((job.waited()?, job.estimated_wait)));
    let long: Vec<_> = waited.filter(|(waited, _)| *waited > MIN).collect();
    let is_near = |(waited, estimated_wait): &&(u64, Option<u64>)| {
        estimated_wait.is_some_and(|estimated_wait| estimated_wait * 2 >= *waited && estimated_wait <= waited * 2)
    };
    (long.len(), long.iter().filter(is_near).count())
}
