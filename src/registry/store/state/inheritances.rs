//! Changes the inheritances and the workers' registration details, and keeps their indexes in sync.

use super::State;
use crate::command::WorkerDetails;
use crate::id::WorkerId;
use crate::model::inheritance::{Heir, Inheritance};

impl State {
    pub(crate) fn put_inheritance(&mut self, heir: Heir, inheritance: Inheritance) {
        self.take_inheritance(&heir);
        if !inheritance.is_empty() {
            self.index.inheritances.insert((inheritance.eviction_rank(), heir.clone()));
            self.inheritances.put(heir, inheritance);
        }
    }

    pub(crate) fn take_inheritance(&mut self, heir: &Heir) -> Option<Inheritance> {
        let inheritance = self.inheritances.remove(heir)?;
        self.index.inheritances.remove(&(inheritance.eviction_rank(), heir.clone()));
        Some(inheritance)
    }

    /// Applies `change` to an inheritance, if it exists.
    pub(crate) fn change_inheritance(&mut self, heir: Heir, change: impl FnOnce(&mut Inheritance)) {
        if let Some(mut inheritance) = self.take_inheritance(&heir) {
            change(&mut inheritance);
            self.put_inheritance(heir, inheritance);
        }
    }

    /// Stores the details that a worker's agent has reported. No other worker may have the same resource.
    pub(crate) fn set_worker_details(&mut self, id: &WorkerId, details: &WorkerDetails) {
        let fields = &self.workers.get(id).expect("only workers that exist are changed").extensions();
        if fields.resource == details.resource && fields.configured_pool == details.configured_pool {
            return;
        }

        let worker = self.workers.edit(id).expect("the worker was just found");
        self.index.remove_worker_details(worker);
        worker.edit_extensions(|fields| {
            fields.resource.clone_from(&details.resource);
            fields.configured_pool.clone_from(&details.configured_pool);
        });
        self.index.add_worker_details(worker);
    }
}
