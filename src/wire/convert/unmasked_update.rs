//! Keeps an `UpdatePool` request without a mask from erasing settings that its client may not know.
//!
//! Such a request replaces all settings, but a client of an earlier release cannot send those that were added later.
//! Requests do not name their client's release. A request that uses a setting shows that the client knows all settings
//! up to that one's release, and any newer ones keep their values. A mask can reset every setting.

use remuda_registry::failure_policy::BreakerRules;
use remuda_registry::pool::PoolSpec;

use super::Violations;
use super::pool::{breaker_from_proto, pool_spec_to_proto};
use crate::v1;
use crate::v1::root_settings::Network;

/// Keeps an older client from erasing newer pool settings when it replaces all settings with `given`. The client's
/// release is inferred from the fields that it has set, and settings from later releases are copied into `given` from
/// `current`.
pub(super) fn keep_unknown_settings(given: &mut v1::PoolSpec, current: &PoolSpec) {
    let stored = pool_spec_to_proto(current);
    let knows_level_5 = given.hosts.is_some();
    let knows_level_4 = knows_level_5 || uses_level_4_settings(given);
    let knows_level_3 = knows_level_4 || uses_level_3_settings(given);

    if let Some(hosts) = &mut given.hosts {
        hosts.keep_results = hosts.keep_results.or(stored.hosts.and_then(|stored| stored.keep_results));
    }
    if !knows_level_5 {
        given.hosts = stored.hosts;
    }
    if !knows_level_4 {
        keep_image_settings(&mut given.root, stored.root.as_ref());
        keep_failure_options(given, current);
    }
    if !knows_level_3 {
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
    given.breaker.get_or_insert_default().suspend_probes =
        Some(opts_in || !current.failure_options.never_suspend_probes);
}
