//! Formats the responses about a cluster's replicas and accounts as tables.

use std::time::{Duration, SystemTime};

use remuda_wire::v1;
use remuda_wire::v1::get_cluster_status_response::Access;

use crate::output::formatting::{enum_label, format_duration, format_table, format_time, key_value_list};
use crate::output::tables::Tabular;

impl Tabular for v1::GetClusterStatusResponse {
    fn table(&self) -> String {
        let row = |r: &v1::Replica| {
            vec![
                r.id.to_string(),
                r.role.to_lowercase(),
                r.client_endpoint.clone(),
                r.peer_endpoint.clone(),
                r.last_log.to_string(),
                r.applied.to_string(),
                format_duration(r.last_contact),
                r.digest.chars().take(12).collect(),
                r.version.clone(),
                if r.feature_level_max == 0 { String::new() } else { r.feature_level_max.to_string() },
            ]
        };
        let header =
            ["REPLICA", "ROLE", "CLIENTS", "PEERS", "LOG", "APPLIED", "LAST CONTACT", "DIGEST", "VERSION", "LEVEL"];

        let term = self.header.as_ref().map_or(0, |h| h.term);
        // A replica keeps reporting the last leader that it knew.
        let mut failed = self.checks.iter().filter(|check| check.result() == v1::health_check::Result::Failed);
        let has_leader = self.leader_id != 0 && failed.all(|check| check.name != remuda_wire::reasons::NO_LEADER.name);
        let head = key_value_list(vec![
            ("cluster", self.header.as_ref().map(|h| h.cluster_id.clone()).unwrap_or_default()),
            ("leader", if has_leader { self.leader_id.to_string() } else { "none".to_owned() }),
            ("term", term.to_string()),
            ("feature level", self.feature_level.to_string()),
            ("version", self.version.clone()),
            ("accounts", describe_access(self.access()).to_owned()),
            ("last backup", describe_backups(&self.replicas)),
        ]);

        let replicas = format_table(&header, self.replicas.iter().map(row));
        let parts = [head, replicas, crate::commands::cluster::format_health_problems(&self.checks)];
        parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join("\n\n")
    }
}

fn describe_access(access: Access) -> &'static str {
    match access {
        Access::Unspecified => "unknown",
        Access::Accounts => "required",
        Access::Owner => "not required of root and the user who started the replica",
        Access::Anybody => "not required, so anyone who reaches a replica has full access",
    }
}

/// Describes the age of the newest backup, and notes if a lost disk would take its backups with it.
fn describe_backups(replicas: &[v1::Replica]) -> String {
    let times = replicas.iter().filter_map(|replica| SystemTime::try_from(replica.last_backup_at?).ok());
    let Some(newest) = times.max() else { return "none".to_owned() };
    let age = Duration::from_secs(newest.elapsed().unwrap_or_default().as_secs());
    let age = format_duration(age.try_into().ok());
    if replicas.iter().any(|replica| replica.backs_up_to_another_disk) {
        format!("{age} ago")
    } else {
        format!("{age} ago, but only on the disks that hold the data: set `backup.dir`, or copy the backups")
    }
}

impl Tabular for v1::TransferLeaderResponse {
    fn table(&self) -> String {
        format!("replica {} leads", self.leader_id)
    }
}

impl Tabular for v1::AddReplicaResponse {
    fn table(&self) -> String {
        self.replica_ids.iter().map(|id| format!("replica {id} is a member")).collect::<Vec<_>>().join("\n")
    }
}

impl Tabular for v1::RemoveReplicaResponse {
    fn table(&self) -> String {
        "the cluster now has no such member. If that replica is running, stop it, or it will wait to be added"
            .to_owned()
    }
}

impl Tabular for v1::FinishUpgradeResponse {
    fn table(&self) -> String {
        format!("the cluster has feature level {}", self.feature_level)
    }
}

fn format_role(account: &v1::Account) -> String {
    enum_label(account.role().as_str_name(), "ROLE_").to_lowercase()
}

impl Tabular for v1::ListAccountsResponse {
    fn table(&self) -> String {
        let row = |a: &v1::Account| {
            let uses = a.uses.map(|uses| uses.to_string()).unwrap_or_default();
            let expires = format_time(a.expires_at);
            let created = format_time(a.created_at);
            vec![
                a.name.clone(),
                format_role(a),
                a.pools.join(","),
                expires,
                uses,
                created,
                a.created_by.clone(),
                a.team.clone(),
            ]
        };
        format_table(
            &["ACCOUNT", "ROLE", "POOLS", "EXPIRES", "USES", "CREATED", "BY", "TEAM"],
            self.accounts.iter().map(row),
        )
    }
}

impl Tabular for v1::WhoAmIResponse {
    fn table(&self) -> String {
        let Some(a) = &self.account else {
            return "nobody: no access token was sent".to_owned();
        };
        key_value_list(vec![
            ("account", a.name.clone()),
            ("role", format_role(a)),
            ("team", a.team.clone()),
            ("pools", a.pools.join(",")),
            ("expires", format_time(a.expires_at)),
        ])
    }
}

impl Tabular for v1::RemoveAccountResponse {
    fn table(&self) -> String {
        String::new()
    }
}
