//! The access rule of every gRPC method and admin page. A path without a rule is denied.
//!
//! Rules cover roles only. Access to a pool is checked later, once the request has been read.

use remuda_registry::account::Role;

/// The callers that may use a method.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Rule {
    /// Any caller that can reach the port.
    Anybody,
    /// An account with this role or a higher one.
    Role(Role),
    /// An account with this role or a higher one, and with access to all pools. Used for cluster-wide calls.
    Cluster(Role),
    /// A client, or any caller that presents the secret of the lease in the request.
    Holder,
    /// An operator, or a client in the team that owns the job in the request.
    Team,
    /// An account with the viewer role, or the agent that manages the worker named in the request.
    ViewerOrAgent,
    /// An account with the operator role, or the agent that manages the worker named in the request.
    OperatorOrAgent,
    /// Only the agent that the request names may call the method.
    Agent,
    /// An account with the join role, whose token new agents use to enroll in the cluster.
    Join,
    /// An account with the `hosts` role, which controllers of managed hosts use, or with at least the given role.
    HostsOr(Role),
}

impl Rule {
    /// Returns `true` if `role` satisfies this rule, ignoring the conditions that depend on the request.
    pub(super) fn allows(self, role: Role) -> bool {
        // User roles are ordered by privilege, and the roles of programs sort after `Admin`.
        let includes = |needed| role <= Role::Admin && role >= needed;
        match self {
            Self::Anybody | Self::Holder => true,
            Self::Role(needed) | Self::Cluster(needed) => includes(needed),
            Self::Team => includes(Role::Client),
            Self::ViewerOrAgent => includes(Role::Viewer) || role == Role::Agent,
            Self::OperatorOrAgent => includes(Role::Operator) || role == Role::Agent,
            // An admin could create any agent's account anyway.
            Self::Agent => role == Role::Agent || role == Role::Admin,
            Self::Join => role == Role::Join,
            Self::HostsOr(needed) => role == Role::Hosts || includes(needed),
        }
    }

    /// Returns the role to name in the error when this rule denies a caller.
    pub(super) fn required_role(self) -> Role {
        match self {
            Self::Anybody | Self::ViewerOrAgent => Role::Viewer,
            Self::Role(needed) | Self::Cluster(needed) => needed,
            Self::Holder | Self::Team => Role::Client,
            Self::OperatorOrAgent => Role::Operator,
            Self::Agent => Role::Agent,
            Self::Join => Role::Join,
            Self::HostsOr(Role::Admin) => Role::Hosts,
            Self::HostsOr(needed) => needed,
        }
    }
}

/// Returns the rule for the path of a gRPC method or admin page, or `None` if the path is unknown.
pub(super) fn rule_for_method(method: &str) -> Option<Rule> {
    use Role::{Admin, Client, Operator, Viewer};
    let Some(own) = method.strip_prefix("/remuda.v1.") else {
        return match method {
            "/livez" | "/readyz" | "/version" => Some(Rule::Anybody),
            "/digest" | "/metrics" => Some(Rule::Cluster(Viewer)),
            // The log exposes request ids, which can be used to cancel acquires.
            "/log" => Some(Rule::Cluster(Admin)),
            // The gRPC health and reflection services expose no cluster data.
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
        "LeaseService/RenewLeases" | "LeaseService/ReturnWorker" | "JobService/DescribeJob" | "JobService/EnterJob" => {
            Rule::Holder
        }
        "LeaseService/AcquireWorker"
        | "LeaseService/CancelAcquire"
        | "LeaseService/GetRequestOutcome"
        | "LeaseService/StreamCalls" => Rule::Role(Client),
        "JobService/GetJobOutput" | "RelayService/RelayToAgent" => Rule::Role(Client),
        "JobService/StopJob" | "JobService/VisitJob" | "LeaseService/RenewJob" | "LeaseService/ReturnWorkerToPool" => {
            Rule::Team
        }
        "PoolService/ResumeProbe"
        | "PoolService/UnfenceJobKey"
        | "WorkerService/ConfirmHolderStopped"
        | "WorkerService/CordonWorker"
        | "WorkerService/DrainWorker"
        | "WorkerService/ReleaseWorker"
        | "WorkerService/ResumeWorker"
        | "WorkerService/SetMaintenance"
        | "WorkerService/UncordonWorker" => Rule::Role(Operator),
        // An agent retires its own workers when its host leaves the cluster.
        "WorkerService/RetireWorker" => Rule::OperatorOrAgent,
        "ClusterService/TransferLeader" => Rule::Cluster(Operator),
        // A pool's hooks, resets and probes run on its hosts as the agent's user.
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
        | "CallbackService/AnswerCallback"
        | "CallbackService/CheckAgentRoute"
        | "JobService/CheckVisit"
        | "JobService/ReportEnteredJob" => Rule::Agent,
        "HostService/ListHosts" => Rule::HostsOr(Viewer),
        "HostService/DrainHost" => Rule::HostsOr(Operator),
        "HostService/AddHost" | "HostService/RemoveHost" | "HostService/ReportProvider" => Rule::HostsOr(Admin),
        "HostService/AdoptHosts" => Rule::Role(Admin),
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
            assert!(rule_for_method(&format!("/{service}/{method}")).is_some(), "{call} has no access rule");
        }
        assert_eq!(rule_for_method("/remuda.v1.PoolService/Other"), None);
        assert_eq!(rule_for_method("/remuda.raft.v1.PeerService/Propose"), None);
    }
}
