//! Stores managed hosts, keeps their indexes in sync, and checks their invariants.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::id::{AccountId, AgentId, PoolId};
use crate::model::host::{Fleet, Host, HostId, HostState, HostStatus};
use crate::model::worker::StateKind;
use crate::store::state::State;
use crate::time::LogTime;

/// The indexes of all managed hosts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct HostIndex {
    pub(crate) by_agent: BTreeMap<AgentId, HostId>,
    pub(crate) deadlines: BTreeSet<(LogTime, HostId)>,
    /// The hosts that are starting, and for which the provider has not reported an error. See [`Host::is_expected`].
    pub(crate) expected: BTreeSet<HostId>,
    /// The number of hosts in each pool that has any.
    pub(crate) counts: BTreeMap<PoolId, u32>,
}

impl HostIndex {
    pub(crate) fn add(&mut self, id: &HostId, host: &Host) {
        self.by_agent.extend(host.agent.clone().map(|agent| (agent, id.clone())));
        self.deadlines.extend(host.deadline.map(|at| (at, id.clone())));
        self.expected.extend(host.is_expected().then(|| id.clone()));
        *self.counts.entry(id.0.clone()).or_default() += 1;
    }

    fn remove(&mut self, id: &HostId, host: &Host) {
        if let Some(agent) = &host.agent {
            self.by_agent.remove(agent);
        }
        if let Some(at) = host.deadline {
            self.deadlines.remove(&(at, id.clone()));
        }
        self.expected.remove(id);
        let count = self.counts.get_mut(&id.0).expect("every host is counted");
        *count -= 1;
        if *count == 0 {
            self.counts.remove(&id.0);
        }
    }
}

impl State {
    /// Returns the managed hosts of a pool with their names, oldest first.
    pub fn hosts_of<'a>(&'a self, pool: &'a PoolId) -> impl Iterator<Item = (&'a Arc<str>, &'a Host)> {
        let rows = self.hosts.range((pool.clone(), Arc::from(""))..);
        rows.take_while(move |((of, _), _)| of == pool).map(|((_, name), host)| (name, host))
    }

    /// Returns the number of a pool's managed hosts.
    pub(crate) fn host_count(&self, pool: &PoolId) -> u32 {
        self.index.hosts.counts.get(pool).copied().unwrap_or(0)
    }

    /// Returns the managed host that an agent runs on, if there is one.
    pub(crate) fn host_of_agent(&self, agent: &AgentId) -> Option<(&HostId, &Host)> {
        let id = self.index.hosts.by_agent.get(agent)?;
        Some((id, self.hosts.get(id)?))
    }

    /// Returns the record that a pool's managed hosts share, or a new record if the pool has none yet.
    ///
    /// # Panics
    /// Panics if the cluster has not been bootstrapped, in which case it has no pools either.
    pub fn fleet(&self, pool: &PoolId) -> Fleet {
        let new = || Fleet::new(self.cluster().expect("a cluster with pools has an ID"), pool);
        self.fleets.get(pool).cloned().unwrap_or_else(new)
    }

    pub(crate) fn change_fleet(&mut self, pool: &PoolId, change: impl FnOnce(&mut Fleet)) {
        let mut fleet = self.fleet(pool);
        change(&mut fleet);
        self.fleets.put(pool.clone(), fleet);
    }

    pub(crate) fn add_host(&mut self, id: HostId, host: Host) {
        self.index.hosts.add(&id, &host);
        self.hosts.put(id, host);
    }

    pub(crate) fn change_host(&mut self, id: &HostId, change: impl FnOnce(&mut Host)) {
        let host = self.hosts.edit(id).expect("only hosts that exist are changed");
        self.index.hosts.remove(id, host);
        change(host);
        self.index.hosts.add(id, host);
    }

    /// Changes a host's status, and stores it only if it differs from the default.
    pub(crate) fn change_host_status(&mut self, id: &HostId, change: impl FnOnce(&mut HostStatus)) {
        let mut status = self.host_statuses.get(id).cloned().unwrap_or_default();
        change(&mut status);
        if status == HostStatus::default() {
            self.host_statuses.remove(id);
        } else {
            self.host_statuses.put(id.clone(), status);
        }
    }

    pub(crate) fn remove_host(&mut self, id: &HostId) {
        let host = self.hosts.remove(id).expect("only hosts that exist are removed");
        self.index.hosts.remove(id, &host);
    }

    /// Checks the invariants in the documentation of [`crate::host`], and that Starting and Draining hosts have the
    /// deadlines that keep them from getting stuck.
    pub(crate) fn check_hosts(&self) -> Result<(), String> {
        if let Some((pool, _)) = self.fleets.iter().find(|(pool, _)| self.pools.get(pool).is_none()) {
            return Err(format!("unknown pool {pool} has a fleet"));
        }
        if let Some((pool, _)) = self.controllers_seen.iter().find(|(pool, _)| self.pools.get(pool).is_none()) {
            return Err(format!("unknown pool {pool} has a controller"));
        }
        for (id, _) in self.host_statuses.iter() {
            if !self.hosts.get(id).is_some_and(|host| host.is_joined()) {
                return Err(format!("host {} has a status, but is neither Running nor Draining", id.1));
            }
        }

        for (id @ (pool, name), host) in self.hosts.iter() {
            let fleet = self.fleets.get(pool).ok_or_else(|| format!("host {name} has no fleet"))?;
            let mut workers = host.agent.iter().flat_map(|agent| self.workers_of(agent));
            let are_workers_valid = match host.state {
                HostState::Starting => workers.next().is_none(),
                HostState::Running | HostState::Draining => host.agent.is_some(),
                HostState::Deleting => workers.all(|worker| worker.state.kind() == StateKind::Retired),
            };
            let needs_deadline = matches!(host.state, HostState::Starting | HostState::Draining);
            let has_invite = self.accounts.get(&AccountId(name.clone())).is_some_and(|it| it.secret == host.invite);
            let rules = [
                (are_workers_valid, "has workers that do not fit its state"),
                (host.deadline.is_some() == (needs_deadline && !fleet.awaits_adoption), "has a wrong deadline"),
                (!has_invite || host.state == HostState::Starting, "still has an invite"),
                (host.agent.iter().all(|agent| self.index.hosts.by_agent[agent] == *id), "shares its agent"),
                (self.pool(pool).is_some(), "belongs to a deleted pool"),
            ];
            if let Some((_, problem)) = rules.iter().find(|(holds, _)| !holds) {
                return Err(format!("host {name} in state {:?} {problem}", host.state));
            }
        }
        Ok(())
    }
}
