//! A linearizability checker that searches for a valid order without using revisions (Wing and Gong, with Lowe's
//! cache).
//!
//! It repeatedly picks a call that may come next and backtracks at dead ends, never revisiting a combination of chosen
//! calls and state. The worst case is exponential, so it runs per worker with a step budget and reports "unknown" when
//! that runs out.
//!
//! Calls without a response are optional. Most had no effect, and trying each early would double the search space, so
//! they are tried only when no completed call fits.
//!
//! `porcupine-rs` 0.3.0 is not used because it depends on criterion and starts a thread per partition. [`lease`] and
//! [`pool`] provide the models.

pub(crate) mod lease;
pub(crate) mod pool;

use std::collections::HashSet;
use std::hash::Hash;

/// A sequential specification that histories are checked against.
pub(crate) trait Spec {
    /// A call together with its response.
    type Call;
    /// The model's state between calls.
    type State: Clone + Eq + Hash;

    /// Returns the state before the first call.
    fn initial(&self) -> Self::State;

    /// Returns the state after a call, or `None` if its response is impossible in `state`.
    fn step(&self, state: &Self::State, call: &Self::Call) -> Option<Self::State>;

    /// Returns `true` if the call changes neither this state nor any later one.
    ///
    /// The search takes such a call immediately, which keeps overlapping reads from multiplying the possible orders.
    /// Returning `false` is always safe.
    fn settled(&self, _state: &Self::State, _call: &Self::Call) -> bool {
        false
    }
}

/// A call with its invocation and response times.
#[derive(Debug, Clone)]
pub(crate) struct TimedCall<C> {
    /// The time at which the call was invoked.
    pub(crate) invoked: u64,
    /// The time of the response, or `u64::MAX` if none arrived.
    pub(crate) returned: u64,
    /// The call and its response.
    pub(crate) call: C,
}

/// The result of searching for a linearization.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SearchResult {
    /// A valid order exists.
    Exists,
    /// No valid order exists.
    None {
        /// The index of the completed call at which the deepest attempt failed.
        stuck: usize,
    },
    /// The search ran out of steps.
    Unknown,
}

/// The sentinel index for both ends of the linked list.
const END: usize = usize::MAX;

/// A time-ordered linked list of invocations and responses, from which calls can be removed and reinserted.
struct EventList {
    /// The call that each node belongs to, and whether the node is its response.
    nodes: Vec<(usize, bool)>,
    next: Vec<usize>,
    before: Vec<usize>,
    first: usize,
    /// The invocation node and response node of each call.
    place: Vec<(usize, Option<usize>)>,
}

impl EventList {
    fn new<C>(calls: &[TimedCall<C>]) -> Self {
        let mut points: Vec<(u64, bool, usize)> = Vec::with_capacity(calls.len() * 2);
        for (call, timed) in calls.iter().enumerate() {
            points.push((timed.invoked, false, call));
            if timed.returned != u64::MAX {
                points.push((timed.returned, true, call));
            }
        }
        // Invocations sort before responses at the same time, so such calls count as overlapping.
        points.sort_unstable();
        let mut place = vec![(0, None); calls.len()];
        for (node, (_, returns, call)) in points.iter().enumerate() {
            if *returns {
                place[*call].1 = Some(node);
            } else {
                place[*call].0 = node;
            }
        }
        let last = points.len();
        Self {
            next: (0..last).map(|node| if node + 1 < last { node + 1 } else { END }).collect(),
            before: (0..last).map(|node| node.checked_sub(1).unwrap_or(END)).collect(),
            first: if last > 0 { 0 } else { END },
            nodes: points.into_iter().map(|(_, returns, call)| (call, returns)).collect(),
            place,
        }
    }

    fn unlink(&mut self, node: usize) {
        let before = self.before[node];
        let next = self.next[node];
        if before == END {
            self.first = next
        } else {
            self.next[before] = next
        }
        if next != END {
            self.before[next] = before;
        }
    }

    fn link(&mut self, node: usize) {
        let before = self.before[node];
        let next = self.next[node];
        if before == END {
            self.first = node
        } else {
            self.next[before] = node
        }
        if next != END {
            self.before[next] = node;
        }
    }

    fn take(&mut self, call: usize) {
        let (begin, end) = self.place[call];
        self.unlink(begin);
        if let Some(end) = end {
            self.unlink(end);
        }
    }

    fn put_back(&mut self, call: usize) {
        let (begin, end) = self.place[call];
        if let Some(end) = end {
            self.link(end);
        }
        self.link(begin);
    }
}

