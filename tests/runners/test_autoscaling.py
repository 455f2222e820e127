"""Evaluates the autoscaling queries in the manual with Prometheus, against the metrics of a real cluster."""

import json
import re
import subprocess
from pathlib import Path

import pytest

from farm import TOOLS, Farm, fetch, until

PAGE = (Path(__file__).parents[2] / "docs/operations/fleets.md").read_text()
HOSTS, DEMAND = re.findall(r"```promql\n(.*?)```", PAGE, re.DOTALL)


def queries_return(farm: Farm, hosts: int, demand: float, pool: str = "ci") -> bool:
    series = []
    for replica in farm.children("replica"):
        text = fetch(f"http://{replica['endpoints']['admin']}/metrics")
        for name, labels, value in re.findall(
            r"^(remuda_workers|remuda_workers_missing|remuda_queue_length)\{(.*)\} (\d+)$", text, re.MULTILINE
        ):
            series.append({"series": f'{name}{{instance="{replica["id"]}",{labels}}}', "values": value})
    cases = [
        {
            "expr": query.replace('"ci"', f'"{pool}"'),
            "eval_time": "0m",
            "exp_samples": [{"labels": "{}", "value": value}],
        }
        for query, value in [(HOSTS, hosts), (DEMAND, demand)]
    ]
    tests = {"tests": [{"interval": "1m", "input_series": series, "promql_expr_test": cases}]}
    command = [TOOLS / "bin/promtool", "test", "rules", farm.file("queries.yml", json.dumps(tests))]
    return subprocess.run(command, capture_output=True, check=False).returncode == 0


@pytest.mark.slow
def test_autoscaling_queries_follow_the_demand(new_farm):
    farm = new_farm(replicas=3, workers=0)
    farm.run("pool", "create", "ci")
    until(lambda: queries_return(farm, hosts=1, demand=0))
    for number in range(3):
        farm.job(f"job-{number}", "sh", "-c", "until [ -e go ]; do sleep 0.1; done", pool="ci")
    until(lambda: queries_return(farm, hosts=2, demand=3))
    settings = farm.file("agent.toml", 'drain = true\n[[workers]]\npool = "ci"\ncount = 4\n')
    own = {
        "REMUDA_AGENT__ENDPOINTS": farm.environment["REMUDA_ENDPOINTS"],
        "REMUDA_AGENT__STATE_DIR": str(farm.folder / "host"),
    }
    command = ["remuda", "agent", "--config", settings]
    farm.started.append(subprocess.Popen(command, env=farm.environment | own, stderr=subprocess.DEVNULL))
    until(lambda: queries_return(farm, hosts=1, demand=0.75))


@pytest.mark.slow
def test_autoscaling_queries_notice_a_host_without_usable_workers(new_farm):
    farm = new_farm(replicas=1, workers=4)
    until(lambda: queries_return(farm, hosts=0, demand=0, pool="default"))
    for outcome in ["do_not_reuse", "do_not_reuse", "do_not_reuse", "broken"]:
        farm.run("run", "--pool", "default", "--", "sh", "-c", f'echo {outcome} > "$REMUDA_OUTCOME"')
    for number in range(2):
        farm.job(f"job-{number}", "true", pool="default")
    until(lambda: queries_return(farm, hosts=1, demand=2, pool="default"))
