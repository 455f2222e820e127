"""Prints the Grafana dashboard. `make check` installs Grafana's Foundation SDK, and fails if dashboard.json is outdated.

To update that file, run: ~/.cache/remuda/tools/bin/python dashboard.py >dashboard.json
"""

from dataclasses import dataclass

from grafana_foundation_sdk.builders import common, dashboard, prometheus, stat, timeseries
from grafana_foundation_sdk.cog.encoder import JSONEncoder
from grafana_foundation_sdk.models import common as styles
from grafana_foundation_sdk.models import dashboard as models

DATA_SOURCE = styles.DataSourceRef(type_val="prometheus", uid="${datasource}")
# Outside Kubernetes there is no `namespace` label, and the variable's value "All" matches its absence.
CLUSTER = 'job="$job", namespace=~"$namespace"'
POOLS = f'{CLUSTER}, pool=~"$pool"'
BY_POOL = "{{namespace}} {{pool}}"
BY_REPLICA = "{{instance}}"
# The longest scrape interval that rules.yml allows. Grafana makes `$__rate_interval` at least four times a query's
# minimum step, so that a rate always has enough samples.
MIN_STEP = "1m"


@dataclass(frozen=True)
class ReturnMetric:
    """One of the four return metrics, with the recording rules for the pool's whole life and for the last hour."""

    title: str
    lifetime_rule: str
    hourly_rule: str
    threshold: float
    unit: str = "percentunit"
    higher_is_better: bool = True


RETURN_METRICS = [
    ReturnMetric("Return success", "remuda:return_success:ratio", "remuda:return_success:ratio1h", 0.99),
    ReturnMetric("Health pass rate", "remuda:health_pass:ratio", "remuda:health_pass:ratio1h", 0.95),
    ReturnMetric(
        "Return latency (p99)",
        "remuda:return_latency_seconds:p99",
        "remuda:return_latency_seconds:p99_1h",
        2,
        unit="s",
        higher_is_better=False,
    ),
    ReturnMetric("Worker reuse", "remuda:reuse:ratio", "remuda:reuse:ratio1h", 0.8),
]


def rate(counter: str, by: str, selector: str = CLUSTER) -> str:
    """Return the query for a counter's rate, summed by the given labels."""
    return f"sum by ({by}) (rate({counter}{{{selector}}}[$__rate_interval]))"


def p99(histogram: str, by: str, selector: str = CLUSTER) -> str:
    """Return the query for a histogram's 99th percentile."""
    return f"histogram_quantile(0.99, {rate(f'{histogram}_bucket', f'{by}, le', selector)})"


def pool_gauge(gauge: str, by: str) -> str:
    """Return the query for a pool gauge. Of the replicas that report it, it uses the one that is furthest ahead."""
    series = f"{gauge}{{{POOLS}}}"
    newest = f"topk by (namespace) (1, remuda_raft_applied_index{{{CLUSTER}}} and on (namespace, instance) {series})"
    return f"sum by ({by}) ({series} and on (namespace, instance) {newest})"


def chart(title: str, query: str, legend: str, unit: str = "short") -> timeseries.Panel:
    """Build a chart that takes a quarter of the dashboard's width."""
    legend_options = (
        common.VizLegendOptions()
        .show_legend(show_legend=True)
        .display_mode(styles.LegendDisplayMode.LIST)
        .placement(styles.LegendPlacement.BOTTOM)
    )
    return (
        timeseries.Panel()
        .title(title)
        .datasource(DATA_SOURCE)
        .with_target(prometheus.Dataquery().ref_id("A").expr(query).legend_format(legend).interval(MIN_STEP).range())
        .interval(MIN_STEP)
        .legend(legend_options)
        .unit(unit)
        .min(0)
        .span(6)
        .height(8)
    )


def lifetime_value(metric: ReturnMetric) -> stat.Panel:
    """Build a panel with each pool's current value, which is orange if it misses the alert's threshold."""
    below, above = ("orange", "green") if metric.higher_is_better else ("green", "orange")
    steps = [models.Threshold(color=below), models.Threshold(value=metric.threshold, color=above)]
    query = prometheus.Dataquery().ref_id("A").expr(f"{metric.lifetime_rule}{{{POOLS}}}")
    return (
        stat.Panel()
        .title(metric.title)
        .description("Since the pool was created, as in `remuda pool stats`.")
        .datasource(DATA_SOURCE)
        .with_target(query.legend_format(BY_POOL).instant())
        .reduce_options(common.ReduceDataOptions().calcs(["lastNotNull"]))
        .thresholds(dashboard.ThresholdsConfig().mode(models.ThresholdsMode.ABSOLUTE).steps(steps))
        .unit(metric.unit)
        .decimals(1)
        .no_value("none yet")
        .span(6)
        .height(5)
    )


def hourly_chart(metric: ReturnMetric) -> timeseries.Panel:
    """Build the chart of the value that the metric's alert uses."""
    return chart(f"{metric.title}, over one hour", f"{metric.hourly_rule}{{{POOLS}}}", BY_POOL, metric.unit)


