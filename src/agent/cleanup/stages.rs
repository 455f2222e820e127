//! Groups the steps of a cleaning plan into stages, so that independent steps can run concurrently.
//!
//! Leftovers are removed only after the processes that could create them have ended. The steps that remove files, IPC
//! objects and sockets are then independent of each other, so they start together if they are adjacent in the plan.
//! Every other step is a stage of its own.
//!
//! ```text
//!   stop ──> strays ──> mounts ──> ┬─ files ──> temp ─┬──> hooks, reset ──> baseline
//!                                  ├─ ipc ────────────┤
//!                                  └─ sockets ────────┘
//! ```
//!
//! # Invariants
//!
//! * A step starts only after all steps of earlier stages have ended.
//! * `files` and `temp` never run concurrently, because both move files into the same `aside` directory and check that
//!   it is empty.

use std::ops::Range;

use remuda_wire::v1::Step;
use remuda_wire::v1::step::Kind;

/// A group of cleaning steps that may overlap. Each inner list, or lane, holds the plan indices of steps that run one
/// after another, and the lanes run concurrently.
pub(super) type ConcurrentSteps = Vec<Vec<usize>>;

/// Returns the number of the lane in which this kind of cleaning step runs. A lane is a sequence of steps that may run
/// concurrently with other lanes. `None` means that the step must run alone.
fn lane_for_step_kind(kind: Kind) -> Option<usize> {
    match kind {
        Kind::Files | Kind::Temp => Some(0),
        Kind::Ipc => Some(1),
        Kind::Sockets => Some(2),
        Kind::Stop
        | Kind::Strays
        | Kind::Mounts
        | Kind::Hook
        | Kind::Reset
        | Kind::Root
        | Kind::RootV2
        | Kind::Baseline
        | Kind::Unspecified => None,
    }
}

/// Splits a cleaning plan's steps into stages, which run one after another. The steps within a stage may overlap, and
/// every step belongs to exactly one stage.
pub(super) fn split_into_stages(steps: &[Step]) -> Vec<ConcurrentSteps> {
    let mut stages = Vec::new();
    let mut next = 0;
    while next < steps.len() {
        let stage_len =
            steps[next..].iter().take_while(|step| lane_for_step_kind(step.kind()).is_some()).count().max(1);
        stages.push(group_steps_into_lanes(steps, next..next + stage_len));
        next += stage_len;
    }
    stages
}

fn group_steps_into_lanes(steps: &[Step], indices: Range<usize>) -> ConcurrentSteps {
    let mut lanes = vec![Vec::new(); 3];
    for index in indices {
        lanes[lane_for_step_kind(steps[index].kind()).unwrap_or(0)].push(index);
    }
    lanes.retain(|lane| !lane.is_empty());
    lanes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stages_of(kinds: &[Kind]) -> Vec<ConcurrentSteps> {
        split_into_stages(
            &kinds.iter().map(|kind| Step { kind: (*kind).into(), ..Step::default() }).collect::<Vec<_>>(),
        )
    }

    #[test]
    fn only_independent_steps_run_concurrently() {
        let ends = [Kind::Stop, Kind::Strays, Kind::Mounts];
        let removes = [Kind::Files, Kind::Temp, Kind::Ipc, Kind::Sockets];
        let whole = [&ends[..], &removes, &[Kind::Hook, Kind::Baseline]].concat();
        let expected = [
            vec![vec![0]],
            vec![vec![1]],
            vec![vec![2]],
            vec![vec![3, 4], vec![5], vec![6]],
            vec![vec![7]],
            vec![vec![8]],
        ];
        assert_eq!(stages_of(&whole), expected);
        assert_eq!(
            stages_of(&[Kind::Ipc, Kind::Stop, Kind::Temp, Kind::Ipc, Kind::Files]),
            [vec![vec![0]], vec![vec![1]], vec![vec![2, 4], vec![3]]]
        );
        assert!(stages_of(&[]).is_empty());
    }
}
