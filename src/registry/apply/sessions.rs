//! Applies the commands that open and end agent sessions.
//!
//! # Invariants
//!
//! * An agent has at most one live session. Opening a session ends the previous one in the same entry.
//! * Each open run of the agent's workers is either replaced by the new session or lost with the old one.
//! * An agent's row exists as long as the agent has a session or a worker. Its incarnation and key are deleted with the
//!   row. A delayed open then registers its workers again, through Cleaning, and there is no older session or row that
//!   it could harm.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use crate::command::{OpenSession, SessionDetails};
use crate::event::{EventKind, Note};
use crate::id::{AccountId, SessionId, WorkerId};
use crate::limits;
use crate::model::agent::{Agent, lacks_commands};
use crate::model::worker::{Obligations, StateKind, WorkerState};
use crate::outcome::{Outcome, Registration, SessionOpened};
use crate::refusal::Refusal;
use crate::store::codec::append;
use crate::store::row::encode;
use crate::violation::Violations;

use super::entry::Entry;

impl Entry<'_> {
    pub(super) fn open_session(&mut self, request: &OpenSession, details: &SessionDetails) -> Result<Outcome, Refusal> {
        validate_open_session(request)?;
        if !details.is_empty() {
            self.require_feature_level(limits::OBLIGATIONS_LEVEL)?;
            validate_details(request, details)?;
        }

        let account = self.state.accounts.get(&AccountId::of_agent(&request.agent));
        if account.is_some_and(|account| account.secret != request.key) {
            return Err(Refusal::AgentKeyMismatch { agent: request.agent.clone() });
        }

        let opening = request_hash(request, details);
        let conflicts = self.resource_conflicts(&request.agent, details);
        let known = self.state.agents.get(&request.agent);
        if let Some(agent) = known {
            let same = agent.incarnation == request.incarnation && agent.opening == opening && agent.key == request.key;
            if let Some(session) = agent.session.filter(|_| same) {
                self.first = Some(agent.opened.revision);
                return Ok(self.repeated_open_session_outcome(request, session, &conflicts));
            }
            check_agent_identity(agent, request)?;
        }

        // A worker whose resource is taken counts as omitted, so that it cannot stay in service with its old one.
        let mut accepted = Cow::Borrowed(request);
        let mut details = Cow::Borrowed(details);
        if !conflicts.is_empty() {
            accepted.to_mut().workers.retain(|presence| !conflicts.contains_key(&presence.worker));
            details.to_mut().retain(|id, _| !conflicts.contains_key(id));
        }

        let (session, mut results) = self.replace_session(&accepted, &details, opening);
        results.extend(conflicts.into_iter().map(|(id, refusal)| (id, Err(refusal))));
        let results = request.workers.iter().filter_map(|presence| results.remove_entry(&presence.worker));
        let workers = results.map(|(worker, result)| Registration { worker, result }).collect();
        Ok(Outcome::SessionOpened(SessionOpened { session, revision: self.moment.revision, workers }))
    }

    /// Opens a validated session in place of the agent's previous one. Returns its ID and the result for each worker.
    fn replace_session(
        &mut self,
        request: &OpenSession,
        details: &SessionDetails,
        opening: [u8; 16],
    ) -> (SessionId, BTreeMap<WorkerId, Result<StateKind, Refusal>>) {
        let known = self.state.agents.get(&request.agent);
        let awaited = self.state.workers_of(&request.agent).filter(|worker| self.state.awaits_agent(worker));
        let awaited: Vec<WorkerId> = awaited.map(|worker| worker.id.clone()).collect();
        let replaced = known.and_then(|agent| agent.session);
        let rebooted = known.is_some_and(|agent| agent.boot != request.boot);
        let renamed = self.guess_renamed_workers(request);
        let inherited = self.obligations_for_edited_workers(request, details);
        self.hand_over_moved_resources(request, details);

        let session = SessionId(self.state.issue_fencing_token().0);
        if let Some(replaced) = replaced {
            self.state.index.sessions.remove(&replaced);
        }
        self.state.index.sessions.insert(session, request.agent.clone());
        self.state.agents.put(request.agent.clone(), build_agent_record(request, opening, session, self.moment));
        self.state.set_agent_account_expiry(&request.agent, None);
        self.emit_event(EventKind::SessionOpened { agent: request.agent.clone(), session, replaced });

        let named: BTreeSet<_> = request.workers.iter().map(|presence| &presence.worker).collect();
        if let Some(replaced) = replaced {
            for worker in self.workers_in_session(&request.agent, replaced) {
                if !named.contains(&worker) {
                    self.detach_worker(&worker);
                }
            }
        }

        if self.keeps_obligations() {
            self.reassign_resources(request, details);
        }

        // Attaching a free worker can grant it together with others, so the redefined ones must have left the pool by
        // then.
        let mut order: Vec<_> = request.workers.iter().collect();
        order.sort_by_cached_key(|presence| !self.is_redefined(presence));
        let mut results = BTreeMap::new();
        for presence in order {
            let result = self.attach_worker(request, presence, session, rebooted);
            if let Some(details) = details.get(&presence.worker).filter(|_| result.is_ok()) {
                self.attach_resource(&presence.worker, &request.agent, details);
            }
            if result.is_ok() {
                self.retry_isolation_check(&presence.worker);
            }
            results.insert(presence.worker.clone(), result);
        }

        // The former name keeps its obligations too, because the guess may be wrong.
        for (id, former_name) in renamed.iter().filter(|(id, _)| results[id].is_ok()) {
            let former = self.state.workers.get(former_name).expect("opening a session does not remove a worker");
            self.impose_obligations(id, former.obligations().without_retirement());
            self.record_rename(former_name, id);
        }

        for (id, records) in inherited.into_iter().filter(|(id, _)| results[id].is_ok()) {
            self.impose_obligations(&id, Obligations { records, ..Obligations::default() });
        }

        self.end_unreported_leases(&awaited);
        self.host_connected(&request.agent);
        (session, results)
    }

    /// Reconstructs the response to a repeated request to open a session.
    fn repeated_open_session_outcome(
        &self,
        request: &OpenSession,
        session: SessionId,
        conflicts: &BTreeMap<WorkerId, Refusal>,
    ) -> Outcome {
        let revision =
            self.state.agents.get(&request.agent).map_or_else(Default::default, |agent| agent.opened.revision);
        let answer = |presence: &crate::command::WorkerPresence| {
            let worker = self.state.workers.get(&presence.worker);
            let result = match worker.filter(|worker| worker.session == Some(session)) {
                Some(worker) => Ok(worker.state.kind()),
                None if let Some(refusal) = conflicts.get(&presence.worker) => Err(refusal.clone()),
                None => match self.classify_registration(request, presence) {
                    Err(refusal) => Err(refusal),
                    Ok(_) => Err(Refusal::SessionEnded { session, current: None }),
                },
            };
            Registration { worker: presence.worker.clone(), result }
        };
        let workers = request.workers.iter().map(answer).collect();
        Outcome::SessionOpened(SessionOpened { session, revision, workers })
    }

    pub(super) fn end_session(&mut self, session: SessionId) -> Result<Outcome, Refusal> {
        let agent = self.state.agent_of_session(session).cloned();
        let agent = agent.ok_or(Refusal::SessionEnded { session, current: None })?;
        self.emit_event(EventKind::SessionEnded { agent: agent.clone(), session });
        for worker in self.workers_in_session(&agent, session) {
            self.detach_worker(&worker);
        }
        self.state.agents.edit(&agent).expect("a session has an agent").session = None;
        self.state.index.sessions.remove(&session);
        self.state.remove_agent_if_unused(&agent);
        self.host_disconnected(&agent);
        Ok(Outcome::SessionEnded { session })
    }

    fn workers_in_session(&self, agent: &crate::id::AgentId, session: SessionId) -> Vec<WorkerId> {
        let served = self.state.workers_of(agent).filter(|worker| worker.session == Some(session));
        served.map(|worker| worker.id.clone()).collect()
    }

    /// Disconnects a worker from its agent's session, which has ended without a new one replacing it.
    fn detach_worker(&mut self, id: &WorkerId) {
        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        match worker.state.kind() {
            StateKind::Cleaning | StateKind::Ready | StateKind::Available => self.mark_lost(id),
            StateKind::Busy => {
                let epoch = worker.token;
                self.state.change_worker(id, |worker| worker.session = None);
                self.emit_worker_note(id, Note::AgentSilent { epoch });
            }
            StateKind::Maintenance => {
                let lost_at = self.now() + self.spec(id).retention.lost;
                self.state.change_worker(id, |worker| {
                    worker.session = None;
                    if let WorkerState::Maintenance(maintenance) = &mut worker.state {
                        maintenance.lost_at = Some(lost_at);
                    }
                });
            }
            StateKind::Lost => self.state.change_worker(id, |worker| worker.session = None),
            StateKind::Retired => {
                let away = self.now() + self.spec(id).retention.lost;
                self.state.change_worker(id, |worker| {
                    worker.session = None;
                    if let WorkerState::Retired { reason, remove_at, acknowledged: false } = &mut worker.state
                        && !reason.allows_return()
                    {
                        *remove_at = away.max(*remove_at);
                    }
                });
            }
        }
    }
}

