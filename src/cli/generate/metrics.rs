//! The metrics of replicas, agents and runners, from the text that their registries write.

use super::page::{Page, code, prose};

const ABOUT: &str = "\
This page lists every metric that replicas (`listen.admin`), agents (`admin`) and `remuda runners` (`--admin`) serve at `/metrics` \
in the OpenMetrics text format. A histogram `NAME` is scraped as `NAME_bucket`, `NAME_sum` and `NAME_count`. The Aggregation column \
shows how to combine values across replicas: `sum` means that each replica reports its own share, and `max` means that each reports \
the value for the whole cluster. [Operations](../operations.md) recommends which metrics to monitor.";

/// What the names of a replica's metrics begin with, and what these are about; the first that fits counts.
const GROUPS: [(&str, &str); 4] = [
    ("grpc_server_", "Calls"),
    ("remuda_raft_log_", "Raft log"),
    ("remuda_raft_", "Raft"),
    ("remuda_", "Pools, leases and agents"),
];

/// One metric.
struct Metric {
    name: String,
    kind: String,
    labels: String,
    help: String,
}

/// The page.
pub(super) fn page() -> String {
    let mut page = Page::new("Metrics", ABOUT);
    page.section(2, "Replica");
    let metrics = read(&remuda_server::metrics::Metrics::catalogue());
    let group =
        |metric: &Metric| GROUPS.iter().find(|(prefix, _)| metric.name.starts_with(prefix)).map(|(_, title)| *title);
    for (_, title) in GROUPS {
        page.section(3, title);
        table(&mut page, metrics.iter().filter(|metric| group(metric) == Some(title)));
    }
    page.section(2, "Agent");
    table(&mut page, read(&remuda_agent::metrics::Metrics::catalogue()).iter());
    page.section(2, "Runners");
    table(&mut page, read(&crate::runners::metrics::Metrics::default().text()).iter());
    page.finish()
}

fn table<'a>(page: &mut Page, metrics: impl Iterator<Item = &'a Metric>) {
    let row = |metric: &Metric| {
        let (help, over_replicas) = split_help(&metric.help);
        [code(&metric.name), metric.kind.clone(), metric.labels.clone(), prose(help), code(over_replicas)]
    };
    page.table(["Metric", "Type", "Labels", "Meaning", "Over replicas"], &metrics.map(row).collect::<Vec<_>>());
}

/// Takes `Every replica ..: aggregate by max ..` off a help.
fn split_help(help: &str) -> (&str, &str) {
    let Some((before, after)) = help.split_once("aggregate by ") else { return (help, "") };
    let function = after.split(|letter: char| !letter.is_alphabetic()).next().unwrap_or_default();
    (&before[..before.rfind([';', '.']).unwrap_or(before.len())], function)
}

/// The metrics of an exposition in which each has a series.
fn read(text: &str) -> Vec<Metric> {
    let mut metrics: Vec<Metric> = Vec::new();
    for line in text.lines() {
        if let Some((name, help)) = line.strip_prefix("# HELP ").and_then(|line| line.split_once(' ')) {
            metrics.push(Metric { name: name.into(), kind: String::new(), labels: String::new(), help: help.into() });
            continue;
        }
        let Some(metric) = metrics.last_mut() else { continue };
        if let Some((_, kind)) = line.strip_prefix("# TYPE ").and_then(|line| line.split_once(' ')) {
            metric.kind = kind.to_owned();
            if kind == "counter" {
                metric.name.push_str("_total");
            }
        } else if let Some((labels, _)) = line.split_once('{').and_then(|(_, rest)| rest.split_once('}')) {
            let names =
                labels.split(',').filter_map(|label| Some(label.split_once('=')?.0)).filter(|name| *name != "le");
            metric.labels = names.map(code).collect::<Vec<_>>().join(", ");
        }
    }
    metrics
}
