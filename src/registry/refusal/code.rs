//! Refusal codes, the compact form in which refusals are stored to answer retried requests.

use serde::{Deserialize, Serialize};

use super::Refusal;

/// Generates `RefusalCode` and `Refusal::code` from one list of variant names.
macro_rules! codes {
    ($($name:ident,)+) => {
        /// The kind of a [`Refusal`] without its details, as stored to answer a retried request.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, strum::Display)]
        #[allow(missing_docs, reason = "each names the refusal that documents it")]
        pub enum RefusalCode {
            $($name,)+
        }

        impl Refusal {
            /// Returns the refusal's code.
            pub const fn code(&self) -> RefusalCode {
                match self {
                    $(Self::$name { .. } => RefusalCode::$name,)+
                    Self::LimitReached { .. } => RefusalCode::NoAvailableWorker,
                    Self::RefusedBefore { code, .. } => *code,
                }
            }
        }
    };
}

// A code is stored as its index in this list, so new codes must be added at the end.
codes! {
    NotBootstrapped,
    AlreadyBootstrapped,
    Diverged,
    Invalid,
    PoolNotFound,
    PoolExists,
    PoolNotEmpty,
    PoolDeleted,
    EtagMismatch,
    WorkerNotFound,
    WrongState,
    StaleToken,
    NotDue,
    AlreadyRegistered,
    WorkerRetired,
    AgentKeyMismatch,
    AgentDuplicated,
    StaleIncarnation,
    SessionEnded,
    TooManyClasses,
    NoAvailableWorker,
    JobKeyFenced,
    JobKeyNotFenced,
    ProbeNotSuspended,
    QueueFull,
    LeaseEnded,
    StaleLease,
    Interrupted,
    StaleRun,
    ReceiptConflict,
    RunBacksOff,
    WaiterNotFound,
    WaiterDropped,
    WaiterExpired,
    RequestCancelled,
    RequestTooOld,
    RequestIdReused,
    WindowTooLong,
    TooManyOutcomes,
    DigestNotWanted,
    FeatureLevel,
    NothingOwed,
    LevelTooLow,
    AccountExists,
    AccountNotFound,
    JoinSpent,
    TooManyAccounts,
    TokenRevoked,
    HostNotFound,
    HostInUse,
    TooManyHosts,
    HostsNotAdopted,
    PoolHasHosts,
    ResourceInUse,
    JobIdUsed,
    OthersOrders,
    AccountHasJobs,
}
