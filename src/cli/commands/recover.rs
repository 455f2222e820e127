//! The `remuda recover` command, which turns a surviving replica into a new cluster after a majority has been
//! permanently lost.
//!
//! `remuda_server::raft` performs the recovery itself.

use std::io::{self, IsTerminal as _};
use std::time::Duration;

use remuda_server::raft::new_cluster::{FirstReplica, Successor, Survivor, SurvivorSummary};
use remuda_wire::convert::timestamp;
use serde_json::json;

use crate::args::{Context, RecoverArgs, ReplicaSettingsArgs};
use crate::commands::backup::find_later_backup;
use crate::daemon;
use crate::error::Failure;
use crate::output::formatting::{format_time, key_value_list};
use crate::output::streams::print_note;
use crate::output::{self, Format};

pub(crate) async fn recover_cluster(context: &Context, args: RecoverArgs) -> Result<(), Failure> {
    if args.inspect {
        return inspect_replica(context, &args.settings).await;
    }

    let first = load_first_replica_config(&args.settings)?;
    let survivor = Survivor::open(&first).await?;
    warn_of_damage(survivor.summary(), survivor.damage());

    let cluster = survivor.summary().cluster.clone();
    let backups = daemon::load_replica_settings(&args.settings)?.backup_dir();
    if let Some(later) = find_later_backup(&backups, &cluster, survivor.summary().index) {
        return Err(Failure::usage(format!(
            "{} has changes that this replica lacks. Restore it instead, or move the later backups to another \
             directory if you want to lose those changes",
            later.display()
        )));
    }

    let confirmed = match args.confirm {
        Some(confirmed) => confirmed,
        None => prompt_for_cluster_id(survivor.summary())?,
    };
    if confirmed != cluster {
        return Err(Failure::usage(format!(
            "this replica belongs to cluster {cluster}, not {confirmed:?}: nothing was changed"
        )));
    }

    let successor = survivor.recover(&first).await?;
    print_note(
        "the old data was moved to `replica.before-recover` in the data directory; remove it once the new cluster \
         works",
    );
    report_new_cluster(context, &first, &successor)
}

async fn inspect_replica(context: &Context, args: &ReplicaSettingsArgs) -> Result<(), Failure> {
    // Inspecting contacts no peers and writes almost nothing, so it should work without certificates and on a nearly
    // full disk.
    let mut settings = daemon::load_replica_settings(args)?;
    settings.storage.disk_reserve_bytes = 0;
    (settings.tls.cert, settings.tls.key, settings.tls.ca) = (None, None, None);
    let replica = remuda_server::first_replica(&settings)?;

    let (summary, damage) = Survivor::inspect(&replica).await?;
    warn_of_damage(&summary, damage.as_deref());
    print_survivor_summary(context.output, &summary)
}

fn warn_of_damage(summary: &SurvivorSummary, damage: Option<&str>) {
    if let Some(damage) = damage {
        print_note(format!(
            "warning: {damage}\nthis replica's data is readable up to index {}, and recovering from it loses any later \
             changes. Check whether another replica or a backup is newer",
            summary.index
        ));
    }
}

/// Loads the configuration of the replica from which a new cluster starts.
pub(crate) fn load_first_replica_config(args: &ReplicaSettingsArgs) -> Result<FirstReplica, Failure> {
    let first = remuda_server::first_replica(&daemon::load_replica_settings(args)?)?;
    Ok(FirstReplica { lost: args.lost, ..first })
}

fn print_survivor_summary(format: Format, summary: &SurvivorSummary) -> Result<(), Failure> {
    if format == Format::Table {
        return output::print_line(&format_survivor_summary(summary));
    }
    let SurvivorSummary { cluster, replica, term, index, newest_ms, voters } = summary;
    let newest = timestamp(*newest_ms).map(|at| at.to_string());
    let voters: Vec<_> = voters.iter().map(|(id, peer)| json!({"id": id.to_string(), "peerEndpoint": peer})).collect();
    let replica = replica.to_string();
    let term = term.to_string();
    let index = index.to_string();
    let found = json!({
        "cluster": cluster, "replica": replica, "term": term, "index": index, "lastChange": newest, "voters": voters
    });
    output::print_value(format, &found, None)
}

fn format_survivor_summary(summary: &SurvivorSummary) -> String {
    let voters: Vec<_> = summary.voters.iter().map(|(id, peer)| format!("{id} at {peer}")).collect();
    key_value_list(vec![
        ("cluster", summary.cluster.clone()),
        ("replica", summary.replica.to_string()),
        ("last entry", format!("term {}, index {}", summary.term, summary.index)),
        ("last change", format_time(timestamp(summary.newest_ms))),
        ("voters", voters.join("\n")),
    ])
}

/// Prompts the operator to type the cluster's ID, to guard against running the command by mistake.
fn prompt_for_cluster_id(summary: &SurvivorSummary) -> Result<String, Failure> {
    if !io::stdin().is_terminal() {
        return Err(Failure::usage("standard input is not a terminal: pass the lost cluster's ID with --confirm"));
    }
    print_note(format_survivor_summary(summary));
    print_note(
        "any later changes that the lost replicas acknowledged will be lost permanently. To continue, type the \
         cluster's ID:",
    );
    let mut typed = String::new();
    io::stdin()
        .read_line(&mut typed)
        .map_err(|error| Failure::other(format!("cannot read the cluster ID from standard input: {error}")))?;
    Ok(typed.trim().to_owned())
}

/// Prints which changes were lost with the old cluster, and how to add replicas to the new one.
pub(crate) fn report_new_cluster(
    context: &Context,
    first: &FirstReplica,
    successor: &Successor,
) -> Result<(), Failure> {
    print_note(
        "lease-only workers, if you have any, are not cleaned until their pool's lease.max has passed (at most a day), \
         because jobs of the old cluster may still use them. Once those have stopped, run `remuda worker \
         confirm-stopped --pool POOL`",
    );
    print_note("accounts that were removed after this data was written work again: check `remuda account list`");
    print_note("the new cluster has this release's feature level: upgrade any older replicas before you add them");

    let lost = Duration::from_secs(successor.made_ms.saturating_sub(successor.newest_ms) / 1_000);
    let newest = timestamp(successor.newest_ms);
    let others: Vec<_> = first.listed.iter().filter(|peer| **peer != first.peer).cloned().collect();
    if context.output == Format::Table {
        let lost =
            format!("all changes after {}, which is {} ago", format_time(newest), humantime::format_duration(lost));
        let mut next = "start this replica".to_owned();
        if !others.is_empty() {
            next += ". Start the others with empty data directories, then:\nremuda cluster add ";
            next += &others.join(" ");
        }
        return output::print_line(&key_value_list(vec![
            ("cluster", successor.cluster.clone()),
            ("lost", lost),
            ("next", next),
        ]));
    }
    let lost = format!("{}s", lost.as_secs());
    let newest = newest.map(|at| at.to_string());
    let successor = json!({"cluster": successor.cluster, "lastChange": newest, "lost": lost, "peerEndpoints": others});
    output::print_value(context.output, &successor, None)
}
