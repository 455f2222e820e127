//! A model of one worker's obligations, written from the manual. It shares no code with the registry.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Give(Order, Via),
    Resume(Via),
    Uncordon(Via),
    /// The job ends, possibly with a declaration.
    EndJob(Option<Reason>),
    /// The agent gives the worker up, as with `on_stop = "finish"`.
    StopAgent,
    StartAgent,
    DrainHost,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Order {
    Cordon,
    Drain,
    DrainThenMaintenance,
    Maintenance,
    Hold,
    Retire,
}

/// Who acts, and how they choose the worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Via {
    AnnByName,
    AnnByHost,
    BobByHost,
    BobByName,
    OldClient,
    /// A job, or the drain of a managed host.
    Cluster,
}

impl Via {
    pub(super) fn actor(self) -> &'static str {
        match self {
            Self::AnnByName | Self::AnnByHost => "ann",
            Self::BobByHost | Self::BobByName => "bob",
            Self::OldClient => "script",
            Self::Cluster => "cluster",
        }
    }

    pub(super) fn is_by_host(self) -> bool {
        matches!(self, Self::AnnByHost | Self::BobByHost)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reason {
    Cordon,
    Drain,
    Maintenance,
    Hold,
    Retirement,
    Broken,
    DoNotReuse,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    Busy,
    Available,
    Ready,
    Maintenance,
    /// Retired until the agent returns.
    Away,
    Retired,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Observation {
    pub(super) place: Place,
    pub(super) has_lease_deadline: bool,
    pub(super) is_host_deleted: bool,
}

/// The reason why an uncordon also ends Maintenance, or why a drain has no deadline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Circumstance {
    UnfinishedDrain,
    /// A later drain has taken the place of this one's deadline.
    Corrected,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Entry(Reason, Via, Option<Circumstance>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Host {
    Ordinary,
    Managed,
    Draining,
}

#[derive(Debug, Clone)]
pub(super) struct Model {
    entries: Vec<Entry>,
    place: Place,
    host: Host,
    is_agent_stopping: bool,
    /// Whether the last job's files must still be on the worker.
    pub(super) must_keep_files: bool,
    /// Whether the job has been dealt with and an order has been in force since, so that nothing may clean the worker.
    pub(super) belongs_to_operator: bool,
}

impl Model {
    pub(super) fn new(is_managed: bool) -> Self {
        let host = if is_managed { Host::Managed } else { Host::Ordinary };
        Self {
            entries: Vec::new(),
            place: Place::Busy,
            host,
            is_agent_stopping: false,
            must_keep_files: false,
            belongs_to_operator: false,
        }
    }

    pub(super) fn observe(&self) -> Observation {
        Observation {
            place: self.place,
            has_lease_deadline: self.place == Place::Busy
                && self.entries.iter().any(|it| (it.0, it.2) == (Reason::Drain, None)),
            is_host_deleted: self.host == Host::Draining && self.is_gone() && !self.holds_host(),
        }
    }

    pub(super) fn is_host_draining(&self) -> bool {
        self.host == Host::Draining
    }

    pub(super) fn reasons(&self) -> Vec<(Reason, Via)> {
        self.entries.iter().map(|Entry(reason, via, _)| (*reason, *via)).collect()
    }

    pub(super) fn apply(&mut self, action: Action) {
        match action {
            Action::Give(Order::Retire, via) if !self.is_gone() || self.holds_host() => {
                self.add(Entry(Reason::Retirement, via, None));
            }
            Action::Give(order, via) if order != Order::Retire && self.place != Place::Retired => self.give(order, via),
            Action::Resume(via) => self.resume(via),
            Action::Uncordon(via) => {
                self.undo(via, |Entry(reason, _, why)| {
                    matches!(reason, Reason::Cordon | Reason::Drain) || why.is_some()
                });
            }
            Action::EndJob(declared) if self.place == Place::Busy => {
                self.entries.extend(declared.map(|reason| Entry(reason, Via::Cluster, None)));
                self.must_keep_files = true;
                self.place = Place::Ready;
            }
            Action::StopAgent if !self.is_gone() => self.is_agent_stopping = true,
            Action::StartAgent => {
                self.is_agent_stopping = false;
                if self.place == Place::Away && self.host != Host::Draining {
                    self.place = Place::Ready;
                }
            }
            Action::DrainHost if self.host == Host::Managed => {
                self.host = Host::Draining;
                if self.holds_host() && !self.wants_maintenance() {
                    self.add(Entry(Reason::Retirement, Via::Cluster, None));
                }
            }
            _ => {}
        }
        self.settle();

        let is_kept = [Reason::Cordon, Reason::Drain, Reason::Maintenance, Reason::Hold].iter().any(|it| self.has(*it));
        self.belongs_to_operator = is_kept && self.place != Place::Busy;
    }

    fn give(&mut self, order: Order, via: Via) {
        match order {
            Order::Cordon => self.add(Entry(Reason::Cordon, via, None)),
            Order::Maintenance => self.add(Entry(Reason::Maintenance, via, None)),
            Order::Hold => self.add(Entry(Reason::Hold, via, None)),
            _ => {
                let is_corrected = |by| by == via;
                self.entries.retain(|it| !(is_corrected(it.1) && it.2 == Some(Circumstance::UnfinishedDrain)));
                self.entries.retain(|it| (it.0, it.1) != (Reason::Drain, via));
                for entry in self.entries.iter_mut().filter(|it| it.0 == Reason::Drain && is_corrected(it.1)) {
                    entry.2 = Some(Circumstance::Corrected);
                }
                self.add(Entry(Reason::Drain, via, None));
            }
        }
        if order == Order::DrainThenMaintenance {
            self.add(Entry(Reason::Maintenance, via, Some(Circumstance::UnfinishedDrain)));
        }
    }

    fn resume(&mut self, via: Via) {
        let place = self.place;
        self.undo(via, |Entry(reason, ..)| match reason {
            Reason::Cordon | Reason::Drain => false,
            Reason::Maintenance | Reason::Hold => true,
            Reason::Retirement => place != Place::Retired,
            Reason::Broken | Reason::DoNotReuse => place == Place::Maintenance,
        });
    }

    /// Removes the entries that `ends` selects, if they are the actor's own. Those of jobs and of the cluster end only
    /// if the worker is named.
    fn undo(&mut self, via: Via, ends: impl Fn(Entry) -> bool) {
        let may_end = |by: Via| if by == Via::Cluster { !via.is_by_host() } else { by.actor() == via.actor() };
        self.entries.retain(|entry| !(may_end(entry.1) && ends(*entry)));
    }

    /// Moves a worker without a job to the place that its entries demand.
    fn settle(&mut self) {
        let is_due_to_retire = |model: &Self| model.has(Reason::Retirement) && !model.wants_maintenance();
        if self.host == Host::Draining && !self.is_gone() && !self.holds_host() && !is_due_to_retire(self) {
            self.add(Entry(Reason::Retirement, Via::Cluster, None));
        }
        let has_order = [Reason::Cordon, Reason::Drain, Reason::Maintenance].iter().any(|it| self.has(*it));
        self.must_keep_files &=
            self.has(Reason::Broken) || self.has(Reason::Hold) || (self.belongs_to_operator && has_order);
        if self.place == Place::Busy || self.is_gone() {
            return;
        }

        let is_kept = !self.is_agent_stopping && (self.wants_maintenance() || self.has(Reason::Broken));
        self.place = if is_due_to_retire(self) || (self.has(Reason::DoNotReuse) && !is_kept) {
            Place::Retired
        } else if self.is_agent_stopping {
            Place::Away
        } else if is_kept {
            Place::Maintenance
        } else if self.entries.is_empty() {
            Place::Available
        } else {
            Place::Ready
        };

        if self.place == Place::Maintenance {
            for entry in &mut self.entries {
                entry.2.take_if(|why| *why == Circumstance::UnfinishedDrain);
            }
        }
    }

    fn add(&mut self, entry: Entry) {
        self.entries.retain(|earlier| *earlier != entry);
        self.entries.push(entry);
    }

    fn has(&self, reason: Reason) -> bool {
        self.entries.iter().any(|entry| entry.0 == reason)
    }

    /// Returns `true` if one of these reasons was given after the last order to retire.
    fn has_since_retirement(&self, reasons: &[Reason]) -> bool {
        self.entries.iter().rev().take_while(|it| it.0 != Reason::Retirement).any(|entry| reasons.contains(&entry.0))
    }

    fn wants_maintenance(&self) -> bool {
        self.has_since_retirement(&[Reason::Maintenance, Reason::Hold])
    }

    fn holds_host(&self) -> bool {
        self.host != Host::Ordinary
            && (self.wants_maintenance() || self.has_since_retirement(&[Reason::Cordon, Reason::Drain]))
    }

    fn is_gone(&self) -> bool {
        matches!(self.place, Place::Away | Place::Retired)
    }
}
