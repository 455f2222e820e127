//! Every kind of command and of operators' orders, and how often each must be accepted in a run.
//!
//! The tables name the registry's enums kind by kind, so that a new one does not compile before it has a floor here.
//!
//! Never here: how a kind is come to; the chaos knows.

use remuda_registry::Command;
use remuda_registry::command::Operation;

macro_rules! kinds {
    ($of:ident, $name:ident, $floors:ident: $($kind:ident >= $least:literal),+ $(,)?) => {
        /// How often each must be accepted.
        const $floors: &[(&str, u64)] = &[$((stringify!($kind), $least)),+];

        const fn $name(of: &$of) -> &'static str {
            match of { $($of::$kind { .. } => stringify!($kind)),+ }
        }
    };
}

kinds! {
    Command, command, COMMANDS:
    // A group is bootstrapped once.
    Bootstrap >= 1,
    CreatePool >= 100,
    UpdatePool >= 100,
    DeletePool >= 100,
    OpenSession >= 100,
    EndSession >= 100,
    AcquireWorker >= 100,
    CancelAcquire >= 100,
    RenewLeases >= 100,
    BeginReturn >= 100,
    EndLease >= 100,
    ReportProgress >= 100,
    CompleteCleaning >= 100,
    EndRun >= 100,
    Admit >= 100,
    BeginIdleCheck >= 100,
    RetryWorker >= 100,
    GiveUpWorker >= 100,
    RemoveWorker >= 100,
    AcknowledgeRetired >= 100,
    Operate >= 100,
    UnfenceJobKey >= 100,
    ResumeProbe >= 100,
    DropWaiter >= 100,
    ExpireWaiter >= 100,
    GrantOwed >= 100,
    EmptyPool >= 100,
    Trim >= 100,
    ReportDigest >= 100,
    Tick >= 100,
    // A run begins at the first level and goes up to the highest.
    RaiseFeatureLevel >= 1,
    // From the second level on.
    AcquireWorkers >= 100,
    CreateAccount >= 100,
    RemoveAccount >= 100,
    // From the third on.
    CreateTeamAccount >= 50,
    RecheckWorker >= 50,
    StopJob >= 50,
    VisitJob >= 50,
    DescribeJob >= 50,
    AskToMakeWay >= 10,
}

kinds! {
    Operation, operation, OPERATIONS:
    Cordon >= 100,
    Uncordon >= 100,
    Drain >= 100,
    Maintain >= 100,
    Resume >= 100,
    Retire >= 100,
    Release >= 100,
    Hold >= 100,
    OfLease >= 100,
}

/// Renewals are counted beside the commands that bring them.
pub(crate) const RENEWAL: &str = "Renewal";

/// What a command counts as: its kind, and that of the order in it, with the one that it is about a lease.
pub(crate) fn of(of: &Command) -> impl Iterator<Item = &'static str> {
    let order = if let Command::Operate { operation: order, .. } = of { Some(order) } else { None };
    let inner = if let Some(Operation::OfLease { operation: order, .. }) = order { Some(order.as_ref()) } else { None };
    [command(of)].into_iter().chain(order.map(operation)).chain(inner.map(operation))
}

/// All kinds with their floors.
pub(crate) fn floors() -> impl Iterator<Item = (&'static str, u64)> {
    COMMANDS.iter().chain(OPERATIONS).copied().chain([(RENEWAL, 100)])
}
