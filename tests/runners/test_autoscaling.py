"""Evaluates the autoscaling queries in the manual with Prometheus, against the metrics of a real cluster."""

import re
from pathlib import Path

import pytest

from farm import Farm
from remuda_testbed import until

PAGE = (Path(__file__).parents[2] / "docs/operations/fleets.md").read_text()
HOSTS, DEMAND = re.findall(r"```promql\n(.*?)```", PAGE, re.DOTALL)


def queries_return(farm: Farm, hosts: int, demand: float, pool: str = "ci") -> bool:
    expected = {query.replace('"ci"', f'"{pool}"'): [value] for query, value in [(HOSTS, hosts), (DEMAND, demand)]}
    return farm.promql_returns(farm.children("replica"), expected)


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
        "REMUDA_AGENT__STATE_DIR": str(farm.directory / "host"),
    }
    farm.start("agent", "--config", settings, env=farm.environment | own)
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
