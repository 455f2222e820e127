//! Lists every kind of command and operator action, with the minimum number of times that each must be accepted in a
//! run.
//!
//! The lists are matched exhaustively against the registry's enums, so a new variant does not compile until it has a
//! minimum here.

use remuda_registry::Command;
use remuda_registry::command::Operation;

macro_rules! kinds {
    ($of:ident, $name:ident, $floors:ident: $($kind:ident >= $least:literal),+ $(,)?) => {
        /// The minimum number of times that each kind must be accepted.
        const $floors: &[(&str, u64)] = &[$((stringify!($kind), $least)),+];

        const fn $name(of: &$of) -> &'static str {
            match of { $($of::$kind { .. } => stringify!($kind)),+ }
        }
    };
}

kinds! {
    Command, command, COMMANDS:
    // A cluster is bootstrapped only once.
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
    // Only an uncordon below feature level 9 leads to this command.
    Admit >= 5,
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
    // A run starts at the first feature level and is upgraded to the highest.
    RaiseFeatureLevel >= 1,
    // These require feature level 2.
    AcquireWorkers >= 100,
    CreateAccount >= 100,
    RemoveAccount >= 100,
    // These require feature level 3.
    CreateTeamAccount >= 50,
    RecheckWorker >= 50,
    StopJob >= 50,
    VisitJob >= 50,
    DescribeJob >= 50,
    AskToMakeWay >= 10,
    // These require feature level 5.
    ManageHosts >= 100,
    AdvanceHost >= 10,
    // This requires feature level 6.
    ReturnJob >= 30,
    // This requires feature level 7.
    OpenSessionWithDetails >= 10,
    // These require feature level 9.
    ReportEnteredJob >= 30,
    ReturnAfterExit >= 10,
    ClaimGrants >= 10,
    CheckWorker >= 10,
    RevokeAccount >= 10,
    RestoreObligations >= 10,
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
    // This requires feature level 4.
    Depart >= 50,
    // This requires feature level 6.
    ConfirmStopped >= 10,
    // This requires feature level 8.
    WithSource >= 100,
}

/// The kind under which individual renewals are counted, in addition to the commands that carry them.
pub(crate) const RENEWAL: &str = "Renewal";

/// Returns the kinds that a command counts as: its own, that of its operation, and those of any nested operations.
pub(crate) fn of(of: &Command) -> impl Iterator<Item = &'static str> {
    let order = if let Command::Operate { operation: order, .. } = of { Some(order) } else { None };
    let orders = std::iter::successors(order, |order| match order {
        Operation::OfLease { operation, .. } | Operation::WithSource { operation, .. } => Some(operation),
        _ => None,
    });
    [command(of)].into_iter().chain(orders.map(operation))
}

/// Returns every kind with its minimum count.
pub(crate) fn floors() -> impl Iterator<Item = (&'static str, u64)> {
    COMMANDS.iter().chain(OPERATIONS).copied().chain([(RENEWAL, 100)])
}
