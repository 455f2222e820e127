//! The stored form of one reason why a worker is out of service.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::id::JobId;
use crate::limits;
use crate::model::account::Scope;
use crate::model::lease::Declaration;
use crate::model::worker::{AuditInfo, MaintenanceReason, ReasonClass, TargetState, Worker, WorkerState};
use crate::scheduling::selector::Selector;
use crate::time::LogTime;

/// One reason why a worker must not be offered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Obligation {
    /// The kind of obligation.
    pub kind: ObligationKind,
    /// How the obligation was given.
    pub source: Source,
    /// The operator, job or agent that gave it, with the reason.
    pub audit: AuditInfo,
    /// The time at which a drain or preemption ends the lease, or at which the obligation ends by itself.
    pub deadline: Option<LogTime>,
    pub(crate) uncordon_ends: UncordonEnds,
}

/// The kind of an [`Obligation`], which determines its effect on the worker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ObligationKind {
    /// The worker gets no new lease.
    Cordon,
    /// The worker gets no new lease, and its current one ends at the deadline.
    Drain,
    /// The worker stays in Maintenance.
    Maintenance,
    /// The worker stays in Maintenance without being cleaned, for at most `retention.hold_max_age`.
    Hold,
    /// The worker is retired permanently.
    Retirement,
    /// A job declared the worker broken.
    Broken,
    /// A job declared that the worker must not be reused.
    DoNotReuse,
    /// The worker's agent is giving it up.
    Departure,
    /// The current lease ends at the deadline, because another job needs the worker.
    Preemption,
    /// The worker failed its last cleaning or health check, for this reason.
    FailedCheck(MaintenanceReason),
    /// Too many jobs in a row have failed on the worker.
    Quarantine,
    /// The worker has not passed a full cleaning since its last job.
    UncleanedJob,
}

/// The way in which an [`Obligation`] was given.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Source {
    /// An operator gave it through a client that sends no source, or before feature level 8.
    Unknown,
    /// An operator named the worker.
    Worker,
    /// An operator selected the worker by host or labels. The text identifies the selection.
    Selection(Arc<str>),
    /// A job or its holder caused it.
    Job,
    /// The registry, an agent or a host controller caused it.
    System,
    /// An operator selected the worker by its host, so the host's later workers inherit the order. Requires
    /// [`OWN_ORDERS_LEVEL`](limits::OWN_ORDERS_LEVEL).
    Host(Arc<HostSelection>),
}

/// A selection that names hosts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostSelection {
    /// The text that identifies the selection.
    pub text: Arc<str>,
    /// The labels that a later worker must have.
    pub selector: Selector,
    /// The pools that the operator has selected, and was allowed to manage.
    pub pools: Scope,
}

impl Source {
    /// Returns the text that identifies the selection, or `None` if this source is no selection.
    pub fn selection(&self) -> Option<&Arc<str>> {
        match self {
            Self::Selection(text) => Some(text),
            Self::Host(host) => Some(&host.text),
            Self::Unknown | Self::Worker | Self::Job | Self::System => None,
        }
    }
}

/// Whether an uncordon ends an order, which otherwise only a resume does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum UncordonEnds {
    Never,
    /// The order belongs to a drain, and is cancelled with it until the worker has reached the ordered state.
    UntilCarriedOut,
    /// The worker's agent was away during the order, below feature level 9. Release 0.5.0 stored a cordon in that case,
    /// so its scripts end such an order with an uncordon.
    Always,
}

impl ObligationKind {
    /// Returns the kind of order that sends a worker to `target`, or `None` if the worker only stays Ready.
    pub(crate) fn order_for(target: TargetState) -> Option<Self> {
        match target {
            TargetState::Ready => None,
            TargetState::Maintenance => Some(Self::Maintenance),
            TargetState::Held => Some(Self::Hold),
            TargetState::Retired => Some(Self::Retirement),
        }
    }

    /// Returns `true` for the kinds with which an operator sends a worker to Maintenance.
    pub(crate) fn is_maintenance_order(&self) -> bool {
        matches!(self, Self::Maintenance | Self::Hold)
    }

    pub(crate) fn is_declaration(&self) -> bool {
        matches!(self, Self::Broken | Self::DoNotReuse)
    }

