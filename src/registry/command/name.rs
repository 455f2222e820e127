//! Commands by name, for logs and metrics.

use super::Command;

impl Command {
    /// The command's name, for logs and metrics.
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Bootstrap(..) => "Bootstrap",
            Self::CreatePool { .. } => "CreatePool",
            Self::UpdatePool { .. } => "UpdatePool",
            Self::DeletePool { .. } => "DeletePool",
            Self::OpenSession(..) => "OpenSession",
            Self::EndSession { .. } => "EndSession",
            Self::AcquireWorker(..) => "AcquireWorker",
            Self::CancelAcquire { .. } => "CancelAcquire",
            Self::RenewLeases { .. } => "RenewLeases",
            Self::BeginReturn { .. } => "BeginReturn",
            Self::EndLease { .. } => "EndLease",
            Self::ReportProgress { .. } => "ReportProgress",
            Self::CompleteCleaning { .. } => "CompleteCleaning",
            Self::EndRun { .. } => "EndRun",
            Self::Admit { .. } => "Admit",
            Self::BeginIdleCheck { .. } => "BeginIdleCheck",
            Self::RetryWorker { .. } => "RetryWorker",
            Self::GiveUpWorker { .. } => "GiveUpWorker",
            Self::RemoveWorker { .. } => "RemoveWorker",
            Self::AcknowledgeRetired { .. } => "AcknowledgeRetired",
            Self::Operate { .. } => "Operate",
            Self::UnfenceJobKey { .. } => "UnfenceJobKey",
            Self::ResumeProbe { .. } => "ResumeProbe",
            Self::DropWaiter { .. } => "DropWaiter",
            Self::ExpireWaiter { .. } => "ExpireWaiter",
            Self::GrantOwed { .. } => "GrantOwed",
            Self::EmptyPool { .. } => "EmptyPool",
            Self::Trim { .. } => "Trim",
            Self::ReportDigest { .. } => "ReportDigest",
            Self::Tick => "Tick",
            Self::RaiseFeatureLevel { .. } => "RaiseFeatureLevel",
            Self::AcquireWorkers { .. } => "AcquireWorkers",
            Self::CreateAccount(..) => "CreateAccount",
            Self::RecheckWorker { .. } => "RecheckWorker",
            Self::CreateTeamAccount { .. } => "CreateTeamAccount",
            Self::RemoveAccount { .. } => "RemoveAccount",
            Self::StopJob { .. } => "StopJob",
            Self::VisitJob { .. } => "VisitJob",
            Self::DescribeJob { .. } => "DescribeJob",
            Self::AskToMakeWay { .. } => "AskToMakeWay",
        }
    }
}