/// Returns the hash by which a retry of the request that opened a session is recognized.
fn request_hash(request: &OpenSession, details: &SessionDetails) -> [u8; 16] {
    let mut bytes = encode(request);
    if !details.is_empty() {
        append(details, &mut bytes);
    }
    *blake3::hash(&bytes).as_bytes().split_first_chunk().expect("a hash has 32 bytes").0
}

fn validate_details(request: &OpenSession, details: &SessionDetails) -> Result<(), Refusal> {
    let mut violations = Violations::default();
    let listed: BTreeSet<_> = request.workers.iter().map(|presence| &presence.worker).collect();
    if details.keys().any(|id| !listed.contains(id)) {
        violations.add("workers", "must include every worker that has details");
    }
    for pool in details.values().filter_map(|details| details.configured_pool.as_ref()) {
        violations.check_name("workers.configured_pool", pool.as_str(), limits::NAME_BYTES_MAX);
    }

    let mut resources = BTreeSet::new();
    for resource in details.values().filter_map(|details| details.resource.as_ref()) {
        violations.check_name("workers.resource", resource, limits::ID_BYTES_MAX);
        if !resources.insert(resource) {
            violations.add("workers.resource", "must be distinct");
        }
    }
    if !resources.is_empty() && !lacks_commands(&request.missing_capabilities) {
        violations.add("workers.resource", "must be empty unless the workers are lease-only");
    }
    violations.into_result()
}

