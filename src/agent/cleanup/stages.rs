//! In which order steps are carried out: by the plan's, and side by side where their effects do not meet.
//!
//! Whatever removes things comes after whatever ends those who make them. So there is one kind of stage in which steps have
//! nothing to do with each other: that of removing files, objects and sockets, whose owners are gone. Steps of it that
//! follow each other in a plan begin together.
//!
//! ```text
//!   stop ──> strays ──> mounts ──> ┬─ files ──> temp ─┬──> hooks, reset ──> baseline
//!                                  ├─ ipc ────────────┤
//!                                  └─ sockets ────────┘
//! ```
//!
//! Invariants
//! * A step begins only when every step of an earlier stage has ended.
//! * `files` and `temp` never run beside each other: both move things aside into the same folder, and look whether it is
//!   empty.
//!
//! Never here: carrying a step out.

use std::ops::Range;

use remuda_wire::v1::Step;
use remuda_wire::v1::step::Kind;

/// What runs beside each other: each lane by the places of its steps, which follow each other.
pub(super) type Stage = Vec<Vec<usize>>;

/// The lane of a kind that has something beside it; none where it has a stage to itself.
fn lane(kind: Kind) -> Option<usize> {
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
        | Kind::Baseline
        | Kind::Unspecified => None,
    }
}

/// The stages of a plan, in order; every step is in exactly one.
pub(super) fn stages(steps: &[Step]) -> Vec<Stage> {
    let mut stages = Vec::new();
    let mut next = 0;
    while next < steps.len() {
        let together = steps[next..].iter().take_while(|step| lane(step.kind()).is_some()).count().max(1);
        stages.push(lanes(steps, next..next + together));
        next += together;
    }
    stages
}

fn lanes(steps: &[Step], places: Range<usize>) -> Stage {
    let mut lanes = vec![Vec::new(); 3];
    for place in places {
        lanes[lane(steps[place].kind()).unwrap_or(0)].push(place);
    }
    lanes.retain(|lane| !lane.is_empty());
    lanes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(kinds: &[Kind]) -> Vec<Stage> {
        stages(&kinds.iter().map(|kind| Step { kind: (*kind).into(), ..Step::default() }).collect::<Vec<_>>())
    }

    #[test]
    fn only_what_does_not_meet_runs_side_by_side() {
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
        assert_eq!(of(&whole), expected);
        assert_eq!(
            of(&[Kind::Ipc, Kind::Stop, Kind::Temp, Kind::Ipc, Kind::Files]),
            [vec![vec![0]], vec![vec![1]], vec![vec![2, 4], vec![3]]]
        );
        assert!(of(&[]).is_empty());
    }
}
