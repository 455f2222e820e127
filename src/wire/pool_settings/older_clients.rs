//! Keeps an `UpdatePool` request from erasing settings that its client may not know.
//!
//! A request without a mask replaces all settings, but a client of an earlier release cannot send those that were added
//! later. Since 0.5.0, clients name their release. The requests of earlier ones have the same headers and fields, so
//! only their settings tell them apart: a client that uses a setting knows all settings up to that one's release. Any
//! newer ones keep their values. A mask can reset every setting.

use std::collections::BTreeSet;

use remuda_registry::failure_policy::BreakerRules;
use remuda_registry::pool::PoolSpec;

use crate::convert::Violations;
use crate::convert::failure_policy::failure_options_from_proto;
use crate::convert::pool::breaker_from_proto;
use crate::v1::root_settings::Network;
use crate::{release, v1};

/// Copies the settings that the client may not know from `stored` into `requested`. Returns a warning that lists them,
/// or `None` if nothing had to be kept.
///
/// `stored` has the pool's settings as its owner gave them, and `current` has the settings in effect.
pub(super) fn keep_unknown_settings(
    requested: &mut v1::PoolSpec,
    mask: &BTreeSet<String>,
    release: Option<&str>,
    stored: &v1::PoolSpec,
    current: &PoolSpec,
) -> Option<String> {
    let sent = requested.clone();
    let level = known_level(&sent, release);

    let replaces_hosts = mask.is_empty() || (mask.contains("hosts") && !mask.contains("hosts.keep_results"));
    if let Some(hosts) = requested.hosts.as_mut().filter(|_| level < 6 && replaces_hosts) {
        hosts.keep_results = stored.hosts.and_then(|stored| stored.keep_results);
    }
    if level < 8 {
        keep_level_8_settings(requested, mask, current);
    }
    if mask.is_empty() {
        keep_settings_above(level, requested, stored.clone(), current);
    }

    let kept = changed_settings(&sent, requested).join(", ");
    (!kept.is_empty()).then(|| {
        format!(
            "{kept}: kept although the request omits them, because its client may be too old to know them; to reset \
             them, use a current client or name them in the update mask"
        )
    })
}

/// Returns the highest feature level whose settings the client is sure to know.
fn known_level(sent: &v1::PoolSpec, release: Option<&str>) -> u32 {
    let release = release.and_then(release::parse).unwrap_or_default();

    if release >= (0, 6) || level_8_settings(sent) != [false; 2] {
        8
    } else if release >= (0, 4) || sent.hosts.is_some_and(|hosts| hosts.keep_results.is_some()) {
        6
    } else if release >= (0, 3) || sent.hosts.is_some() {
        5
    } else if release >= (0, 2) || uses_level_4_settings(sent) {
        4
    } else if uses_level_3_settings(sent) {
        3
    } else {
        2
    }
}

/// Returns whether `lease.unique_job_ids` and `cleaning.wait_for_processes` are set.
fn level_8_settings(spec: &v1::PoolSpec) -> [bool; 2] {
    let sets_wait = spec.cleaning.as_ref().is_some_and(|it| it.wait_for_processes.is_some());
    [spec.lease.is_some_and(|it| it.unique_job_ids), sets_wait]
}

/// Keeps each setting of feature level 8 if the request replaces the message that contains it, without naming it.
fn keep_level_8_settings(given: &mut v1::PoolSpec, mask: &BTreeSet<String>, current: &PoolSpec) {
    let is_erased = |parent, path| mask.is_empty() || (mask.contains(parent) && !mask.contains(path));

    if current.has_unique_job_ids() && is_erased("lease", "lease.unique_job_ids") {
        given.lease.get_or_insert_default().unique_job_ids = true;
    }
    let waits = current.wait_for_processes_setting();
    if waits.is_some() && is_erased("cleaning", "cleaning.wait_for_processes") {
        given.cleaning.get_or_insert_default().wait_for_processes = waits;
    }
}

