//! Which account may make which call, or read which page of the admin port: one row for each. What has no row is for nobody.
//!
//! Never here: pools. Whether a call is about a pool of the account is known once its message is read.

use remuda_registry::account::Role;

/// Who may make a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Rule {
    /// Whoever reaches the port.
    Anybody,
    /// An account of this role, or of one above it.
    Role(Role),
    /// The same, if all pools are its own: the call is about the whole cluster.
    Cluster(Role),
    /// A client; or whoever presents the secret of the lease that the message is about.
    Holder,
    /// A client of the team whose job the message is about; or an operator.
    Team,
    /// A viewer; or the agent of the worker that the message is about.
    ViewerOrAgent,
    /// An operator; or the agent of the worker that the message is about.
    OperatorOrAgent,
    /// The agent that the message names.
    Agent,
    /// An account by which agents join.
    Join,
}

impl Rule {
    /// Whether an account of this role may make such a call, as far as that does not depend on the message.
    pub(super) fn allows(self, role: Role) -> bool {
        // The roles of people stand in their order, and those of agents above them.
        let includes = |needed| role <= Role::Admin && role >= needed;
        match self {
            Self::Anybody | Self::Holder => true,
            Self::Role(needed) | Self::Cluster(needed) => includes(needed),
            Self::Team => includes(Role::Client),
            Self::ViewerOrAgent => includes(Role::Viewer) || role == Role::Agent,
            Self::OperatorOrAgent => includes(Role::Operator) || role == Role::Agent,
            // An admin can make the account of any agent.
            Self::Agent => role == Role::Agent || role == Role::Admin,
            Self::Join => role == Role::Join,
        }
    }

    /// What a caller lacks that it does not allow.
    pub(super) fn needs(self) -> Role {
        match self {
            Self::Anybody | Self::ViewerOrAgent => Role::Viewer,
            Self::Role(needed) | Self::Cluster(needed) => needed,
            Self::Holder | Self::Team => Role::Client,
            Self::OperatorOrAgent => Role::Operator,
            Self::Agent => Role::Agent,
            Self::Join => Role::Join,
        }
    }
}

/// The rule of a method, or of a page, by its path.
pub(super) fn rule(method: &str) -> Option<Rule> {
    use Role::{Admin, Client, Operator, Viewer};
    let Some(own) = method.strip_prefix("/remuda.v1.") else {
        return match method {
            "/livez" | "/readyz" | "/version" => Some(Rule::Anybody),
            "/digest" | "/metrics" => Some(Rule::Cluster(Viewer)),
            // It shows request ids, by which acquires can be cancelled.
            "/log" => Some(Rule::Cluster(Admin)),
            // Health and reflection, which show nothing of the cluster.
            other => other.starts_with("/grpc.").then_some(Rule::Anybody),
        };
    };
    Some(match own {
        "AccessService/WhoAmI" | "ClusterService/GetTime" => Rule::Anybody,
        "ClusterService/GetClusterStatus"
        | "ClusterService/ListNeeds"
        | "EventService/ListEvents"
        | "EventService/WatchEvents"
        | "JobService/GetJob"
        | "JobService/ListEndedJobs"
        | "LeaseService/GetReturn"
        | "LeaseService/ListReturns"
        | "PoolService/GetPool"
        | "PoolService/GetPoolStats"
        | "PoolService/ListJobKeys"
        | "PoolService/ListPoolMinutes"
        | "PoolService/ListPools"
        | "PoolService/ListWaiters"
        | "WorkerService/GetWorker"
        | "WorkerService/GetWorkerHistory"
        | "WorkerService/ListWorkers" => Rule::Role(Viewer),
        "LeaseService/GetLease" => Rule::ViewerOrAgent,
        "LeaseService/RenewLeases" | "LeaseService/ReturnWorker" | "JobService/DescribeJob" => Rule::Holder,
        "LeaseService/AcquireWorker"
        | "LeaseService/CancelAcquire"
        | "LeaseService/GetRequestOutcome"
        | "LeaseService/StreamCalls" => Rule::Role(Client),
        "JobService/GetJobOutput" => Rule::Role(Client),
        "JobService/StopJob" | "JobService/VisitJob" => Rule::Team,
        "PoolService/ResumeProbe"
        | "PoolService/UnfenceJobKey"
        | "WorkerService/CordonWorker"
        | "WorkerService/DrainWorker"
        | "WorkerService/ReleaseWorker"
        | "WorkerService/ResumeWorker"
        | "WorkerService/SetMaintenance"
        | "WorkerService/UncordonWorker" => Rule::Role(Operator),
        // Of a host that leaves.
        "WorkerService/RetireWorker" => Rule::OperatorOrAgent,
        "ClusterService/TransferLeader" => Rule::Cluster(Operator),
        // Hooks, resets and probes of a pool run on its hosts, as the user of their agents.
        "PoolService/CreatePool" | "PoolService/DeletePool" | "PoolService/UpdatePool" => Rule::Role(Admin),
        "AccessService/CreateAccount"
        | "AccessService/ListAccounts"
        | "AccessService/RemoveAccount"
        | "ClusterService/AddReplica"
        | "ClusterService/FinishUpgrade"
        | "ClusterService/RemoveReplica"
        | "ClusterService/SaveBackup" => Rule::Cluster(Admin),
        "AgentService/Heartbeat"
        | "AgentService/OpenSession"
        | "AgentService/ReportCleaning"
        | "AgentService/StreamReports"
        | "AgentService/WatchAssignments"
        | "JobService/CheckVisit" => Rule::Agent,
        "AccessService/EnrolAgent" => Rule::Join,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_call_has_a_rule() {
        let descriptors = remuda_wire::json::descriptors();
        let own = descriptors.services().filter(|service| service.package_name() == "remuda.v1");
        let calls: Vec<_> = own
            .flat_map(|service| service.methods().map(|method| method.full_name().to_owned()).collect::<Vec<_>>())
            .collect();
        assert!(calls.len() > 40, "{calls:?}");
        for call in calls {
            let (service, method) = call.rsplit_once('.').expect("a method has a service");
            assert!(rule(&format!("/{service}/{method}")).is_some(), "{call} has no rule: who may make it?");
        }
        assert_eq!(rule("/remuda.v1.PoolService/Other"), None);
        assert_eq!(rule("/remuda.raft.v1.PeerService/Propose"), None);
    }
}
