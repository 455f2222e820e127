"""Seconds from a queued job of Gitea to its first step: on leased workers, and on a runner that waits idle on the host.

latency.py REMUDA [ROUNDS]
"""

import json
import random
import re
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from farm import Farm, fetch
from gitea import Gitea

WAYS = {"host": "a runner that waits on the host", "leased": "remuda runners", "idle": "remuda runners --min-idle 1"}


def on_the_host(gitea, folder):
    token = gitea.api("repos/boss/host/actions/runners/registration-token", {})["token"]
    asked = {"name": "host", "token": token, "labels": ["remuda"], "ephemeral": True}
    own = json.loads(fetch(f"{gitea.url}/api/actions/runner.v1.RunnerService/Register", asked))["runner"]
    folder.mkdir()
    (folder / ".runner").write_text(json.dumps(own | {"id": int(own["id"]), "address": gitea.url}))
    (folder / "config.yaml").write_text(json.dumps({"runner": {}, "host": {"workdir_parent": f"{folder}/work"}}))
    words = [gitea.software / "gitea-runner", "daemon", "--once", "--config", "config.yaml"]
    return subprocess.Popen(words, cwd=folder, env={"PATH": "/usr/bin", "HOME": str(folder)})


def measure(farm, gitea, rounds):
    urls, times = {way: gitea.repository(f"boss/{way}") for way in WAYS}, {way: [] for way in WAYS}
    gitea.engine(farm, urls["leased"]).says("ready")
    gitea.engine(farm, urls["idle"], "--min-idle", "1").says("ready")
    for number in range(rounds + 1):
        farm.started.append(on_the_host(gitea, farm.folder / f"host-{number}"))
        for way, taken in times.items():
            # At any moment between two polls.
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


with tempfile.TemporaryDirectory() as place:
    Path(place).chmod(0o755)
    cluster = Farm(sys.argv[1], Path(place) / "farm", "--workers", "3")
    try:
        server = Gitea(Path(place) / "gitea", next(cluster.ports))
        cluster.started.insert(1, server.process)
        measure(cluster, server, int(sys.argv[2]) if sys.argv[2:] else 11)
    finally:
        cluster.close()