fn keep_settings_above(level: u32, given: &mut v1::PoolSpec, stored: v1::PoolSpec, current: &PoolSpec) {
    if level < 5 {
        given.hosts = stored.hosts;
    }
    if level < 4 {
        keep_image_settings(&mut given.root, stored.root.as_ref());
        keep_failure_options(given, current);
    }
    if level < 3 {
        given.cache_bytes = stored.cache_bytes;
        given.root = stored.root;
        given.share_by = stored.share_by;
        given.make_way = stored.make_way;
        given.limits = stored.limits;
        if given.choice == i32::from(v1::Choice::Unspecified) && stored.choice == i32::from(v1::Choice::Warm) {
            given.choice = stored.choice;
        }
    }
}

fn changed_settings(sent: &v1::PoolSpec, kept: &v1::PoolSpec) -> Vec<&'static str> {
    let [sent_options, kept_options] = [sent, kept].map(failure_options_from_proto);
    let [sent_flags, kept_flags] = [sent, kept].map(level_8_settings);
    let settings = [
        ("lease.unique_job_ids", sent_flags[0] != kept_flags[0]),
        ("cleaning.wait_for_processes", sent_flags[1] != kept_flags[1]),
        ("choice", sent.choice != kept.choice),
        ("cache_bytes", sent.cache_bytes != kept.cache_bytes),
        (if sent.root.is_some() { "the image and network settings of root" } else { "root" }, sent.root != kept.root),
        ("share_by", sent.share_by != kept.share_by),
        ("make_way", sent.make_way != kept.make_way),
        ("limits", sent.limits != kept.limits),
        (if sent.hosts.is_some() { "hosts.keep_results" } else { "hosts" }, sent.hosts != kept.hosts),
        ("faults.advisory_declarations", sent_options.advisory_declarations != kept_options.advisory_declarations),
        ("breaker.suspend_probes", sent_options.never_suspend_probes != kept_options.never_suspend_probes),
    ];
    settings.into_iter().filter_map(|(name, is_changed)| is_changed.then_some(name)).collect()
}

/// Returns `true` if `spec` sets a field that was added with feature level 3 (release 382ab7a2), which shows that the
/// client knows those fields. New values of older enums do not count, because an old client can copy them from a
/// response.
fn uses_level_3_settings(spec: &v1::PoolSpec) -> bool {
    let is_shared = !spec.share_by.is_empty() || !spec.make_way.is_empty() || !spec.limits.is_empty();
    is_shared || spec.cache_bytes > 0 || spec.root.is_some()
}

/// Returns `true` if `spec` sets a field that was added with feature level 4 (release 0.2.0), which shows that the
/// client knows those fields.
fn uses_level_4_settings(spec: &v1::PoolSpec) -> bool {
    spec.root.as_ref().is_some_and(|root| !root.image.is_empty() || !root.allowed_images.is_empty())
        || spec.faults.as_ref().is_some_and(|faults| faults.advisory_declarations)
        || spec.breaker.is_some_and(|breaker| breaker.suspend_probes.is_some())
}

fn keep_image_settings(given: &mut Option<v1::RootSettings>, stored: Option<&v1::RootSettings>) {
    let Some(stored) = stored else { return };
    let Some(root) = given else {
        *given = Some(stored.clone()).filter(|stored| !stored.image.is_empty());
        return;
    };

    if root.from.is_empty() {
        root.image.clone_from(&stored.image);
    }
    if root.from.is_empty() && root.image.is_empty() {
        // The request removes the root.
        return;
    }
    root.allowed_images.clone_from(&stored.allowed_images);
    if root.network == i32::from(Network::Unspecified) && stored.network() == Network::None {
        root.set_network(Network::None);
    }
}

fn keep_failure_options(given: &mut v1::PoolSpec, current: &PoolSpec) {
    given.faults.get_or_insert_default().advisory_declarations = current.failure_options.advisory_declarations;

    // Tuning the breaker for the first time opts in to suspending probes, as it does with a mask.
    let requested = breaker_from_proto(&mut Violations::default(), given.breaker.unwrap_or_default());
    let opts_in = current.breaker == BreakerRules::default() && requested != current.breaker;
    let suspends = opts_in || !current.failure_options.never_suspend_probes;
    if suspends || given.breaker.is_some() {
        given.breaker.get_or_insert_default().suspend_probes = Some(suspends);
    }
}
