//! Decides which files `remuda join` writes and which steps it takes to make this machine a replica, given a bundle
//! from `remuda cluster init`.
//!
//! | Bundle | Data on this machine | Result |
//! |---|---|---|
//! | For a cluster that has not run | Any | The replica creates the cluster together with the others. |
//! | For an existing cluster | None | The replica joins the running cluster, or restores a backup. |
//! | | A replica's | The certificate and the list of replicas are updated, even while the cluster is down. |
//! | Older than the installed one | None | The replica takes the place of the member at its address. |
//! | | A replica's | Nothing changes. |
//!
//! The cluster exists if the bundle says so or has expired, or if one of the replicas in it reports members.

use std::fs;
use std::path::Path;

use remuda_server::config::ServerConfig;
use remuda_server::history;

use super::Plan;
use super::certificate::{
    cert_path, check_certificate, is_installed_certificate_sufficient, key_path, plan_certificate,
};
use super::files::{Layout, NewFile, User};
use super::membership::{Findings, Membership};
use super::replica_settings::{self, ClusterSettings, choose_admin_address, choose_listen_address, listed_replicas};
use super::restore::Restore;
use super::settings::SettingsFile;
use super::startup::StartupCheck;
use crate::args::JoinArgs;
use crate::error::Failure;
use crate::invite::Bundle;

/// The commented settings file that the package installs.
const SETTINGS_TEMPLATE: &str = include_str!("../../../../packaging/etc/server.toml");
/// The user as which the packaged service runs the replica.
const SERVICE_USER: &str = "remuda";

pub(super) async fn plan(layout: &Layout, bundle: &Bundle, args: &JoinArgs) -> Result<Plan, Failure> {
    if args.workers.is_some() || args.pool.is_some() || args.advertise.is_some() || !args.label.is_empty() {
        return Err(Failure::usage(
            "--workers, --pool, --label and --advertise need a host invite, but this is a replica's bundle. To run \
             jobs here too, join a second time with an invite and --share-machine",
        ));
    }
    if args.listen.is_some_and(|listen| listen.0.is_none()) {
        return Err(Failure::usage("--listen none needs a host invite, because a replica must accept connections"));
    }

    check_certificate(bundle)?;
    let mut files = Vec::from_iter(layout.plan_ca(&bundle.ca, "bundle")?);
    let settings_path = layout.settings_dir.join("server.toml");
    let settings = SettingsFile::read(settings_path.clone(), SETTINGS_TEMPLATE, ServerConfig::load, |config| {
        config.tls.cert == Some(cert_path(layout)) && config.tls.key == Some(key_path(layout))
    })?;
    let current = settings.current();
    check_is_for_this_machine(bundle, current, args)?;
    let user = if layout.is_system { User::find(SERVICE_USER) } else { None };
    let mut certificate = plan_certificate(layout, bundle, user)?;
    // A change of replicas always installs the certificate, whose date marks the earlier bundles as outdated.
    if bundle.keeps_certificate
        && lists_same_replicas(bundle, current)
        && is_installed_certificate_sufficient(layout, bundle)?
    {
        certificate = certificate.map(|_| Vec::new());
    }
    let mut notes = Vec::new();
    if certificate.is_none() {
        check_outdated_bundle_changes_nothing(bundle, current, args)?;
        notes.push(format!("kept {}, because it is newer than the bundle's certificate", cert_path(layout).display()));
    }

    let data_dir = current.map_or_else(|| layout.data_root.join("replica"), |current| current.data_dir.clone());
    let restore = Restore::plan(args, &data_dir).await?;
    let mut findings = Findings { has_data: data_dir.join("replica").exists(), ..Findings::default() };
    let mut replicas = Membership::new(layout, bundle, current.map(|current| current.listen.peer))?;
    let is_for_existing_cluster = bundle.cluster_exists || bundle.is_expired() || restore.is_some();
    let changes_members = (is_for_existing_cluster && certificate.is_some())
        || replicas.has_cluster_without_this_replica(findings.has_data).await;
    if restore.is_some() {
        replicas.check_no_replica_runs().await?;
    } else if changes_members {
        findings = replicas.check_can_join(bundle, findings.has_data).await?;
    }
    let membership = changes_members.then_some(replicas);

    // An empty replica can only find the cluster through its settings. They list the former replicas only if it has no
    // other way, because those machines may later serve another cluster. Settings that already list them are left
    // alone, because a change would need a restart.
    let lists_others = current.is_some() && !lists_same_replicas(bundle, current);
    let needs_former = !findings.has_data && (lists_others || !findings.has_other_wanted_member);
    let former_members = if needs_former { &findings.former_members[..] } else { &[] };
    let listed = listed_replicas(bundle, current, &data_dir);
    let mut cluster =
        ClusterSettings::new(bundle, listed, former_members, current.is_none_or(|current| current.bootstrap));
    // Leave the settings of a running replica alone if only its certificate is renewed.
    let is_renewal = findings.has_data && current.is_some_and(|current| current.cluster == cluster.members);
    cluster.bootstrap &= membership.is_none() || is_renewal;
    if membership.is_none() && !findings.has_data {
        check_has_not_run_a_cluster(&data_dir)?;
    }
    let (config, settings_file) = plan_settings(layout, bundle, args, &settings, &cluster, &mut notes)?;
    // A running member learns about the others from the cluster, and restarting it could cost the quorum. But one that
    // listed only itself keeps the cluster from growing until it has read the new list.
    let knows_the_others =
        |current: &ServerConfig| current.cluster.len() > 1 && (findings.has_data || current.cluster == cluster.members);
    let can_keep_running = findings.is_running
        && current.is_some_and(|current| knows_the_others(current) && current.listen == config.listen);
    let needs_restart = settings_file.is_some() && !can_keep_running;
    files.extend(certificate.into_iter().flatten().chain(settings_file));
    if current.is_none() && restore.is_none() && fs::read_dir(&data_dir).is_ok_and(|mut data| data.next().is_some()) {
        notes.push(format!("warning: the replica will use the data that is already in {}", data_dir.display()));
    }
    if current.is_none() && membership.is_some() {
        notes.push(format!(
            "this replica keeps its backups on its data disk. If it replaces one, repeat `backup.dir` and your other \
             edits in {}, and update your load balancer and monitoring",
            settings_path.display()
        ));
    }

    let listen = &config.listen;
    let started = match membership {
        // A renewal must succeed while the cluster is down, because expired certificates may be the cause.
        Some(_) if findings.has_data && !findings.has_leader && findings.former_members.is_empty() => {
            notes.push("no leader responds, so the cluster's members were not changed".to_owned());
            StartupCheck::Listening(listen.peer)
        }
        Some(membership) => StartupCheck::Voting(Box::new(membership.listening_on(listen.peer))),
        None => StartupCheck::Listening(listen.peer),
    };
    let addresses = vec![listen.client, listen.peer, listen.admin];
    Ok(Plan {
        daemon: "server",
        files,
        settings_path,
        data_dir,
        user,
        addresses,
        restore,
        needs_restart,
        started,
        route: None,
        notes,
    })
}

