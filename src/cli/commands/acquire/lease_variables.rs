//! Sets the environment variables that tell the command of `remuda acquire -- CMD` what it has leased.
//!
//! Every lease is described by variables that carry its number, such as `REMUDA_2_WORKER`. The number comes first so
//! that it cannot be confused with the end of a label's key. The first lease also has the unnumbered variables that
//! jobs get.
//!
//! # Invariants
//!
//! * The variables describe only this command's leases. Those of an enclosing job or `remuda acquire` are removed, so
//!   that a worker without some annotation never appears to have that of another worker.

use std::collections::{BTreeMap, HashMap};
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;

use remuda_client::LeaseKey;
use remuda_wire::v1;
use remuda_wire::variables::{PREFIX, annotation_variable, label_variable};

use crate::output::streams::print_note;

/// The variable that names a lease's file.
const LEASE_FILE_VARIABLE: &str = "REMUDA_LEASE";

/// Describes the leases, each given with its file, in the environment of `command`.
pub(super) fn set_lease_variables(command: &mut Command, leases: &[(&v1::Lease, &Path)]) {
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_str().is_some_and(describes_a_lease)) {
        command.env_remove(name);
    }
    command.env("REMUDA_WORKER_COUNT", leases.len().to_string());
    for (index, (lease, file)) in leases.iter().enumerate() {
        for (name, value) in describe_lease(lease, file) {
            if value.as_encoded_bytes().contains(&0) {
                print_note(format_args!("remuda: {name} is not set for {}: it contains a NUL character", lease.worker));
                continue;
            }
            command.env(name.replacen(PREFIX, &format!("{PREFIX}{}_", index + 1), 1), &value);
            // With REMUDA_LEASE set, `remuda exec WORKER` would refuse every worker but the first.
            if index == 0 && (name != LEASE_FILE_VARIABLE || leases.len() == 1) {
                command.env(name, value);
            }
        }
    }
}

/// Returns the file in which an enclosing `remuda acquire -- CMD` has passed this lease to CMD, or `None` if this
/// process is not part of such a command. CMD may have moved or deleted the file.
pub(crate) fn inherited_lease_file(key: &LeaseKey) -> Option<PathBuf> {
    let is_this_lease = |number: u32| {
        numbered_variable(number, "WORKER").is_some_and(|worker| worker == key.worker.to_string().as_str())
            && numbered_variable(number, "EPOCH").is_some_and(|epoch| epoch == key.epoch.to_string().as_str())
    };
    inherited_files().find_map(|(number, file)| is_this_lease(number).then_some(file))
}

/// Returns the lease files that an enclosing `remuda acquire -- CMD` has passed to CMD, each with its lease's number.
fn inherited_files() -> impl Iterator<Item = (u32, PathBuf)> {
    (1..u32::MAX).map_while(|number| Some((number, numbered_variable(number, "LEASE")?.into())))
}

fn numbered_variable(number: u32, name: &str) -> Option<OsString> {
    std::env::var_os(format!("{PREFIX}{number}_{name}"))
}

/// Returns the environment variables that describe one lease, named without a lease number: `REMUDA_WORKER` and not
/// `REMUDA_1_WORKER`.
fn describe_lease(lease: &v1::Lease, file: &Path) -> BTreeMap<String, OsString> {
    let mut variables = BTreeMap::from([
        (LEASE_FILE_VARIABLE.to_owned(), file.into()),
        ("REMUDA_WORKER".to_owned(), lease.worker.clone().into()),
        ("REMUDA_EPOCH".to_owned(), lease.epoch.to_string().into()),
        ("REMUDA_JOB".to_owned(), lease.job_id.clone().into()),
    ]);
    let mut add = |metadata: &HashMap<String, String>, variable: fn(&str) -> String| {
        // If two keys map to one variable, the later key wins, as it does for jobs.
        let sorted: BTreeMap<_, _> = metadata.iter().collect();
        variables.extend(sorted.into_iter().map(|(key, value)| (variable(key), value.into())));
    };
    add(&lease.worker_labels, label_variable);
    add(&lease.worker_annotations, annotation_variable);
    variables
}

/// Returns `true` if this module may set the variable `name` for some lease.
fn describes_a_lease(name: &str) -> bool {
    let Some(rest) = name.strip_prefix(PREFIX) else { return false };
    let is_number = |text: &str| text.parse::<u32>().is_ok();
    let rest = rest.split_once('_').filter(|(first, _)| is_number(first)).map_or(rest, |(_, rest)| rest);
    ["LEASE", "WORKER", "EPOCH", "JOB"].contains(&rest) || rest.starts_with("LABEL_") || rest.starts_with("ANNOTATION_")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lease_variables_are_removed() {
        for name in ["REMUDA_LEASE", "REMUDA_12_WORKER", "REMUDA_LABEL_OS", "REMUDA_2_ANNOTATION_DB"] {
            assert!(describes_a_lease(name), "{name}");
        }
        for name in ["REMUDA_LEASE_MARK", "REMUDA_ENDPOINTS", "REMUDA_2_OTHER", "REMUDA_POOL", "LABEL_OS"] {
            assert!(!describes_a_lease(name), "{name}");
        }
    }

    #[test]
    fn a_value_with_a_nul_character_does_not_prevent_the_command() {
        let annotations = [("bad", "a\0b"), ("a-b", "first"), ("a.b", "$(second)\n")];
        let worker_annotations = annotations.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
        let lease = v1::Lease { worker_annotations, ..Default::default() };
        let mut command = Command::new("sh");
        command.args(["-c", r#"printf %s "${REMUDA_ANNOTATION_BAD-unset} $REMUDA_1_ANNOTATION_A_B""#]);
        set_lease_variables(&mut command, &[(&lease, Path::new("lease.json"))]);
        assert_eq!(command.output().unwrap().stdout, b"unset $(second)\n");
    }
}