/// Validates the fields of a request to open a session.
fn validate_open_session(request: &OpenSession) -> Result<(), Refusal> {
    let mut violations = Violations::default();
    violations.check_name("agent", request.agent.as_str(), limits::ID_BYTES_MAX);
    violations.check_at_most("workers", request.workers.len(), limits::WORKERS_PER_AGENT_MAX);
    let texts = [("machine", &request.machine), ("boot", &request.boot), ("endpoint", &request.endpoint)];
    for (field, text) in texts.into_iter().chain([("version", &request.version)]) {
        violations.check_at_most(field, text.len(), limits::ID_BYTES_MAX);
    }

    for (field, names) in
        [("capabilities", &request.capabilities), ("missing_capabilities", &request.missing_capabilities)]
    {
        violations.check_at_most(field, names.len(), limits::LABELS_MAX);
        let longest = names.iter().map(|name| name.len()).max().unwrap_or(0);
        violations.check_at_most(field, longest, limits::ID_BYTES_MAX);
    }

    for presence in &request.workers {
        violations.check_name("workers.name", &presence.worker.name, limits::NAME_BYTES_MAX);
        violations.check_at_most("workers.labels", presence.labels.len(), limits::LABELS_MAX);
        violations.check_at_most("workers.annotations", presence.annotations.len(), limits::LABELS_MAX);
    }
    let names: BTreeSet<_> = request.workers.iter().map(|presence| &presence.worker).collect();
    if names.len() < request.workers.len() {
        violations.add("workers", "must be distinct");
    }
    violations.into_result()
}

/// Refuses a request to open a session if it has the wrong agent key, has an outdated incarnation number, or comes from
/// another machine while the agent has a live session.
fn check_agent_identity(agent: &Agent, request: &OpenSession) -> Result<(), Refusal> {
    let id = || agent.id.clone();
    if agent.key != request.key {
        return Err(Refusal::AgentKeyMismatch { agent: id() });
    }
    if agent.session.is_some() && agent.machine != request.machine {
        return Err(Refusal::AgentDuplicated { agent: id() });
    }
    if request.incarnation <= agent.incarnation {
        return Err(Refusal::StaleIncarnation { agent: id(), presented: request.incarnation, last: agent.incarnation });
    }
    Ok(())
}

fn build_agent_record(
    request: &OpenSession,
    opening: [u8; 16],
    session: SessionId,
    opened: crate::time::Moment,
) -> Agent {
    Agent {
        id: request.agent.clone(),
        key: request.key,
        incarnation: request.incarnation,
        opening,
        machine: request.machine.clone(),
        boot: request.boot.clone(),
        endpoint: request.endpoint.clone(),
        capabilities: request.capabilities.clone(),
        missing_capabilities: request.missing_capabilities.clone(),
        version: request.version.clone(),
        session: Some(session),
        opened,
    }
}
