//! How many frames are under way, and when the next one goes.
//!
//! An entry costs every replica far more than a command in it, and is not committed before those ahead of it. So the next frame
//! goes once it has as many commands as are under way, or one of the earlier ones has ended. One or two callers never wait,
//! and no timer holds anything back.
//!
//! Invariants
//! * A leader that has lost its quorum, or leads no more, lets no caller wait here.
//!
//! Never here: what is in a frame.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use remuda_registry::limits::FRAME_COMMANDS_MAX;
use tokio::sync::Notify;
use tokio::time::Interval;

use super::{Queue, QueueItem};
use crate::raft::clock::{Clock, TICK};
use crate::ticks;

/// Frames of one term between openraft and their answers: one each that is being synced, replicated and applied, and one
/// more so that none of these waits.
pub(crate) const FRAMES_IN_FLIGHT_MAX: usize = 4;

/// The places of frames under way. Each term has its own: openraft answers those of an earlier one in its own time, and a
/// leader that is elected again must not wait for that.
pub(super) struct Places {
    term: Option<u64>,
    pipeline: Arc<Pipeline>,
    /// When to look whether this replica still leads.
    looks: Interval,
}

/// The frames of a term that are under way.
#[derive(Default)]
struct Pipeline {
    load: Mutex<Load>,
    /// Notified when one has ended.
    freed: Notify,
}

#[derive(Default)]
struct Load {
    frames: usize,
    commands: usize,
}

/// Why a frame cannot go yet.
#[derive(Debug, PartialEq, Eq)]
enum Lack {
    /// All places are taken.
    Place,
    /// It has fewer commands than are under way.
    Commands,
}

/// A frame's place, until it is answered.
pub(super) struct Place {
    pipeline: Arc<Pipeline>,
    commands: usize,
}

impl Places {
    /// All free. Needs a tokio runtime.
    pub(super) fn new() -> Self {
        Self { term: None, pipeline: Arc::default(), looks: ticks::every(TICK) }
    }

    /// A place for what is gathered, once there is enough of it; gathers meanwhile. `None` where this replica does not lead, or
    /// leads without a quorum.
    pub(super) async fn next(
        &mut self,
        clock: &Clock,
        queue: &mut Queue,
        gathered: &mut VecDeque<QueueItem>,
    ) -> Option<Place> {
        loop {
            let term = clock.leads_in().filter(|_| !clock.has_lost_quorum())?;
            if self.term != Some(term) {
                (self.term, self.pipeline) = (Some(term), Arc::default());
            }
            let mut commands: usize = gathered.iter().map(|item| item.requests.count()).sum();
            while commands < FRAME_COMMANDS_MAX
                && let Ok(item) = queue.try_recv()
            {
                commands += item.requests.count();
                gathered.push_back(item);
            }
            let lack = match Pipeline::enter(&self.pipeline, commands.min(FRAME_COMMANDS_MAX)) {
                Ok(place) => return Some(place),
                Err(lack) => lack,
            };
            tokio::select! {
                biased;
                () = self.pipeline.freed.notified() => {}
                Some(item) = queue.recv(), if lack == Lack::Commands => gathered.push_back(item),
                _ = self.looks.tick() => {}
            }
        }
    }
}

impl Pipeline {
    /// A place for a frame of so many commands.
    fn enter(pipeline: &Arc<Self>, commands: usize) -> Result<Place, Lack> {
        let mut load = pipeline.load.lock();
        if load.frames == FRAMES_IN_FLIGHT_MAX {
            return Err(Lack::Place);
        }
        if commands < load.commands.min(FRAME_COMMANDS_MAX) {
            return Err(Lack::Commands);
        }
        load.frames += 1;
        load.commands += commands;
        Ok(Place { pipeline: Arc::clone(pipeline), commands })
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut load = self.pipeline.load.lock();
        load.frames -= 1;
        load.commands -= self.commands;
        drop(load);
        self.pipeline.freed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_waits_until_it_has_as_much_as_is_under_way_or_that_has_ended() {
        let pipeline = Arc::new(Pipeline::default());
        let enter = |commands| Pipeline::enter(&pipeline, commands);
        let first = enter(1).expect("nothing is under way");
        let second = enter(1).expect("a second caller does not wait");
        assert_eq!(enter(1).err(), Some(Lack::Commands));
        let third = enter(2).expect("as many as are under way");
        assert_eq!(enter(3).err(), Some(Lack::Commands));
        drop((first, second));
        let fourth = enter(2).expect("the first have ended");
        let full = enter(FRAME_COMMANDS_MAX).expect("it cannot hold more");
        let last = enter(FRAME_COMMANDS_MAX).expect("more are under way than it can hold");
        assert_eq!(enter(FRAME_COMMANDS_MAX).err(), Some(Lack::Place));
        drop((third, fourth, full, last));
        assert!(enter(1).is_ok());
    }
}
