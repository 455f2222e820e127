//! Generates the commands of a controller of managed hosts, and of the agents that join with its invites. The other
//! generators then lease, clean and operate those agents' workers like any others.

use std::sync::Arc;

use remuda_registry::host::{HostAction, HostState};

use super::*;

/// The pool that has managed hosts.
const MANAGED_POOL: u64 = 1;
/// The lowest number of an agent on a managed host.
const FIRST_AGENT: u64 = 100;

impl Chaos {
    /// Applies one step in the life of a managed host, which may not be valid in the host's state.
    pub(super) fn step_hosts(&mut self) {
        let pool = pool(MANAGED_POOL);
        let turn = self.bench.revision / 24;
        let hosts: Vec<_> = self.bench.state.hosts_of(&pool).map(|(name, host)| (name.clone(), host.state)).collect();
        let etag = self.bench.state.fleet(&pool).etag;
        let has_status = self.bench.state.feature_level() >= remuda_registry::limits::HOST_STATUS_LEVEL;
        let ends_holds = self.bench.state.feature_level() >= remuda_registry::limits::HOST_FAILURES_LEVEL;

        let action = match (hosts.get(usize::try_from(turn % 2).unwrap()).cloned(), turn % 7) {
            _ if self.bench.state.fleet(&pool).awaits_adoption => HostAction::Adopt,
            (None, _) => {
                HostAction::Add { etag, invite: secret(self.bench.revision), workers: 1, labels: Labels::new() }
            }
            (Some((host, HostState::Deleting)), 1..) | (Some((host, HostState::Running)), 0) => {
                HostAction::Remove { host }
            }
            (Some((host, HostState::Starting)), 0) => HostAction::FailCreation { host, error: "quota".into() },
            (Some((host, _)), 0..=3) => return self.connect_host(&host),
            (Some(_), 4) if has_status && turn % 5 == 1 => HostAction::CheckIn,
            (Some((host, _)), 4 | 5) if has_status && turn % 5 > 1 => {
                HostAction::ReportResults { host, unread: (0..turn % 3).map(remuda_registry::Token).collect() }
            }
            (Some((host, HostState::Running)), 6) if has_status => {
                HostAction::DrainKeepingResults { host, etag: Some(etag), reason: "idle".into() }
            }
            (Some(_), 4) => HostAction::ReportProvider { error: turn.is_multiple_of(3).then(|| "denied".into()) },
            (Some((host, _)), 5) if ends_holds => {
                HostAction::DrainGone { host, etag: Some(etag), reason: "gone".into() }
            }
            (Some((host, _)), _) => HostAction::Drain { host, etag: Some(etag), reason: "idle".into() },
        };

        self.entry(vec![Request::unmarked(Command::ManageHosts {
            pool,
            action: Box::new(action),
            actor: "test".into(),
        })]);
    }

    /// Lets the host's agent join if it has not yet, and open a session.
    fn connect_host(&mut self, host: &Arc<str>) {
        let token = u64::from_str_radix(host.rsplit('-').next().unwrap(), 16).unwrap();
        let number = FIRST_AGENT + token;
        let account = NewAccount {
            account: AccountId::of_agent(&agent(number)),
            secret: secret(number),
            role: Role::Agent,
            pools: Scope::all(),
            lifetime: None,
            uses: None,
            join: Some(AccountId(host.clone())),
            actor: "test".into(),
        };
        // Without an account, a server would not let the agent open a session.
        if self.entry(vec![Request::unmarked(Command::CreateAccount(Box::new(account)))]).results[0].is_err() {
            return;
        }

        let worker = WorkerId::new(pool(MANAGED_POOL), format!("managed-{number}"));
        let epoch = self.bench.worker(&worker).and_then(|row| row.lease().map(|lease| lease.epoch));
        let presence = WorkerPresence {
            worker,
            labels: Labels::new(),
            annotations: Labels::new(),
            epoch,
            job: JobPresence::Alive,
        };
        self.entry(vec![Request::unmarked(Command::OpenSession(Box::new(OpenSession {
            agent: agent(number),
            key: secret(number),
            incarnation: self.bench.revision,
            machine: host.clone(),
            boot: "boot".into(),
            endpoint: "http://host:1".into(),
            capabilities: Vec::new(),
            missing_capabilities: Vec::new(),
            version: "test".into(),
            workers: vec![presence],
        })))]);
    }
}