    /// Returns `true` for the kinds that an operator orders.
    pub(crate) fn is_order(&self) -> bool {
        matches!(self, Self::Cordon | Self::Drain | Self::Maintenance | Self::Hold | Self::Retirement)
    }
}

impl Obligation {
    pub(crate) fn new(kind: ObligationKind, source: Source, audit: AuditInfo) -> Self {
        Self { kind, source, audit, deadline: None, uncordon_ends: UncordonEnds::Never }
    }

    /// Builds a record from the description that its worker's agent has stored.
    pub fn reported(kind: ObligationKind, source: Source, audit: AuditInfo, ends_with_uncordon: bool) -> Self {
        let mut record = Self::new(kind, source, audit);
        if ends_with_uncordon && record.kind.is_order() && !record.ends_with_uncordon() {
            record.uncordon_ends = UncordonEnds::UntilCarriedOut;
        }
        record
    }

    /// Returns `true` if a restore could lose this record, and no new cleaning or check would find its cause again.
    pub fn must_outlive_restore(&self) -> bool {
        self.is_operators_order() || self.kind.is_declaration() || self.kind == ObligationKind::Quarantine
    }

    /// Builds the record of a job's declaration. `job` is `None` if the job is not known.
    pub(crate) fn declaration(declared: Declaration, job: Option<&JobId>, at: LogTime) -> Self {
        let kind = match declared {
            Declaration::Broken => ObligationKind::Broken,
            Declaration::DoNotReuse => ObligationKind::DoNotReuse,
        };
        let actor = job.map(|job| job.0.clone()).unwrap_or_default();
        Self::new(kind, Source::Job, AuditInfo { actor, ..AuditInfo::blank(at) })
    }

    /// Builds the record of the failed cleaning or check that alone keeps the worker in Maintenance, if one does.
    pub(super) fn failed_check(worker: &Worker) -> Option<Self> {
        let WorkerState::Maintenance(maintenance) = &worker.state else { return None };
        let is_check =
            matches!(maintenance.reason.class(), ReasonClass::Host | ReasonClass::Probe | ReasonClass::Cleaning);
        if !is_check || maintenance.audit.is_some() {
            return None;
        }

        let kind = ObligationKind::FailedCheck(maintenance.reason.clone());
        Some(Self::new(kind, Source::System, AuditInfo::blank(worker.entered.at)))
    }

    /// Returns `true` for an order that an operator has given, as opposed to one of the cluster.
    pub(crate) fn is_operators_order(&self) -> bool {
        self.kind.is_order() && self.source != Source::System
    }

    /// Returns `true` if an uncordon by its actor removes this record.
    pub fn ends_with_uncordon(&self) -> bool {
        matches!(self.kind, ObligationKind::Cordon | ObligationKind::Drain) || self.uncordon_ends != UncordonEnds::Never
    }

    /// Returns `true` if the two records have the same kind, and the same commands remove them.
    pub(super) fn is_like(&self, other: &Self) -> bool {
        self.kind == other.kind && self.source == other.source && self.uncordon_ends == other.uncordon_ends
    }

    /// Returns `true` if a new `drain` is meant to correct the earlier drain to which this record belongs.
    ///
    /// | The two drains | Corrected |
    /// |---|---|
    /// | Neither has a source, below feature level 9 | Yes |
    /// | Different actors | No |
    /// | The same actor, and the new one is for a selection | If the earlier one has that source or none |
    /// | The same actor, otherwise | Yes |
    pub(super) fn is_corrected_by(&self, drain: &Self, feature_level: u32) -> bool {
        let is_same_actor = self.audit.actor == drain.audit.actor;
        match (&self.source, drain.source.selection()) {
            (Source::Unknown, _) if drain.source == Source::Unknown => {
                is_same_actor || feature_level < limits::OWN_ORDERS_LEVEL
            }
            (Source::Unknown, _) | (_, None) => is_same_actor,
            (earlier, selection) => is_same_actor && earlier.selection() == selection,
        }
    }

    /// Returns `true` if `other` repeats this record, possibly with another reason or deadline.
    pub(super) fn is_repeated_by(&self, other: &Self) -> bool {
        self.is_like(other) && self.audit.actor == other.audit.actor
    }
}