/// Searches for a linearization of `calls` in at most `budget` steps.
pub(crate) fn search<S: Spec>(spec: &S, calls: &[TimedCall<S::Call>], budget: u64) -> SearchResult {
    let mut walk = EventList::new(calls);
    let mut unplaced = calls.iter().filter(|timed| timed.returned != u64::MAX).count();
    let mut state = spec.initial();
    let mut taken = vec![0_u64; calls.len().div_ceil(64)];
    let mut visited: HashSet<(Box<[u64]>, S::State)> = HashSet::new();
    // The calls chosen so far, each with the previous state and whether backtracking may skip its alternatives.
    let mut path: Vec<(usize, S::State, bool)> = Vec::new();
    let mut at = walk.first;
    let mut steps = 0;
    let mut farthest = 0;
    let mut stuck = 0;
    let unanswered = |call: usize| calls[call].returned == u64::MAX;
    // Whether the search is currently trying the calls without a response.
    let mut trying_pending = false;
    while unplaced > 0 {
        steps += 1;
        if steps > budget {
            return SearchResult::Unknown;
        }
        let (call, returns) = walk.nodes[at];
        if returns && !trying_pending {
            (at, trying_pending) = (walk.first, true);
            continue;
        }
        if returns {
            if path.len() >= farthest {
                (farthest, stuck) = (path.len(), call);
            }
            loop {
                let Some((last, before, settled)) = path.pop() else { return SearchResult::None { stuck } };
                taken[last / 64] &= !(1 << (last % 64));
                trying_pending = unanswered(last);
                unplaced += usize::from(!trying_pending);
                state = before;
                walk.put_back(last);
                at = walk.next[walk.place[last].0];
                if !settled {
                    break;
                }
            }
            continue;
        }
        if unanswered(call) != trying_pending {
            at = walk.next[at];
            continue;
        }
        let after = spec.step(&state, &calls[call].call);
        if let Some(after) = after {
            let settled = spec.settled(&state, &calls[call].call);
            if settled && trying_pending {
                at = walk.next[at];
                continue;
            }
            taken[call / 64] |= 1 << (call % 64);
            if settled || visited.insert((taken.clone().into_boxed_slice(), after.clone())) {
                path.push((call, std::mem::replace(&mut state, after), settled));
                unplaced -= usize::from(!trying_pending);
                walk.take(call);
                (at, trying_pending) = (walk.first, false);
                continue;
            }
            taken[call / 64] &= !(1 << (call % 64));
        }
        at = walk.next[at];
    }
    SearchResult::Exists
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A specification of a simple integer register.
    struct Register;

    enum Call {
        Write(u32),
        Read(u32),
    }

    impl Spec for Register {
        type Call = Call;
        type State = u32;

        fn initial(&self) -> u32 {
            0
        }

        fn step(&self, state: &u32, call: &Call) -> Option<u32> {
            match call {
                Call::Write(value) => Some(*value),
                Call::Read(value) => (value == state).then_some(*state),
            }
        }

        fn settled(&self, _state: &u32, call: &Call) -> bool {
            matches!(call, Call::Read(_))
        }
    }

    fn timed(invoked: u64, returned: u64, call: Call) -> TimedCall<Call> {
        TimedCall { invoked, returned, call }
    }

    #[test]
    fn only_overlapping_calls_may_be_reordered() {
        let overlapping = [timed(0, 10, Call::Write(1)), timed(5, 6, Call::Read(1)), timed(7, 8, Call::Read(1))];
        assert_eq!(search(&Register, &overlapping, 1_000), SearchResult::Exists);
        let early = [timed(0, 10, Call::Write(1)), timed(1, 2, Call::Read(1)), timed(3, 4, Call::Read(0))];
        assert_eq!(search(&Register, &early, 1_000), SearchResult::None { stuck: 2 }, "a read went back in time");
        let stale = [timed(0, 1, Call::Write(1)), timed(2, 3, Call::Write(2)), timed(4, 5, Call::Read(1))];
        assert_eq!(search(&Register, &stale, 1_000), SearchResult::None { stuck: 2 });
    }

    #[test]
    fn incomplete_call_is_optional() {
        let never = u64::MAX;
        for seen in [0, 1] {
            let calls = [timed(0, never, Call::Write(1)), timed(5, 6, Call::Read(seen))];
            assert_eq!(search(&Register, &calls, 1_000), SearchResult::Exists, "{seen}");
        }
        let late = [timed(0, never, Call::Write(1)), timed(1, 2, Call::Read(1)), timed(3, 4, Call::Read(0))];
        assert_eq!(search(&Register, &late, 1_000), SearchResult::None { stuck: 2 });
        assert_eq!(search(&Register, &[timed(0, never, Call::Read(9))], 1_000), SearchResult::Exists);
    }

    #[test]
    fn incomplete_calls_do_not_blow_up_the_search() {
        let lost = (0..60).map(|n| timed(n, u64::MAX, Call::Write(1)));
        let reads = (0..60).map(|n| timed(100 + 10 * n, 105 + 10 * n, Call::Read(0)));
        let calls: Vec<_> = lost.chain(reads).collect();
        assert_eq!(search(&Register, &calls, 10_000), SearchResult::Exists);
    }

    #[test]
    fn overlapping_reads_do_not_blow_up_the_search() {
        let reads = (0..100).map(|n| timed(n, 1_000 + n, Call::Read(0)));
        let calls: Vec<_> =
            reads.chain([timed(500, 600, Call::Write(1)), timed(2_000, 2_001, Call::Read(2))]).collect();
        assert_eq!(search(&Register, &calls, 10_000), SearchResult::None { stuck: 101 });
    }

    #[test]
    fn exhausted_budget_gives_unknown() {
        let calls: Vec<_> =
            (0..20).map(|n| timed(0, 100, Call::Write(n))).chain([timed(0, 100, Call::Read(99))]).collect();
        assert_eq!(search(&Register, &calls, 1_000), SearchResult::Unknown);
    }
}
