//! Decides which machines to delete, and when a host's records may be removed.
//!
//! A failed creation can leave disks and networks that no listing shows, and providers remove those only when they are
//! asked to delete the machine. So every host gets such a call, by name if its machine is not listed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use remuda_wire::v1::ListHostsResponse;
use remuda_wire::v1::host::State;

use crate::machine::Machine;
use crate::retry::Attempts;

/// The maximum number of provider processes that delete machines at once.
const MAX_CONCURRENT_DELETIONS: usize = 32;
/// The maximum number of attempts to delete a machine that the provider does not list. With backoff, they take ten
/// minutes. Without a limit, a provider that always fails for unknown machines would make the host count against
/// `hosts.max` forever.
const MAX_UNLISTED_ATTEMPTS: u32 = 8;

/// The progress of deleting one machine. Each deletion has its own backoff, so that a failing one does not delay the
/// others.
#[derive(Debug, Default)]
struct Deletion {
    machine: Machine,
    attempts: Attempts,
    is_running: bool,
}

impl Deletion {
    /// Returns `true` if the deletion has succeeded or has used up its attempts. It is still repeated if the provider
    /// continues to list the machine.
    fn is_finished(&self) -> bool {
        let has_succeeded = self.attempts.count > 0 && self.attempts.error.is_none();
        !self.is_running && (has_succeeded || self.attempts.count >= MAX_UNLISTED_ATTEMPTS)
    }
}

/// The changes that make the provider's machines and the cluster's hosts agree.
#[derive(Debug, Default)]
pub(crate) struct Sweep {
    /// The machines to delete now.
    pub(crate) delete: Vec<Machine>,
    /// The names of the hosts whose machines have been deleted, and whose records can now be removed from the cluster.
    pub(crate) remove: Vec<String>,
}

/// Tracks the machine deletions that are pending or in progress. This state is not persisted: a restarted controller
/// repeats the deletions, which is harmless.
#[derive(Debug, Default)]
pub(crate) struct Sweeper {
    /// The deletions by the ID of their machine.
    deletions: BTreeMap<String, Deletion>,
    /// The names of the machines that the provider has failed to create, and whose leftovers have not been scheduled
    /// for deletion yet. Their hosts may already have been removed from the cluster.
    failed_creations: BTreeSet<String>,
}

impl Sweeper {
    /// Compares the cloud provider's machines with the pool's hosts, and returns the machines to delete and the host
    /// records to remove. `pool` must have been read after `machines` was listed, because a machine that was created in
    /// between would otherwise seem to have no host.
    pub(crate) fn sweep(&mut self, now: Duration, machines: &[Machine], pool: &ListHostsResponse) -> Sweep {
        let prefix = pool.fleet.as_ref().map_or("", |fleet| &fleet.name_prefix);
        let kept = pool.hosts.iter().filter(|host| host.state() != State::Deleting);
        let kept: BTreeSet<&str> = kept.map(|host| host.name.as_str()).collect();
        let deleting = pool.hosts.iter().filter(|host| host.state() == State::Deleting);
        let deleting: BTreeSet<&str> = deleting.map(|host| host.name.as_str()).collect();

        let is_unwanted =
            |machine: &&Machine| machine.name.starts_with(prefix) && !kept.contains(machine.name.as_str());
        let kept_ids: BTreeSet<&str> = machines.iter().filter(|it| !is_unwanted(it)).map(Machine::id).collect();
        let unwanted = machines.iter().filter(is_unwanted).filter(|machine| !kept_ids.contains(machine.id()));
        let unwanted: BTreeMap<&str, &Machine> = unwanted.map(|machine| (machine.id(), machine)).collect();

        self.track_listed(&unwanted);
        self.track_unlisted(&deleting, &kept);
        let is_open = |id: &str, deletion: &Deletion| unwanted.contains_key(id) || !deletion.is_finished();
        self.deletions.retain(|id, it| is_open(id, it) || deleting.contains(it.machine.name.as_str()));

        let running = self.deletions.values().filter(|deletion| deletion.is_running).count();
        let mut remaining: BTreeSet<&str> = machines.iter().map(|machine| machine.name.as_str()).collect();
        let mut delete = Vec::new();
        for (_, deletion) in self.deletions.iter_mut().filter(|(id, deletion)| is_open(id, deletion)) {
            if !deletion.is_running
                && deletion.attempts.is_due(now)
                && running + delete.len() < MAX_CONCURRENT_DELETIONS
            {
                deletion.is_running = true;
                delete.push(deletion.machine.clone());
            }
            remaining.insert(&deletion.machine.name);
        }
        Sweep { delete, remove: deleting.difference(&remaining).map(|&name| name.to_owned()).collect() }
    }

    /// Schedules the deletion of each unwanted machine that the provider lists. If a machine leaves the list before its
    /// deletion has finished, the deletion continues by name, because the cloud may reuse the machine's ID.
    fn track_listed(&mut self, unwanted: &BTreeMap<&str, &Machine>) {
        for (&id, &machine) in unwanted {
            self.deletions.entry(id.to_owned()).or_default().machine = machine.clone();
        }

        let vanished = self.deletions.extract_if(.., |id, it| {
            !unwanted.contains_key(id.as_str()) && *id != it.machine.name && !it.is_running && !it.is_finished()
        });
        let names: Vec<String> = vanished.map(|(_, deletion)| deletion.machine.name).collect();
        names.into_iter().for_each(|name| self.track_by_name(name));
    }

    /// Schedules deletions by name for machines that the provider does not list, to clean up leftovers such as disks.
    /// `deleting` names the hosts that are being deleted, and each gets a deletion if it has none yet. So does each
    /// machine whose creation failed, unless its host is in `kept`, the pool's other hosts.
    fn track_unlisted(&mut self, deleting: &BTreeSet<&str>, kept: &BTreeSet<&str>) {
        let tracked: BTreeSet<&str> = self.deletions.values().map(|it| it.machine.name.as_str()).collect();
        let mut names: Vec<String> = deleting.difference(&tracked).map(|&name| name.to_owned()).collect();

        let failed =
            self.failed_creations.extract_if(.., |name| self.deletions.get(name).is_none_or(|it| !it.is_running));
        names.extend(failed.filter(|name| !kept.contains(name.as_str())));
        names.into_iter().for_each(|name| self.track_by_name(name));
    }

    fn track_by_name(&mut self, name: String) {
        let deletion = self.deletions.entry(name.clone()).or_default();
        deletion.machine = Machine { name, ..Machine::default() };
        deletion.attempts = Attempts::default();
    }

    pub(crate) fn record_failed_creation(&mut self, name: String) {
        self.failed_creations.insert(name);
    }

    pub(crate) fn record_deletion(&mut self, now: Duration, machine: &Machine, result: Result<(), String>) {
        if let Some(deletion) = self.deletions.get_mut(machine.id()) {
            deletion.is_running = false;
            deletion.attempts.record(now, result.err());
        }
    }

    /// Returns `true` if a deletion has yet to be made or confirmed.
    pub(crate) fn has_work(&self) -> bool {
        !self.deletions.is_empty() || !self.failed_creations.is_empty()
    }

    /// Returns the error of a machine deletion whose latest attempt failed, if there is one.
    pub(crate) fn error(&self) -> Option<String> {
        self.deletions.values().find_map(|deletion| deletion.attempts.error.clone())
    }
}
