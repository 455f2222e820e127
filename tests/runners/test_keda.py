"""The example for KEDA: its pods' command starts real agents, and Prometheus' own engine answers its query."""

import re
import textwrap
from pathlib import Path

import pytest

from remuda_testbed import until

EXAMPLE = (Path(__file__).parents[2] / "cluster/keda/workers.yml").read_text()
QUERY = re.search("query: (.*)", EXAMPLE)[1]


def is_answered(farm, replicas, *values):
    return farm.promql_returns(replicas, {QUERY: values})


def pod(farm, name):
    own = {"POD_NAME": name, "REMUDA_AGENT__ENDPOINTS": farm.environment["REMUDA_ENDPOINTS"]}
    own |= {
        "REMUDA_AGENT__LISTEN": f"127.0.0.1:{next(farm.ports)}",
        "REMUDA_AGENT__STATE_DIR": str(farm.directory / name),
    }
    script = textwrap.dedent(re.search(r"- \|\n(.*? END\n)", EXAMPLE, re.DOTALL)[1])
    return farm.spawn(name, "sh", "-c", script, env=farm.environment | own)


@pytest.mark.slow
def test_the_number_of_pods_follows_the_queue_and_a_pod_that_goes_finishes_its_job(new_farm):
    farm = new_farm(replicas=3, workers=0)
    replicas = farm.children("replica")
    farm.run("pool", "create", "ci")
    until(lambda: is_answered(farm, replicas, 0))
    jobs = [
        farm.job(f"job-{number}", "sh", "-c", "until [ -e go ]; do sleep 0.1; done", pool="ci") for number in range(3)
    ]
    until(lambda: is_answered(farm, replicas, 3))
    pods = [pod(farm, f"remuda-workers-5d9c7b6f4d-x7k2{number}") for number in range(3)]
    until(lambda: [state for _, state in farm.live()] == ["running"] * 3 and is_answered(farm, replicas, 3))
    assert is_answered(farm, replicas[:1], 3)
    assert is_answered(farm, []), "no figures are no zero"
    pods[0].terminate()
    until(lambda: any("cordon" in worker for worker in farm.query("worker", "list")["workers"]))
    for number, job in enumerate(jobs):
        farm.fails("exec", f"job-{number}", "--", "touch", "go")
        assert job.wait(60) == 0
    assert pods[0].wait(60) == 0
    until(lambda: is_answered(farm, replicas, 0))
    for other in pods[1:]:
        other.terminate()
        assert other.wait(60) == 0
