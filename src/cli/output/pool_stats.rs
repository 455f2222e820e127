//! The output of `remuda pool stats`: a pool's counters, its shortage or surplus of workers, and usage per team.

use remuda_wire::{state_reasons, v1};

use crate::output::formatting::{self, format_duration, format_rough_duration, format_table, key_value_list};
use crate::output::tables::{Tabular, format_worker_counts};

/// The maximum number of idle hosts listed.
const MAX_HOSTS_LISTED: usize = 5;

impl Tabular for v1::GetPoolStatsResponse {
    fn table(&self) -> String {
        let Some(s) = &self.stats else { return String::new() };
        let mut failed: Vec<_> = s.returns_failed_by_reason.iter().map(|(k, v)| format!("{v} {k}")).collect();
        failed.sort();
        let ended = s.returns_succeeded + s.returns_failed;
        let latency = format!(
            "p50 {}, p99 {}, max {}",
            format_duration(s.return_p50),
            format_duration(s.return_p99),
            format_duration(s.return_max)
        );
        let status = self.verdict.as_ref().map(|verdict| state_reasons::with(&verdict.status, &verdict.reason));
        let made_way = s.teams.iter().map(|team| team.made_way).sum::<u64>();
        let idle = |host: &v1::IdleHost| format!("{} (no job for {})", host.host, format_rough_duration(host.idle_for));

        let summary = key_value_list(vec![
            ("pool", s.pool.clone()),
            ("status", status.unwrap_or_default()),
            ("workers", format_worker_counts(s.workers.as_ref())),
            ("waiting", s.waiting.to_string()),
            ("return success", format_rate(s.return_success_permille, ended, "ended returns")),
            ("health pass", format_rate(s.health_pass_permille, s.health_passed + s.health_failed, "checks")),
            ("return latency", if ended == 0 { "none yet".to_owned() } else { latency }),
            ("reuse", format_rate(s.reuse_permille, s.leases, "leases")),
            ("returns open", s.returns_open.to_string()),
            ("returns failed", failed.join(", ")),
            ("made way", if made_way == 0 { String::new() } else { format!("{made_way} of {} leases", s.leases) }),
            ("short", describe_shortage(&s.shortages)),
            ("to spare", formatting::join_names_with_limit(s.idle_hosts.iter().map(idle), MAX_HOSTS_LISTED)),
        ]);

        if s.teams.iter().all(|team| team.team.is_empty()) {
            return summary;
        }
        let header = ["TEAM", "HAS", "WAITING", "LONGEST WAIT", "LEASES", "WORKER TIME", "MADE WAY"];
        format!("{summary}\n\n{}", format_table(&header, s.teams.iter().map(team_row)))
    }
}

fn team_row(team: &v1::TeamStats) -> Vec<String> {
    let name = if team.team.is_empty() { "-" } else { &team.team };
    let has = match team.workers_making_way {
        0 => team.workers.to_string(),
        yielding => format!("{} ({yielding} make way)", team.workers),
    };
    let waiting = team.waiting.to_string();
    let leases = team.leases.to_string();
    let made_way = team.made_way.to_string();
    vec![
        name.to_owned(),
        has,
        waiting,
        format_rough_duration(team.longest_wait),
        leases,
        format_rough_duration(team.worker_time),
        made_way,
    ]
}

/// Describes how many more workers the pool needs, such as `12 workers (9 with arch=arm, 3 of any kind), for all jobs
/// to begin within 5 min`.
fn describe_shortage(shortages: &[v1::Shortage]) -> String {
    let all = formatting::format_count(shortages.iter().map(|shortage| shortage.workers as usize).sum(), "worker");
    let kind = |shortage: &v1::Shortage| match shortage.selector.as_str() {
        "" => format!("{} of any kind", shortage.workers),
        selector => format!("{} with {selector}", shortage.workers),
    };
    let kinds = match shortages {
        [] => return String::new(),
        [only] if only.selector.is_empty() => String::new(),
        [only] => format!(" with {}", only.selector),
        several => format!(" ({})", several.iter().map(kind).collect::<Vec<_>>().join(", ")),
    };
    format!("{all}{kinds}, for all jobs to begin within 5 min")
}

/// Formats a rate, given in thousandths, as a phrase such as `12.5 % of 80 jobs`, where 80 is `total` and `jobs` is
/// `what`. Returns `none yet` if `total` is zero.
fn format_rate(permille: u32, total: u64, what: &str) -> String {
    if total == 0 { "none yet".to_owned() } else { format!("{}.{} % of {total} {what}", permille / 10, permille % 10) }
}
