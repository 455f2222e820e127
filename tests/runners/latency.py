"""Measures the time from queuing a Gitea job to its first step, on leased workers and on an idle host runner.

latency.py REMUDA [ROUNDS]
"""

import json
import os
import random
import re
import statistics
import sys
import time

from farm import Farm, fetch
from gitea import Gitea

WAYS = {"host": "a runner that waits on the host", "leased": "remuda runners", "idle": "remuda runners --min-idle 1"}


def on_the_host(gitea, directory):
    token = gitea.api("repos/boss/host/actions/runners/registration-token", {})["token"]
    asked = {"name": "host", "token": token, "labels": ["remuda"], "ephemeral": True}
    own = json.loads(fetch(f"{gitea.url}/api/actions/runner.v1.RunnerService/Register", asked))["runner"]
    directory.mkdir()
    (directory / ".runner").write_text(json.dumps(own | {"id": int(own["id"]), "address": gitea.url}))
    (directory / "config.yaml").write_text(json.dumps({"runner": {}, "host": {"workdir_parent": f"{directory}/work"}}))
    words = [gitea.software / "gitea-runner", "daemon", "--once", "--config", "config.yaml"]
    gitea.farm.spawn(directory.name, *words, cwd=directory, env={"PATH": "/usr/bin", "HOME": str(directory)})


def measure(farm, gitea, rounds):
    urls, times = {way: gitea.repository(f"boss/{way}") for way in WAYS}, {way: [] for way in WAYS}
    gitea.engine(farm, urls["leased"]).says("ready")
    gitea.engine(farm, urls["idle"], "--min-idle", "1").says("ready")
    for number in range(rounds + 1):
        on_the_host(gitea, farm.directory / f"host-{number}")
        for way, taken in times.items():
            # Queue the job at a random time between two polls.
            time.sleep(0.5 + 2 * random.random())
            gitea.push(f"boss/{way}", first="date +at=%s.%N")
            queued = time.time()
            gitea.ends(f"boss/{way}", *[("first", "success")] * (number + 1))
            taken.append(float(re.search(r"at=([\d.]+)", gitea.output(f"boss/{way}"))[1]) - queued)
    for way, (first, *taken) in times.items():
        spread = f"{min(taken):.1f} to {max(taken):.1f}"
        print(
            f"{WAYS[way]:32} {statistics.median(taken):.1f} s ({spread}); the first job, with nothing cached, {first:.1f} s"
        )


os.environ["REMUDA_TEST_EXECUTABLE"] = sys.argv[1]
with Farm(replicas=3, workers=3) as cluster:
    measure(cluster, Gitea(cluster), int(sys.argv[2]) if sys.argv[2:] else 11)
