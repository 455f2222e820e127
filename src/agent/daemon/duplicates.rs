//! Detects workers that seem to stand for the same external resource, such as a database. Two clients could lease such
//! workers and then use that resource at the same time.

use std::collections::BTreeMap;

use crate::config::WorkerConfig;

/// Logs a warning for each group of workers that name no resource, and whose annotations are identical and not empty.
pub(super) fn warn_about_identical_annotations(workers: &[WorkerConfig]) {
    let mut groups = BTreeMap::<_, Vec<String>>::new();
    for worker in workers.iter().filter(|worker| worker.resource.is_empty() && !worker.annotations.is_empty()) {
        // A worker's devices become an annotation too.
        let resource = (&worker.annotations, &worker.devices);
        groups.entry(resource).or_default().push(format!("{}/{}", worker.pool, worker.name));
    }

    for names in groups.values().filter(|names| names.len() > 1) {
        tracing::warn!(
            workers = names.join(", "),
            "these lease-only workers have identical annotations, so their holders may use one resource at the same \
             time: give each resource one `[[workers]]` table, without `count`"
        );
    }
}
