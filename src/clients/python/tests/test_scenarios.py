"""Runs the scenarios in `scenarios.json`, which all client libraries share.

`tests/cluster/failover/scenarios.rs` runs them with both the Rust library and these tests while it kills leaders.
"""

import json
from contextlib import ExitStack
from pathlib import Path

import pytest

import remuda

SCENARIOS = json.loads((Path(__file__).parents[2] / "scenarios.json").read_text())


def lease(client, stack, held, step):
    source = held[step["worker_of"]].name if "worker_of" in step else step.get("pool", "default")
    options = {"selector": step.get("selector", ""), "wait": step.get("wait", 60), "ttl": step.get("ttl")}
    try:
        workers = stack.enter_context(client.lease_all(len(step["as"]), source, **options))
    except remuda.Error as exc:
        if exc.reason != step.get("fails"):
            raise
    else:
        assert "fails" not in step
        held.update(zip(step["as"], workers, strict=True))


def run(worker, step):
    done = worker.run(step["script"], shell=True, input=step.get("input"), capture_output=True, text=True)
    assert (done.returncode, done.stdout) == (step.get("status", 0), step.get("output", ""))


def give_back(client, worker):
    returned = client.wait_return(worker.give_back("success"))
    assert returned.Result.Name(returned.result) == "RESULT_ACCEPTED"


def read_events(client, worker, kinds):
    events, seen = client.events(worker.name, since=1), []
    while seen[-1:] != kinds[-1:]:
        event = next(events)
        if event.epoch == worker.epoch and event.kind in kinds:
            seen.append(event.kind)
    events.close()
    assert seen == kinds


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda scenario: scenario["scenario"])
def test_scenario(cluster, scenario):
    held = {}
    with ExitStack() as stack:
        for step in scenario["steps"]:
            match step["do"]:
                case "lease":
                    lease(cluster.client, stack, held, step)
                case "run":
                    run(held[step["on"]], step)
                case "return":
                    give_back(cluster.client, held[step["of"]])
                case "events":
                    read_events(cluster.client, held[step["of"]], step["kinds"])
                case other:
                    pytest.fail(f"{other} is not known yet")