/// Fails if this machine has run a cluster, because its replica would not create the one in the bundle.
fn check_has_not_run_a_cluster(data_dir: &Path) -> Result<(), Failure> {
    let files: Vec<_> = history::existing_files(data_dir).map(|file| file.display().to_string()).collect();
    if files.is_empty() {
        return Ok(());
    }
    Err(Failure::File(format!(
        "this machine has run a cluster before, so it does not create an empty one. Start that cluster's other \
         replicas, or pass --restore. To begin again with an empty cluster, delete {}",
        files.join(" and ")
    )))
}

/// Fails if the bundle is meant for another machine: either this one is already a different replica, or it does not
/// have the bundle's address and `--listen` was not given.
fn check_is_for_this_machine(bundle: &Bundle, current: Option<&ServerConfig>, args: &JoinArgs) -> Result<(), Failure> {
    let address = bundle.address();
    match current {
        Some(current)
            if current.peer_endpoint() != address.peer_endpoint()
                && current.client_endpoint() != address.to_string() =>
        {
            Err(Failure::File(format!(
                "this bundle is for replica {} at {address}, but this machine is already the replica at {}",
                bundle.replica_id,
                current.client_endpoint()
            )))
        }
        None if args.listen.is_none() => choose_listen_address(address).map(drop),
        Some(_) | None => Ok(()),
    }
}

/// Returns `true` if this machine's `current` settings exist and list the same replicas as `bundle`.
fn lists_same_replicas(bundle: &Bundle, current: Option<&ServerConfig>) -> bool {
    current.is_some_and(|current| {
        current.cluster.len() == bundle.replicas.len()
            && ClusterSettings::new(bundle, current.cluster.clone(), &[], true).members == current.cluster
    })
}

/// Fails if an outdated `bundle` would change the list of replicas, or is used to restore a backup. A bundle is
/// outdated once this machine has joined with a newer one. Other uses are allowed, because a boot script may pass the
/// same bundle at every start.
fn check_outdated_bundle_changes_nothing(
    bundle: &Bundle,
    current: Option<&ServerConfig>,
    args: &JoinArgs,
) -> Result<(), Failure> {
    if lists_same_replicas(bundle, current) && args.restore.is_none() {
        return Ok(());
    }
    Err(Failure::File(
        "this bundle is outdated, because this machine has joined with a newer one. Get a new bundle by repeating \
         `remuda cluster init`"
            .to_owned(),
    ))
}

/// Returns the replica's settings after the join, and the settings file to write if anything changes. If the user has
/// edited the file, the returned settings may still have the old `cluster` and `bootstrap` values.
fn plan_settings(
    layout: &Layout,
    bundle: &Bundle,
    args: &JoinArgs,
    settings: &SettingsFile<ServerConfig>,
    cluster: &ClusterSettings,
    notes: &mut Vec<String>,
) -> Result<(ServerConfig, Option<NewFile>), Failure> {
    let address = bundle.address();
    let generate = |previous: Option<&ServerConfig>| {
        let listen = args.listen.and_then(|listen| listen.0).map(|listen| listen.or_port(address.port));
        let listen = listen.or(previous.map(|previous| previous.listen.client));
        let listen = listen.map_or_else(|| choose_listen_address(address), Ok)?;
        replica_settings::generate(layout, cluster, listen, choose_admin_address(args, listen, previous))
    };
    let (config, file) = settings.plan(args.listen.is_some() || args.admin.is_some(), generate, notes)?;
    let is_current = config.cluster == cluster.members && config.bootstrap == cluster.bootstrap;
    let Some(text) = settings.edited_text().filter(|_| !is_current && bundle.cluster_exists) else {
        return Ok((config, file));
    };
    let file = settings.plan_amendment(cluster.amend(text)?)?;
    notes.push(format!("updated `cluster` and `bootstrap` in {}", file.path.display()));
    Ok((config, Some(file)))
}
