//! Protects the resources that were leased after a backup was made.
//!
//! The restored state knows nothing of those leases, so it assumes that every lease-only worker has one, which was
//! renewed for the longest possible time just before the restore.

use crate::apply::entry::Entry;
use crate::id::{Token, WorkerId};
use crate::model::handover::FormerHolder;
use crate::model::pool::bounds::LEASE_TTL_MAX;
use crate::model::worker::{StateKind, Worker};
use crate::time::Millis;

impl Entry<'_> {
    /// Delays the cleaning of every lease-only worker after a restore from backup, because a client may have leased it
    /// after the backup was made. `shift` is the amount by which the restore advanced log time.
    pub(in crate::apply) fn await_holders_after_restore(&mut self, shift: Millis) {
        let now = self.now();
        self.postpone_known_holders(shift);
        self.state.restored_at.put((), now);

        // A retired or unknown worker starts to wait when its agent registers it.
        let in_service = self.state.workers().filter(|worker| worker.state.kind() != StateKind::Retired);
        let holder_of = |worker: &Worker| {
            let mut holder = self.holder_from_before_restore(&worker.id)?;
            if let Some(lease) = worker.lease() {
                // This lease may be older than the pool's `lease.max`.
                holder.stops_by = holder.stops_by.max(lease.ends_by.min(now + LEASE_TTL_MAX));
            }
            Some((worker.id.clone(), holder))
        };
        let holders: Vec<_> = in_service.filter(|worker| self.needs_handover(worker)).filter_map(holder_of).collect();

        for (id, holder) in holders {
            self.await_holder(&id, holder);
        }
    }

    /// Postpones the deadlines of former lease holders by `shift`, the amount by which a restore advanced log time, so
    /// that each keeps its remaining time to stop.
    fn postpone_known_holders(&mut self, shift: Millis) {
        let holders: Vec<_> = self.state.former_holders.iter().map(|(id, holder)| (id.clone(), *holder)).collect();
        for (id, holder) in holders {
            self.state.former_holders.put(id, FormerHolder { stops_by: holder.stops_by + shift, ..holder });
        }

        let awaited = self.state.inheritances.iter().filter(|(_, inheritance)| inheritance.holder.is_some());
        let heirs: Vec<_> = awaited.map(|(heir, _)| heir.clone()).collect();
        for heir in heirs {
            self.state.change_inheritance(heir, |inheritance| {
                inheritance.holder = inheritance.holder.map(|it| FormerHolder { stops_by: it.stops_by + shift, ..it });
            });
        }

        let agents: Vec<_> = self.state.moved_resources.iter().map(|(agent, _)| agent.clone()).collect();
        for agent in &agents {
            let moved = self.state.moved_resources.edit(agent).expect("the key was just listed from this table");
            moved.holders.values_mut().for_each(|stops_by| *stops_by = *stops_by + shift);
        }
    }

    /// Returns a placeholder for an unknown client that may have leased the worker after the backup was made, or `None`
    /// if this cluster was not restored from a backup.
    pub(super) fn holder_from_before_restore(&self, id: &WorkerId) -> Option<FormerHolder> {
        let restored_at = *self.state.restored_at.get(&())?;
        let longest_promise = self.spec(id).lease.max.min(LEASE_TTL_MAX);
        Some(FormerHolder { epoch: None, stops_by: restored_at + longest_promise + self.holder_stop_time(id) })
    }

    /// Records that the lease in a restored backup is still the worker's latest, as its agent has confirmed. The worker
    /// can then be cleaned as soon as that lease's holder returns it.
    pub(in crate::apply) fn identify_restored_holder(&mut self, id: &WorkerId, epoch: Token) {
        if self.state.restored_at.get(&()).is_some()
            && self.state.is_epoch_from_before_restore(epoch)
            && let Some(holder) = self.state.awaited_holder(id)
        {
            self.state.former_holders.put(id.clone(), FormerHolder { epoch: Some(epoch), ..holder });
        }
    }
}
