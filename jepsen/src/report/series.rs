//! Groups calls into time steps for the charts, with their results and latencies.
//!
//! A result is counted when it arrives, but its latency is plotted at the time of sending, so that a call delayed by a
//! fault appears within that fault. Timeouts and waiting acquires are excluded from latency, because they reflect the
//! client's timeout or the pool's load.

use super::faults::percentile;
use super::stored_run::{CallEnd, StoredRun, call_end, waits};

/// The maximum number of steps in a chart.
const MAX_STEPS: u64 = 300;
/// The round step lengths to choose from, in milliseconds.
const STEP_LENGTHS_MS: [u64; 12] =
    [100, 200, 250, 500, 1_000, 2_000, 5_000, 10_000, 30_000, 60_000, 300_000, 3_600_000];

/// The statistics of one time step.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Step {
    /// The number of calls that ended in this step, indexed by [`CallEnd`].
    pub(super) ended: [u32; 5],
    /// The median latency of the calls sent in this step, in nanoseconds.
    pub(super) p50: Option<u64>,
    /// The 99th percentile latency of the calls sent in this step, in nanoseconds.
    pub(super) p99: Option<u64>,
}

/// The statistics of all time steps of a run.
#[derive(Debug, Default)]
pub(super) struct Series {
    /// The length of a step, in nanoseconds.
    pub(super) length: u64,
    /// The steps from the start of the history to its end.
    pub(super) steps: Vec<Step>,
    /// The latencies of all timed calls, in ascending order.
    pub(super) times: Vec<u64>,
}

impl Series {
    /// Computes the counts and latencies of a run's calls.
    pub(super) fn of(stored: &StoredRun) -> Self {
        let fits = |millis: &&u64| stored.until / (**millis * 1_000_000) < MAX_STEPS;
        let length =
            STEP_LENGTHS_MS.iter().find(fits).unwrap_or(&STEP_LENGTHS_MS[STEP_LENGTHS_MS.len() - 1]) * 1_000_000;
        let place = |time: u64| usize::try_from(time / length).expect("a step's index fits in a usize");
        let mut steps = vec![Step::default(); place(stored.until) + 1];
        let mut times: Vec<Vec<u64>> = vec![Vec::new(); steps.len()];
        for op in &stored.ops {
            let Some(ended) = stored.ended(op) else { continue };
            let call_end = call_end(op);
            steps[place(ended)].ended[call_end as usize] += 1;
            if matches!(call_end, CallEnd::Changed | CallEnd::Read | CallEnd::Refused) && !waits(op) {
                times[place(op.invoked_at)].push(ended - op.invoked_at);
            }
        }
        for (step, times) in steps.iter_mut().zip(&mut times) {
            times.sort_unstable();
            (step.p50, step.p99) = (percentile(times, 50), percentile(times, 99));
        }
        let mut times = times.concat();
        times.sort_unstable();
        Self { length, steps, times }
    }

    /// Converts a step's call count to a rate per second.
    pub(super) fn per_second(&self, calls: u32) -> f64 {
        f64::from(calls) * 1e9 / self.length as f64
    }
}
