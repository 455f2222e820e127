//! A model of a cloud and its provider, which also records what the controllers ask of it.

use std::collections::{BTreeMap, BTreeSet};

use remuda_harness::rng::Rng;
use remuda_hosts::{Listing, Machine, Status};
use remuda_registry::Token;

use crate::results::JobResult;
use crate::scenario::{Damage, Fault, Scenario};

/// A machine that exists.
pub(crate) struct Instance {
    /// The time at which the agent starts, unless it has.
    pub(crate) boots_at: Option<u64>,
    pub(crate) damage: Option<Damage>,
    pub(crate) results: BTreeMap<Token, JobResult>,
}

impl Instance {
    pub(crate) fn is_responsive(&self) -> bool {
        matches!(self.damage, None | Some(Damage::DiskFull | Damage::Departed))
    }
}

#[derive(Default)]
pub(crate) struct Cloud {
    pub(crate) machines: BTreeMap<String, Instance>,
    /// The names of the failed creations whose resources have not been deleted.
    pub(crate) leftovers: BTreeSet<String>,
    /// The names for which a creation was requested in this step.
    pub(crate) requested: Vec<String>,
    /// The machines that were deleted in this step.
    pub(crate) deleted: Vec<(String, Instance)>,
}

impl Cloud {
    /// Begins a step, and inflicts the damage that is due.
    pub(crate) fn advance(&mut self, scenario: &Scenario, now: u64, rng: &mut Rng) {
        self.requested.clear();
        self.deleted.clear();

        for (fault, period) in &scenario.faults {
            if let Fault::Damage(damage, share) = *fault
                && (now..now + scenario.step).contains(&period.start)
            {
                let hit = self.machines.values_mut().filter(|machine| machine.is_responsive() && rng.chance(share));
                hit.for_each(|machine| machine.damage = Some(damage));
                self.machines.retain(|_, machine| machine.damage != Some(Damage::Reclaimed));
            }
        }
    }

    pub(crate) fn create(&mut self, scenario: &Scenario, now: u64, name: &str) -> Result<(), String> {
        let mut machine = Instance { boots_at: Some(now + scenario.boot_time), damage: None, results: BTreeMap::new() };
        for fault in scenario.faults_at(now) {
            match fault {
                Fault::Quota(quota) if self.machines.len() >= quota => {
                    self.leftovers.insert(name.to_owned());
                    return Err("quota exceeded".to_owned());
                }
                Fault::ImageDoesNotBoot => machine.damage = Some(Damage::Hung),
                Fault::ImageIsUnhealthy => machine.damage = Some(Damage::DiskFull),
                Fault::MachinesFail => machine.damage = Some(Damage::Failed),
                _ => {}
            }
        }

        self.machines.insert(name.to_owned(), machine);
        if scenario.has(Fault::LostResponses, now) { Err("timed out".to_owned()) } else { Ok(()) }
    }

    pub(crate) fn list(&self, scenario: &Scenario, now: u64, rng: &mut Rng) -> Listing {
        if scenario.has(Fault::FailingListings, now) {
            return Err("cannot list".to_owned());
        }

        let mut is_omitted = || {
            scenario.has(Fault::EmptyListings, now) || (scenario.has(Fault::PartialListings, now) && rng.chance(500))
        };
        let listed = self.machines.iter().filter(|_| !is_omitted()).map(|(name, machine)| {
            let status = match machine.damage {
                Some(Damage::Stopped) => Status::Stopped,
                Some(Damage::Failed) => Status::Error,
                _ => Status::Alive,
            };
            Machine { provider_id: format!("id-{name}"), name: name.clone(), status, provider_fault: None }
        });
        Ok(listed.collect())
    }

    pub(crate) fn delete(&mut self, scenario: &Scenario, now: u64, name: &str) -> Result<(), String> {
        if scenario.has(Fault::FailingDeletions, now) {
            return Err("cannot delete".to_owned());
        }
        self.leftovers.remove(name);
        self.deleted.extend(self.machines.remove_entry(name));
        Ok(())
    }
}
