//! Generates the metrics reference from the OpenMetrics output of replicas, agents and runners.

use super::page::{Page, inline_code, to_markdown_sentence};

const PAGE_INTRO: &str = "\
This page lists every metric that replicas (`listen.admin`), agents (`admin`) and `remuda runners` (`--admin`) serve \
at `/metrics` in the OpenMetrics text format. A histogram `NAME` is scraped as `NAME_bucket`, `NAME_sum` and \
`NAME_count`. The Aggregation column shows how to combine values across replicas: `sum` means that each replica \
reports its own share, and `max` means that each reports the value for the whole cluster. \
[Monitoring](../operations/monitoring.md) shows how to collect and query them.";

/// The name prefix and section title of each group of replica metrics. A metric goes into the first group that matches.
const METRIC_SECTIONS: [(&str, &str); 4] = [
    ("grpc_server_", "Calls"),
    ("remuda_raft_log_", "Raft log"),
    ("remuda_raft_", "Raft"),
    ("remuda_", "Pools, leases and agents"),
];

/// The description of one metric family.
struct MetricFamily {
    name: String,
    kind: String,
    labels: String,
    help: String,
}

/// Returns the metrics reference page as Markdown.
pub(super) fn render_page() -> String {
    let mut page = Page::new("Metrics", PAGE_INTRO);
    page.section(2, "Replica");
    let metrics = parse_metrics(&remuda_server::metrics::Metrics::catalogue());
    let group = |metric: &MetricFamily| {
        METRIC_SECTIONS.iter().find(|(prefix, _)| metric.name.starts_with(prefix)).map(|(_, title)| *title)
    };
    for (_, title) in METRIC_SECTIONS {
        page.section(3, title);
        add_metric_table(&mut page, metrics.iter().filter(|metric| group(metric) == Some(title)));
    }
    page.section(2, "Agent");
    add_metric_table(&mut page, parse_metrics(&remuda_agent::metrics::Metrics::catalogue()).iter());
    page.section(2, "Runners");
    add_metric_table(&mut page, parse_metrics(&remuda_runners::metrics_catalogue()).iter());
    page.finish()
}

fn add_metric_table<'a>(page: &mut Page, metrics: impl Iterator<Item = &'a MetricFamily>) {
    let row = |metric: &MetricFamily| {
        let (help, over_replicas) = split_aggregation_from_help(&metric.help);
        [
            inline_code(&metric.name),
            metric.kind.clone(),
            metric.labels.clone(),
            to_markdown_sentence(help),
            inline_code(over_replicas),
        ]
    };
    page.table(["Metric", "Type", "Labels", "Meaning", "Aggregation"], &metrics.map(row).collect::<Vec<_>>());
}

/// Splits a metric's help text into its description and the function named in a trailing `aggregate by` clause.
fn split_aggregation_from_help(help: &str) -> (&str, &str) {
    let Some((before, after)) = help.split_once("aggregate by ") else { return (help, "") };
    let function = after.split(|character: char| !character.is_alphabetic()).next().unwrap_or_default();
    (&before[..before.rfind([';', '.']).unwrap_or(before.len())], function)
}

/// Parses the metric families in OpenMetrics text. Each family needs at least one series for its labels to be found.
fn parse_metrics(text: &str) -> Vec<MetricFamily> {
    let mut metrics: Vec<MetricFamily> = Vec::new();
    for line in text.lines() {
        if let Some((name, help)) = line.strip_prefix("# HELP ").and_then(|line| line.split_once(' ')) {
            metrics.push(MetricFamily {
                name: name.into(),
                kind: String::new(),
                labels: String::new(),
                help: help.into(),
            });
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
            metric.labels = names.map(inline_code).collect::<Vec<_>>().join(", ");
        }
    }
    metrics
}