def pool_charts() -> list[timeseries.Panel]:
    """Build the charts of the selected pools' workers, queues and cleanings."""
    returns = f"sum by (result) (remuda:returns:increase1h{{{POOLS}}})"
    wait = p99("remuda_acquire_wait_seconds", "namespace, pool", POOLS)
    # Each replica counts all cleanings since its own start, so take the rate before combining the replicas.
    cleanings = f"max without (instance) ({rate('remuda_other_cleanings_total', 'namespace, instance, cause', POOLS)})"
    jobs = f"max by (namespace, pool, result) (rate(remuda_jobs_total{{{POOLS}}}[$__rate_interval]))"
    status = f"{pool_gauge('remuda_pool_status', 'namespace, pool, status')} > 0"
    return [
        chart("Pool status", status, BY_POOL + " {{status}}"),
        chart("Oldest waiting job", pool_gauge("remuda_oldest_wait_seconds", "namespace, pool"), BY_POOL, "s"),
        chart("Ended jobs", f"sum by (result) ({jobs})", "{{result}}", "ops"),
        chart("Job duration (p99)", p99("remuda_job_seconds", "namespace, pool", POOLS), BY_POOL, "s"),
        chart("Workers", pool_gauge("remuda_workers", "state"), "{{state}}"),
        chart("Waiting jobs", pool_gauge("remuda_queue_length", "namespace, pool"), BY_POOL),
        chart("Missing workers", pool_gauge("remuda_workers_missing", "namespace, pool"), BY_POOL),
        chart("Finished waits (p99)", wait, BY_POOL, "s"),
        chart("Acquire calls", rate("remuda_acquires_total", "result", POOLS), "{{result}}", "ops"),
        chart("Returns per hour", returns, "{{result}}"),
        chart("Cleanings without a lease", cleanings, "{{namespace}} {{cause}}", "ops"),
        chart("Cleaning steps of all pools (p99)", p99("remuda_return_step_seconds", "step"), "{{step}}", "s"),
    ]


def raft_charts() -> list[timeseries.Panel]:
    """Build the charts of leadership, replication and disks."""
    lag = f"max by (peer) (remuda_raft_replication_lag_entries{{{CLUSTER}}})"
    health = f"max by (check) (remuda_health{{{CLUSTER}}})"
    return [
        chart("Leader", f"remuda_raft_is_leader{{{CLUSTER}}}", BY_REPLICA),
        chart("Term", f"remuda_raft_term{{{CLUSTER}}}", BY_REPLICA),
        chart("Reachable replicas", f"sum(up{{{CLUSTER}}})", "replicas"),
        chart("Cluster health (1 is a warning, 2 a failure)", health, "{{check}}"),
        chart("Commands written", rate("remuda_raft_log_commands_total", "instance"), BY_REPLICA, "ops"),
        chart("Commit latency (p99)", p99("remuda_raft_commit_seconds", "instance"), BY_REPLICA, "s"),
        chart("Disk sync latency (p99)", p99("remuda_raft_log_sync_seconds", "instance"), BY_REPLICA, "s"),
        chart("Replication lag in entries", lag, "replica {{peer}}"),
    ]


def variable(label: str, series: str) -> dashboard.QueryVariable:
    """Build a drop-down list of the values that a label has in `series`."""
    return (
        dashboard.QueryVariable(label)
        .datasource(DATA_SOURCE)
        .query(f"label_values({series}, {label})")
        .refresh(models.VariableRefresh.ON_TIME_RANGE_CHANGED)
        .sort(models.VariableSort.ALPHABETICAL_ASC)
    )


def build() -> models.Dashboard:
    """Build the dashboard."""
    namespace = variable("namespace", 'remuda_raft_term{job="$job"}')
    pool = variable("pool", f"remuda_queue_length{{{CLUSTER}}}").multi(multi=True)
    board = (
        dashboard.Dashboard("Remuda")
        .uid("remuda")
        .refresh("30s")
        .time("now-6h", "now")
        .with_variable(dashboard.DatasourceVariable("datasource").type("prometheus"))
        .with_variable(variable("job", "remuda_raft_term"))
        .with_variable(namespace.include_all(include_all=True).all_value(".*"))
        .with_variable(pool.include_all(include_all=True).all_value(".*"))
    )

    rows: dict[str, list[stat.Panel | timeseries.Panel]] = {
        "Returns": [*map(lifetime_value, RETURN_METRICS), *map(hourly_chart, RETURN_METRICS)],
        "Pools": [*pool_charts()],
        "Raft": [*raft_charts()],
    }
    for title, panels in rows.items():
        board.with_row(dashboard.Row(title))
        for panel in panels:
            board.with_panel(panel)

    result = board.build()
    for number, item in enumerate(result.panels or [], start=1):
        item.id_val = number
    return result


if __name__ == "__main__":
    print(JSONEncoder(sort_keys=True, indent=2).encode(build()))
