//! The table of API error reasons, with the scope, gRPC code, effect, meaning and remedy of each.
//!
//! The server takes all of its gRPC codes from this table. The command line uses the same table, so `remuda explain
//! REASON` works without a server and agrees with the help text in errors.
//!
//! # Invariants
//! * Names are unique, in UPPER_SNAKE_CASE, and at most 63 bytes long.
//! * Every [`RefusalCode`] has an entry (see [`of_refusal`]).

use remuda_registry::RefusalCode;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

/// The domain of `google.rpc.ErrorInfo` in every error.
pub const DOMAIN: &str = "remuda";
/// The trailer that holds an error's reason as plain text.
pub const REASON_TRAILER: &str = "remuda-reason";
/// The trailer that holds an error's outcome as plain text: `absent` or `unknown`.
pub const OUTCOME_TRAILER: &str = "remuda-outcome";

/// Adds an error's reason and outcome to `status` as plain trailers, for clients and proxy logs that cannot decode
/// `google.rpc.ErrorInfo`.
pub fn with_trailers(mut status: Status, reason: &str, is_outcome_unknown: bool) -> Status {
    let outcome = if is_outcome_unknown { "unknown" } else { "absent" };
    status.metadata_mut().insert(OUTCOME_TRAILER, MetadataValue::from_static(outcome));
    if let Ok(reason) = reason.parse() {
        status.metadata_mut().insert(REASON_TRAILER, reason);
    }
    status
}

/// Whether a failed call may still have taken effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// The call did not take effect and never will.
    Absent,
    /// The call may have taken effect, or may do so later.
    Unknown,
    /// The effect depends on the call, and each error reports whether it is absent or unknown.
    PerCall,
}

/// The subject of an error, which decides whether a client retries the call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// The error is about the request, or about the resources that it names. Clients never retry it.
    Request,
    /// The error is about the condition of the cluster or its hosts, so another replica would not help. Clients retry
    /// it only if its code is `UNAVAILABLE`.
    Cluster,
    /// The error is about the replica that responded. Clients try the other replicas, or new connections through a load
    /// balancer. If the code is `UNAVAILABLE` or `DEADLINE_EXCEEDED`, they continue until their deadline. Otherwise
    /// they stop once all replicas have refused.
    Replica,
}

/// The key in the metadata of a `NO_LEADER` error that tells how many milliseconds ago the replica last heard from a
/// leader. It is missing if the replica never has.
pub const CONTACT_AGE_FACT: &str = "contact_age_ms";

/// A reason that an API call can fail, with guidance for the caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reason {
    /// The reason's name, as sent in `ErrorInfo.reason`.
    pub name: &'static str,
    /// Whether the error concerns the request, the cluster or one replica.
    pub scope: Scope,
    /// The gRPC status code of errors with this reason.
    pub code: Code,
    /// Whether the failed call may have taken effect.
    pub effect: Effect,
    /// The number of milliseconds to wait before retrying the call unchanged. Zero means that it should not be retried
    /// unchanged.
    pub retry_after_ms: u64,
    /// An explanation of the error for users.
    pub meaning: &'static str,
    /// Advice on how to resolve the error.
    pub remedy: &'static str,
}

/// Looks up a reason by name. Returns `None` if the name is unknown.
pub fn find(name: &str) -> Option<&'static Reason> {
    ALL.iter().copied().find(|reason| reason.name == name)
}

/// Formats the explanation of a reason that the command line prints.
pub fn explain(reason: &Reason) -> String {
    let effect = match reason.effect {
        Effect::Absent => "absent: the call changed nothing and will not",
        Effect::Unknown => "unknown: it may have happened, or may still happen",
        Effect::PerCall => "absent or unknown, as the error says",
    };
    let Reason { name, code, meaning, remedy, .. } = reason;
    format!("{name} (gRPC {code:?})\n\n{meaning}\n\nWhat to do: {remedy}\n\nEffect of the call: {effect}.\n")
}

/// Defines the table of reasons. Each entry has a name, the matching registry refusal in parentheses (if any), the
/// scope, the gRPC code, the effect, the retry delay in milliseconds, the meaning and the remedy.
macro_rules! reasons {
    ($(
        $name:ident $(($refusal:ident))? $scope:ident $code:ident $effect:ident $retry:literal
        $meaning:literal $remedy:literal
    )+) => {
        $(
            #[doc = $meaning]
            pub const $name: &Reason = &Reason {
                name: stringify!($name),
                scope: Scope::$scope,
                code: Code::$code,
                effect: Effect::$effect,
                retry_after_ms: $retry,
                meaning: $meaning,
                remedy: $remedy,
            };
        )+

        /// All API error reasons.
        pub const ALL: &[&Reason] = &[$($name),+];

        /// Returns the API error reason that corresponds to a registry refusal.
        pub const fn of_refusal(code: RefusalCode) -> &'static Reason {
            match code {
                $($(RefusalCode::$refusal => $name,)?)+
            }
        }
    };
}

reasons! {
    NO_LEADER Replica Unavailable Absent 200
        "The cluster has no leader, or the request was sent to a replica that is not the leader."
        "Retry with the same request id, at the leader that the error names, if any. If it persists, check that a \
         majority of the replicas is running. If their disks or network take a second to respond, raise \
         `raft.election_min_ms` and `raft.election_max_ms`."
    NOT_ACCEPTED Replica Unavailable Absent 200
        "The cluster did not accept the command, for example because the leader's queue was full or it was stepping \
         down."
        "Retry with the same request id."
    OUTCOME_UNKNOWN Replica Unavailable Unknown 200
        "The command was submitted to the log, but no result was received. It may have taken effect, or may still do \
         so."
        "Retry with the same request id: the retry gets the result of the first attempt."
    DEADLINE_PASSED Replica DeadlineExceeded PerCall 0
        "The call's deadline passed before a response arrived."
        "The error says whether the call may have taken effect. If that is unknown, retry with the same request id."
    SHUTTING_DOWN Replica Unavailable Absent 100
        "This replica is shutting down."
        "Retry at another replica; the error names the leader."
    LOG_BEHIND Replica Unavailable Absent 200
        "This replica has not yet applied the revision that the request requires."
        "Retry, or ask another replica."
    NO_QUORUM Replica Unavailable Absent 200
        "The leader has not heard from a majority of the replicas recently, so it cannot guarantee that its response \
         is up to date."
        "Retry, or ask another replica. If it persists, check that a majority of the replicas is running."
    UNATTENDED Replica Unavailable Unknown 200
        "This replica could not confirm to the leader that the client of a waiting acquire is still connected."
        "Send the same acquire with the same request id to another replica within 10 seconds: it keeps its place in \
         the queue."
    PEER_UNREACHABLE Replica Unavailable Absent 100
        "This replica cannot reach the other replica through which a job's host is connected."
        "Retry at another replica. If it persists, `remuda cluster status` names the broken link."
    INVALID_FIELD(Invalid) Request InvalidArgument Absent 0
        "One or more fields have invalid values; the error lists all of them."
        "Correct the fields and send a new request."
    MALFORMED_MESSAGE Request InvalidArgument Absent 0
        "The request could not be decoded as the message that this call takes."
        "Encode requests with code generated from the published .proto files; older and newer versions of them work \
         too."
    MESSAGE_TOO_LARGE Request ResourceExhausted Absent 0
        "The request exceeds the maximum message size."
        "Split it into smaller requests."
    UNKNOWN_METHOD Replica Unimplemented Absent 0
        "The cluster's version does not support this API method."
        "Upgrade the cluster, or use a client that is not newer than it."
    REPLICA_NOT_FOUND Request NotFound Absent 0
        "No voting replica of the cluster has this id."
        "`remuda cluster status` lists the replicas."
    DISK_LOW Replica ResourceExhausted Absent 5000
        "Free disk space on the replica is below its reserve, so it accepts no new acquires and registrations, and \
         saves no backups."
        "Free disk space on the replicas. Returns, renewals and reports keep working meanwhile."
    TOO_MANY_POOLS Cluster FailedPrecondition Absent 0
        "The cluster has 10,000 pools, or an account that is restricted to some pools has 5,000."
        "Delete pools that are not used any more, and tell workers apart with labels."
    TOO_MANY_BACKUPS Replica Unavailable Absent 500
        "The replica is already sending the maximum number of concurrent backups."
        "Retry, or ask another replica. If it persists, stop any backup commands that have stalled."
    PAGE_EXPIRED Request Aborted Absent 0
        "The page token is older than 60 seconds, or was issued by another replica or before this one was restarted."
        "Start the list again from its first page."
    REVISION_COMPACTED Request OutOfRange Absent 0
        "The requested events are no longer kept, or the token belongs to another cluster."
        "Read the current state, or watch with `send_initial`, and continue from there."
    SLOW_CONSUMER Request ResourceExhausted Absent 100
        "The watcher read too slowly, so its stream was ended to keep it from delaying others."
        "Resume after the last revision that was received."
    RETURN_NOT_FOUND Request NotFound Absent 0
        "There is no return with this name, or it is no longer kept."
        "Check the name. Returns are kept for a day after they ended."
    LEASE_NOT_FOUND Request NotFound Absent 0
        "The worker is not leased."
        "No action is needed."
    OUTCOME_NOT_FOUND Request NotFound Absent 0
        "No result is recorded for this request id."
        "The cluster never executed or refused the request, or its `not_after_ms` has passed: check the state to see \
         whether it took effect."
    REVISION_UNKNOWN Request NotFound Absent 0
        "No checksum of the cluster's state is stored for this revision (Raft log position): the revision is in the \
         future, or more than 10,000 revisions old."
        "Ask for a recent revision."
    TRANSFER_FAILED Cluster FailedPrecondition Unknown 0
        "Leadership could not be transferred in time."
        "Check `remuda cluster status`, and choose a replica that has caught up."
    QUORUM_AT_RISK Cluster FailedPrecondition Absent 0
        "Without this replica, too few replicas would be up to date to elect a leader or commit writes."
        "First start or remove the lagging replica that the error names. To replace a replica, add the new one before \
         you remove the old one."
    FOUNDS_ALONE Request FailedPrecondition Absent 0
        "A replica's `cluster` setting lists no other replica. If it lost its disk, it would form a second, separate \
         cluster."
        "Pass that replica its new bundle with `remuda join`. If you configure it by hand, add the line that the error \
         shows to its `cluster` setting and restart it. Then repeat the command."
    REPLICA_NOT_EMPTY Request FailedPrecondition Absent 0
        "The replica to be added already has data, so it cannot become a member; the error says which cluster the data \
         belongs to."
        "Check that it is the right replica. If its data is not needed, stop it, move the `replica` directory out of \
         its `data_dir`, start it again, and repeat the command."
    REPLICA_UNREACHABLE Request FailedPrecondition Absent 0
        "The leader cannot reach the new replica, or the new replica cannot reach this cluster."
        "Start the replica, check that the address points to its peer port and is reachable, and that `cluster` in its \
         settings names replicas of this cluster."
    MEMBER_TOO_OLD Cluster FailedPrecondition Absent 0
        "A replica does not support the required feature level: it runs an earlier release, or is not responding."
        "Upgrade and start the replicas that the error names. If a replica's machine is permanently gone, skip it: \
         `remuda cluster finish-upgrade --without ID`."
    HOSTS_NOT_ISOLATED Cluster FailedPrecondition Absent 0
        "Finishing the upgrade would take workers out of service, because their hosts cannot isolate jobs or guard paths."
        "The agent's log on each named host gives the cause and its cure. Correct the host, the agent's settings or the \
         pool's guards, and repeat the command."
    UPGRADE_UNFINISHED(LevelTooLow) Cluster FailedPrecondition Absent 0
        "The cluster has not finished its upgrade to release 0.6.0, or to the release that introduced this call."
        "Once every replica runs that release or a later one, run `remuda cluster finish-upgrade`. Then repeat the \
         call."
    READ_ONLY Request PermissionDenied Absent 0
        "This replica's console is read-only."
        "Run the command that the console shows, or set `console.write = true` in the replica's settings and restart \
         it."
    WRONG_SECRET Request PermissionDenied Absent 0
        "The secret presented to the agent does not belong to the lease."
        "Present the secret that was generated for the acquire."
    EXECUTION_EXISTS Request AlreadyExists Absent 0
        "Another command has already been started under this lease, or with this id."
        "Attach to that command, or give this one a different id."
    EXECUTION_NOT_FOUND Request NotFound Absent 0
        "No command was started under this lease, or with this id, or its files have already been cleaned up."
        "Start a command first. If the lease has ended, acquire another worker."
    JOB_NOT_FOUND Request NotFound Absent 0
        "The job does not exist, or it has ended and the call requires a waiting or running job."
        "`remuda jobs` lists the jobs. Up to 100,000 ended jobs are kept, for one day each."
    EPOCH_NEEDED Request FailedPrecondition Absent 0
        "The worker ran more than one job with this id within the last hour, or the cluster cannot rule that out. The \
         call could therefore be a retry for an earlier job."
        "Pass the epoch of the lease that you mean, or give each job its own id."
    OUTPUT_NOT_KEPT Request NotFound Absent 0
        "The job's host has no output for it: the job ran no command, the host does not keep output, or the output has \
         expired or was deleted with a managed host."
        "Check the `keep_output_seconds` and `job_output_bytes` settings of the host's agent, and the pool's \
         `hosts.keep_results`."
    HOST_UNREACHABLE Cluster FailedPrecondition Absent 0
        "The job's host is not responding, or this replica cannot reach it."
        "Wait until the host is back. If it is behind NAT or a firewall, set `callbacks = true` for its agent. \
         `remuda logs` also tries the host directly."
    NOT_RELAYED Cluster FailedPrecondition Absent 0
        "Replicas do not relay connections to this agent, because it uses plain text, has a loopback or link-local \
         address, or advertises an address that leads to another service."
        "In the agent's settings, set `ca`, and set `listen` or `advertise` to an address that the replicas can reach."
    TICKET_UNKNOWN Request FailedPrecondition Absent 0
        "The ticket of an agent's callback has been used, has expired or was issued for another agent."
        "The client tries again by itself. If it persists, check why the host takes seconds to connect to the replicas."
    TOO_MANY_RELAYS Replica Unavailable Absent 200
        "The replica already relays 32 connections for this job, or too many for the account or in total."
        "Retry, or ask another replica. If it persists, let clients reach the agents directly."
    ACCOUNTS_NOT_REQUIRED Cluster FailedPrecondition Absent 0
        "This cluster does not authenticate callers, so a job can be accessed only with its own lease."
        "Run the command as the user and on the machine that started the job, or configure the cluster to require \
         accounts."
    VISIT_ENDED Request PermissionDenied Absent 0
        "Temporary access to this job has ended: an hour has passed, the account is no longer valid, or the cluster \
         did not confirm the access."
        "Run the command again."
    TOO_MANY_EXECUTIONS Request ResourceExhausted Absent 0
        "The maximum number of commands has already been started under this lease."
        "Run several commands as one, for example with `sh -c`, or return the worker and acquire another one."
    IMAGE_NOT_ALLOWED Request PermissionDenied Absent 0
        "The pool's `root.allowed_images` setting does not admit the job's image."
        "Use an image that the pool allows, or ask an operator to allow this one."
    IMAGE_NOT_FOUND Request NotFound Absent 0
        "The image's registry has no such repository, tag or digest."
        "Check the image's name. Some registries also respond like this for a private image: add --registry-auth."
    IMAGE_ACCESS_DENIED Request PermissionDenied Absent 0
        "The image's registry refused access. Many registries also do that for an image that does not exist."
        "Check the image's name. For a private image, run `docker login` and add --registry-auth."
    IMAGE_INVALID Request FailedPrecondition Absent 0
        "The image is corrupt, is not built for the worker's platform, or has contents that cannot be used as a root."
        "Build and push the image again, or use --selector to choose a worker with its architecture."
    IMAGE_TOO_LARGE Request ResourceExhausted Absent 0
        "The unpacked image is larger than the agent's `image_bytes` setting, or than the free space on the worker's \
         disk."
        "Use a smaller image, or ask an operator to raise `image_bytes` or to free disk space."
    IMAGE_PULL_FAILED Cluster Aborted Absent 0
        "The worker's host could not download the image, because the registry was unreachable, failing or too slow, or \
         rejected the request."
        "If the error names an agent setting, correct it on the host. After HTTP 429 or 5xx, try again later. \
         Otherwise check that the host can reach the registry and trusts its certificate. Plain HTTP works only with \
         the name `localhost`."
    ROOT_UNAVAILABLE Request FailedPrecondition Absent 0
        "The lease cannot get the requested root: its pool has no fresh roots, its root is already chosen, or creating \
         it failed."
        "Use a pool that sets `root.from` or `root.image`, and request the root once, before the lease's first \
         command. If creating the root failed, run the job again: a worker that is at fault leaves service."
    ROOT_NOT_READY Request FailedPrecondition Absent 0
        "An image or network setting was requested for this lease, and that root is still being prepared or has failed."
        "Wait until the request for the root has succeeded, or return the worker."
    COMMANDS_DISABLED Request FailedPrecondition Absent 0
        "The worker can only be leased. Its agent has the setting `commands = false`, so it runs no commands and \
         copies no files."
        "Use `remuda acquire -- COMMAND` to run the command on your own machine while it holds the worker, or choose \
         another pool."
    AGENT_TOO_OLD Cluster Unimplemented Absent 0
        "The agent runs a release before 0.6.0. Replicas refuse such an agent, and it lacks features that clients need."
        "Upgrade the agent. It keeps its workers and its state directory."
    TOKEN_NEEDED Request Unauthenticated Absent 0
        "The cluster requires accounts, and the call had no access token; or the call referred to a lease without \
         presenting its secret."
        "Pass the token of an account: `--token-file FILE`, or REMUDA_TOKEN_FILE. An admin makes one with \
         `remuda account create`."
    TOKEN_UNKNOWN Request Unauthenticated Absent 0
        "There is no account with this access token: the account was removed, or the token was truncated."
        "Ask an admin for a new token. `remuda account list` shows the accounts."
    TOKEN_EXPIRED Request Unauthenticated Absent 0
        "The access token has expired."
        "Ask an admin for a new token: `remuda account remove NAME`, then `remuda account create NAME`."
    AGENT_NOT_ENROLLED Request Unauthenticated Absent 0
        "The cluster requires accounts, and this agent has none."
        "Make a join token with `remuda account create NAME --role join`, and set `join_file` in the agent's settings \
         to its file."
    ROLE_MISSING Request PermissionDenied Absent 0
        "The account's role or pools do not permit this call. The error names the required permission."
        "Use another account, or ask an admin for one. `remuda account whoami` shows the current account."
    TOO_MANY_CALLS Replica Unavailable Absent 200
        "The account has reached the quota that the message names, or too many unauthenticated callers are waiting."
        "Retry. If it persists, make fewer calls at once, or give each program its own account."
    GRANT_NOT_SEEN Cluster Unavailable Absent 200
        "The agent has not been notified of the lease yet."
        "Retry: the cluster will notify the agent shortly."
    INTERNAL Replica Internal Unknown 0
        "The replica or agent hit a bug, or its data is damaged."
        "Look for the cause in its log, and report it."
    NOT_BOOTSTRAPPED(NotBootstrapped) Cluster Unavailable PerCall 500
        "The cluster has not been initialized yet."
        "Wait until every replica has been started for the first time."
    ALREADY_BOOTSTRAPPED(AlreadyBootstrapped) Request FailedPrecondition Absent 0
        "The cluster has been initialized before."
        "No action is needed."
    DIVERGED(Diverged) Cluster Unavailable PerCall 1000
        "Replicas have computed different states and no majority agrees yet, so nothing is written."
        "Check the replicas' logs. The replica that differs stops by itself once a majority agrees."
    POOL_NOT_FOUND(PoolNotFound) Request NotFound Absent 0
        "There is no pool with this name."
        "Check the name with `remuda pool list`, or create the pool."
    POOL_EXISTS(PoolExists) Request AlreadyExists Absent 0
        "A pool with this name already exists."
        "Choose another name, or update the pool."
    POOL_NOT_EMPTY(PoolNotEmpty) Request FailedPrecondition Absent 0
        "The pool has workers that are not Retired, or that a former holder may still be using."
        "Retire its workers first, with `remuda worker retire`. `remuda needs` lists those that wait for a former \
         holder."
    POOL_DELETED(PoolDeleted) Request NotFound Absent 0
        "The pool was deleted while the acquire was waiting."
        "Use another pool."
    ETAG_MISMATCH(EtagMismatch) Request Aborted Absent 0
        "The resource has changed since the etag was read."
        "Read it again, and decide whether the change is still right."
    WORKER_NOT_FOUND(WorkerNotFound) Request NotFound Absent 0
        "There is no worker with this name."
        "Check the name with `remuda worker list`."
    WRONG_STATE(WrongState) Request FailedPrecondition Absent 0
        "The worker's current state does not allow this operation."
        "The error names the state: wait until the worker leaves it, or change it first. `remuda worker --help` lists \
         the actions."
    STALE_TOKEN(StaleToken) Request Aborted Absent 0
        "The worker has changed since the caller read it."
        "Read the worker again."
    NOT_DUE(NotDue) Request FailedPrecondition Absent 0
        "The leader proposed a scheduled action, such as expiring a lease, before it was due."
        "No action is needed: it is proposed again when it is due."
    ALREADY_REGISTERED(AlreadyRegistered) Request AlreadyExists Absent 0
        "The worker's name belongs to another agent."
        "`remuda needs` shows how to free the name, usually with `remuda worker release`. Or remove `name` from the \
         agent's settings to get a generated one."
    RESOURCE_IN_USE(ResourceInUse) Request AlreadyExists Absent 0
        "The worker names a resource that a worker of another agent stands for."
        "The agent keeps trying, and succeeds once the other agent has stopped and its worker's lease has ended. A \
         worker in another pool must be retired first. If the resources differ, change `resource`."
    OTHERS_ORDERS(OthersOrders) Request FailedPrecondition Absent 0
        "An uncordon or resume removes only its own actor's orders. It found none, and the worker has those of others."
        "Leave the orders to their owners, or end one on purpose by passing its actor with `--actor`."
    WORKER_RETIRED(WorkerRetired) Request FailedPrecondition Absent 0
        "The worker has been retired, so it cannot be registered again."
        "Register it under a new name."
    AGENT_KEY_MISMATCH(AgentKeyMismatch) Request PermissionDenied Absent 0
        "The agent's key differs from the one that it first registered with, or the agent was removed."
        "Restore the agent's state directory, or give the agent a new id. An agent that was removed needs a new join \
         token in `join_file`."
    AGENT_DUPLICATED(AgentDuplicated) Request FailedPrecondition Absent 0
        "An agent with this id is running on another machine, or from another state directory."
        "One state directory is a copy of the other: stop the agent that uses the copy, empty that directory and start \
         it again."
    STALE_INCARNATION(StaleIncarnation) Request FailedPrecondition Absent 0
        "A newer process of the same agent has connected."
        "Stop this process."
    SESSION_ENDED(SessionEnded) Request FailedPrecondition Absent 0
        "The agent's session has ended."
        "Open a new session and follow the instructions that the cluster sends in it; Remuda's agent does this \
         automatically."
    TOO_MANY_CLASSES(TooManyClasses) Cluster ResourceExhausted Absent 0
        "The workers of the pool have too many distinct sets of labels."
        "Each host has its own set. Use another pool, or move unique labels to annotations."
    NO_AVAILABLE_WORKER(NoAvailableWorker) Cluster ResourceExhausted Absent 1000
        "No matching worker is free, or a limit of the pool holds the job back."
        "Retry later, wait for longer, or add workers."
    JOB_ID_USED(JobIdUsed) Request AlreadyExists Absent 0
        "The pool sets `lease.unique_job_ids`, and your team has used this job id. The error names that job's `worker` \
         and `epoch`, and its `state` is `WAITING`, `RUNNING` or `ENDED`."
        "Give the job another id. If a second copy of your scheduler has leased the worker, leave the job to it."
    JOB_KEY_FENCED(JobKeyFenced) Request FailedPrecondition Absent 0
        "Jobs with this job key (the label that groups related jobs) are blocked because they left too many workers \
         dirty; the error names the workers."
        "Find out what the jobs leave behind with `remuda returns list`, then unblock the key with \
         `remuda pool unfence`."
    JOB_KEY_NOT_FENCED(JobKeyNotFenced) Request NotFound Absent 0
        "Jobs with this job key (the label that groups related jobs) are not blocked."
        "Check the key; `remuda pool job-keys` lists the keys whose jobs left workers dirty."
    PROBE_NOT_SUSPENDED(ProbeNotSuspended) Request NotFound Absent 0
        "The probe is not suspended."
        "Check its name; `remuda pool get` lists the suspended probes."
    QUEUE_FULL(QueueFull) Cluster ResourceExhausted Absent 5000
        "Too many acquires, or acquires with too many distinct selectors, are waiting in the pool."
        "Look for leaked requests with `remuda pool waiting`. Otherwise retry later, or use fewer distinct selectors."
    LEASE_ENDED(LeaseEnded) Request FailedPrecondition Absent 0
        "The lease has ended; the error says why and names the return that followed."
        "Stop the job: it no longer holds the worker. Acquire another one."
    STALE_LEASE(StaleLease) Request FailedPrecondition Absent 0
        "The request's epoch (fencing token), job id or secret does not match the worker's current lease; the error \
         says what holds the worker now."
        "Stop the job: it does not hold the worker."
    INTERRUPTED(Interrupted) Request FailedPrecondition Absent 0
        "The job is gone, for example because its host restarted, so the lease can only be returned."
        "Return the worker and run the job again."
    STALE_RUN(StaleRun) Request FailedPrecondition Absent 0
        "The cleaning run is not the worker's current one."
        "Abandon the cleaning run and follow the cluster's current instructions for the worker; Remuda's agent does \
         this automatically."
    RECEIPT_CONFLICT(ReceiptConflict) Request FailedPrecondition Absent 0
        "A different result has already been reported for this cleaning run."
        "Discard the cleaning report and follow the cluster's current instructions for the worker; Remuda's agent does \
         this automatically."
    RUN_BACKS_OFF(RunBacksOff) Request FailedPrecondition Absent 0
        "The cleaning run must not start yet, because an earlier attempt failed or a former holder may still be using \
         the worker."
        "Wait for the delay given in the worker's assignment; Remuda's agent does this automatically."
    WAITER_NOT_FOUND(WaiterNotFound) Request NotFound Absent 0
        "There is no such waiting acquire."
        "No action is needed: it has ended."
    WAITER_DROPPED(WaiterDropped) Cluster Aborted Absent 0
        "No replica confirmed for 10 seconds that the client was still waiting, so the acquire lost its place in the \
         queue."
        "Acquire again under a new request id."
    WAITER_EXPIRED(WaiterExpired) Cluster ResourceExhausted Absent 0
        "No worker became free while the acquire waited."
        "Wait for longer, or add workers."
    REQUEST_CANCELLED(RequestCancelled) Request Aborted Absent 0
        "The acquire with this request id was cancelled."
        "Use a new request id."
    REQUEST_TOO_OLD(RequestTooOld) Request FailedPrecondition Absent 0
        "The request's `not_after_ms` has passed, or the client has confirmed that it received the response."
        "If an earlier attempt may have taken effect, check the state. Then use a new request id and `not_after_ms`."
    REQUEST_ID_REUSED(RequestIdReused) Request InvalidArgument Absent 0
        "The request id was already used for a different request."
        "Use a new request id for each request."
    WINDOW_TOO_LONG(WindowTooLong) Request InvalidArgument PerCall 0
        "The request's `not_after_ms` is more than ten minutes ahead of the cluster's clock (log time)."
        "Compute it as the log time of a recent response plus one minute."
    TOO_MANY_OUTCOMES(TooManyOutcomes) Cluster ResourceExhausted PerCall 1000
        "The cluster is storing too many responses for possible retries, for this client or in total."
        "Acknowledge received responses with `answered_below`, or retry later."
    DIGEST_NOT_WANTED(DigestNotWanted) Request FailedPrecondition Absent 0
        "A replica reported a checksum of its state for a comparison that is unknown or too old, or that it has \
         already reported for."
        "No action is needed."
    FEATURE_LEVEL(FeatureLevel) Request FailedPrecondition Absent 0
        "The requested feature level, which enables a release's new features, is not above the cluster's current \
         level, or this version does not support it."
        "No action is needed, or upgrade the replica."
    NOTHING_OWED(NothingOwed) Request FailedPrecondition Absent 0
        "The leader proposed an internal follow-up command, but no work was pending for it."
        "No action is needed."
    ACCOUNT_EXISTS(AccountExists) Request AlreadyExists Absent 0
        "An account with this name already exists, with another access token or other settings."
        "Choose another name, or remove the account first."
    ACCOUNT_NOT_FOUND(AccountNotFound) Request NotFound Absent 0
        "There is no account with this name."
        "Check the name with `remuda account list`. If an earlier attempt may have removed it, no action is needed."
    ACCOUNT_HAS_JOBS(AccountHasJobs) Request FailedPrecondition Absent 0
        "The account has running or waiting jobs, which must not outlive it by accident."
        "Pass `--stop` to end them, or `--keep-jobs` if you are only replacing the account's token."
    OWN_ACCOUNT Request FailedPrecondition Absent 0
        "An account cannot remove itself. This ensures that at least one admin remains."
        "Use another admin's access token. On a replica's machine, root needs no token: \
         `sudo remuda --endpoints unix:/var/lib/remuda/replica/admin.sock account remove NAME`."
    JOIN_SPENT(JoinSpent) Request FailedPrecondition Absent 0
        "The join token has reached its maximum number of uses, or the agent was removed after the token was created."
        "Make another join token with `remuda account create NAME --role join`."
    TOO_MANY_ACCOUNTS(TooManyAccounts) Cluster FailedPrecondition Absent 0
        "The cluster has 100,000 accounts for agents and invites, or 1,000 for people and programs."
        "Remove accounts that are not used any more."
    TOKEN_REVOKED(TokenRevoked) Request FailedPrecondition Absent 0
        "The account cannot be created with this access token, because the token was revoked or has expired."
        "Create the account with a new token. If an expired account has the same name, remove it first."
    HOST_NOT_FOUND(HostNotFound) Request NotFound Absent 0
        "The pool has no managed host of this name."
        "`remuda hosts list` shows the names. For a host that joined on its own, use `remuda worker drain`."
    HOST_IN_USE(HostInUse) Request FailedPrecondition Absent 0
        "The records of a managed host can be removed only when it is being deleted."
        "Run `remuda hosts drain`. The controller then deletes the machine and removes its records."
    TOO_MANY_HOSTS(TooManyHosts) Request FailedPrecondition Absent 0
        "The pool has as many managed hosts as its `hosts.max` allows, counting those that are starting or leaving."
        "Raise `hosts.max` with `remuda pool update`."
    HOSTS_NOT_ADOPTED(HostsNotAdopted) Cluster FailedPrecondition Absent 0
        "This cluster was restored from a backup, so it does not change the pool's managed hosts."
        "If the original cluster is gone for good, run `remuda hosts adopt`."
    POOL_HAS_HOSTS(PoolHasHosts) Request FailedPrecondition Absent 0
        "The pool cannot be deleted, because the machines of its managed hosts would keep running."
        "Set `hosts.max` to 0, and wait until `remuda hosts serve` has deleted them."
    ACCOUNTS_NEEDED Cluster FailedPrecondition Absent 0
        "Managed hosts need a cluster that requires accounts, because a host is recognized by the invite with which it \
         joins."
        "Set up the cluster with `remuda cluster init`, or start `remuda dev` with --secure."
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_distinct_and_well_formed() {
        let mut names: Vec<_> = ALL.iter().map(|reason| reason.name).collect();
        assert!(names.iter().all(|name| name.len() <= 63));
        assert!(names.iter().all(|name| name.bytes().all(|b| b.is_ascii_uppercase() || b == b'_')));
        names.sort_unstable();
        let count = names.len();
        names.dedup();
        assert_eq!(names.len(), count);
    }

    /// Only transient errors, where the same call could succeed later, may suggest an automatic retry.
    #[test]
    fn only_transient_codes_have_a_retry_delay() {
        for reason in ALL {
            let transient = matches!(reason.code, Code::Unavailable | Code::ResourceExhausted);
            assert!(transient || reason.retry_after_ms == 0, "{}", reason.name);
            assert!(reason.code != Code::Unavailable || reason.retry_after_ms > 0, "{}", reason.name);
            assert!(reason.code != Code::Ok, "{}", reason.name);
        }
    }

    /// Clients retry these two codes whatever the reason, as do proxies and clients of earlier releases.
    #[test]
    fn errors_about_the_request_have_no_code_that_is_retried() {
        for reason in ALL.iter().filter(|reason| reason.scope == Scope::Request) {
            assert!(!matches!(reason.code, Code::Unavailable | Code::DeadlineExceeded), "{}", reason.name);
        }
    }

    #[test]
    fn python_client_knows_the_reasons_about_one_replica() {
        let source = include_str!("../clients/python/remuda/_cluster.py");
        let (_, rest) = source.split_once("\nREPLICA_REASONS = (").unwrap();
        let listed: Vec<_> = rest.split_once(')').unwrap().0.split('"').skip(1).step_by(2).collect();

        let mut expected: Vec<_> = ALL.iter().filter(|it| it.scope == Scope::Replica).map(|it| it.name).collect();
        expected.sort_unstable();
        assert_eq!(listed, expected);
    }

    #[test]
    fn explanation_includes_name_and_remedy() {
        for reason in ALL {
            let text = explain(reason);
            assert!(text.starts_with(reason.name) && text.contains(reason.remedy), "{text}");
        }
        assert_eq!(find("NO_LEADER"), Some(NO_LEADER));
        assert_eq!(find("no_leader"), None);
    }
}
