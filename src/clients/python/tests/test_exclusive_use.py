"""Runs several scripts of one user against a resource that records its writers, while their leases meet faults.

REMUDA_SEED selects another order of scripts and faults.
"""

import json
import os
import random
import socket
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import replace
from itertools import accumulate, repeat
from socketserver import BaseRequestHandler, ThreadingTCPServer

import pytest

import remuda
from remuda import _lease
from remuda_testbed import Dev, until
from remuda_testbed.http import serving

SEED = int(os.environ.get("REMUDA_SEED", "1"))
TTL = 3
# The number of writes of a script that outlasts its lease after a cut.
LONG = 200
# The wrapped scripts share one exit status, so that they can keep running until all faults are over.
WRAPPED_STATUS = 1
# Every script uses the same job id, as the retries of a CI job do.
JOB = "build"
# Like many test suites, this one keeps writing for a while after SIGTERM.
WRAPPED = """
remuda acquire --job build --job-label link=${REMUDA_ENDPOINTS#*:} --job-label steps=$STEPS --ttl 3s --wait 2m -- sh -c '
  write() { for _ in $(seq $1); do echo "$REMUDA_EPOCH wrapped" >>"resource-${REMUDA_WORKER##*/}"; sleep 0.05; done; }
  trap "write 20; exit $NUMBER" TERM
  write $STEPS; exit $NUMBER'
"""
BARE = """
trap 'remuda return --no-wait --exit-code $NUMBER' EXIT
remuda acquire --job build --ttl 3s --wait $WAIT -o json >lease-$NUMBER || exit
echo "$(jq -r .lease.epoch lease-$NUMBER) bare" >>"resource-$(basename "$(jq -r .lease.worker lease-$NUMBER)")"
sleep $PAUSE
remuda exec -- printenv REMUDA_EPOCH >entered-$NUMBER
"""


class Link(ThreadingTCPServer):
    """A connection to the cluster that can be cut."""

    daemon_threads = True

    def __init__(self, endpoint):
        super().__init__(("127.0.0.1", 0), Forwarder)
        self.target = endpoint
        self.endpoint = f"127.0.0.1:{self.server_address[1]}"
        assert len(self.endpoint) == len(self.target)
        self.is_up = threading.Event()
        self.is_up.set()

    @contextmanager
    def cut(self):
        self.is_up.clear()
        try:
            yield
        finally:
            self.is_up.set()


class Forwarder(BaseRequestHandler):
    def handle(self):
        with suppress(OSError), socket.create_connection(self.server.target.rsplit(":", 1)) as upstream:
            threading.Thread(target=self.copy, args=(upstream, self.request), daemon=True).start()
            self.copy(self.request, upstream)

    def copy(self, source, destination):
        with suppress(OSError):
            while data := source.recv(65536):
                self.server.is_up.wait()
                # A client that learned the replica's own address would go around the link.
                destination.sendall(data.replace(self.server.target.encode(), self.server.endpoint.encode()))
        with suppress(OSError):
            destination.shutdown(socket.SHUT_RDWR)


class Scripts:
    """The user's scripts. Each reports its own number as its exit status, so the history shows whose lease it has ended."""

    def __init__(self, lab):
        self.lab = lab
        self.numbers = iter(range(WRAPPED_STATUS + 1, 120))
        self.is_done = threading.Event()
        self.epochs = {WRAPPED_STATUS: "wrapped"}
        """The epoch of each script's lease, by the script's number."""
        self.undisturbed = set()
        """The epochs of the Python scripts that ended without an error."""

    def repeat(self, script, link, rng):
        numbers = repeat(WRAPPED_STATUS) if script == self.wrapped else self.numbers
        while not self.is_done.is_set() and (number := next(numbers, None)):
            script(number, link, rng)

    def shell(self, script, link, **variables):
        variables["REMUDA_ENDPOINTS"] = link.endpoint
        environment = self.lab.environment | {name: str(value) for name, value in variables.items()}
        subprocess.run(["bash", "-c", script], env=environment, cwd=self.lab.directory, timeout=240, check=False)

    def wrapped(self, number, link, rng):
        self.shell(WRAPPED, link, NUMBER=number, STEPS=rng.choice([20, LONG, LONG]))

    def bare(self, number, link, rng):
        self.shell(BARE, link, NUMBER=number, WAIT=rng.choice(["0s", "2m", "2m"]), PAUSE=rng.choice([0, TTL + 2]))
        lease = (self.lab.directory / f"lease-{number}").read_text()
        self.epochs[number] = json.loads(lease)["lease"]["epoch"] if lease else None

    def python(self, number, link, rng):
        with suppress(remuda.Error), remuda.connect(link.endpoint, fixed=True) as client:
            with client.lease(job=JOB, ttl=TTL, wait=120) as worker:
                self.epochs[number] = str(worker.epoch)
                for _ in range(rng.choice([10, 100])):
                    with (self.lab.directory / f"resource-{worker.name.rsplit('/', 1)[1]}").open("a") as resource:
                        resource.write(f"{worker.epoch} python\n")
                    time.sleep(0.05)
            self.undisturbed.add(str(worker.epoch))

            # Another process repeats the return, when the next job may already have the worker.
            time.sleep(0.5)
            with remuda.connect(link.endpoint, fixed=True) as other:
                other.return_worker_to_pool(worker.name, JOB, exit_code=number, work_stopped=True)


def read_writes(resource):
    lines = resource.read_text().splitlines() if resource.exists() else []
    return [(0, "")] + [(int(epoch), kind) for epoch, kind in map(str.split, lines)]


def inject_faults(lab, links, rng):
    def busy_worker(**labels):
        def poll():
            leased = [it for it in lab.query("worker", "list")["workers"] if "lease" in it]
            return [it for it in leased if labels.items() <= it["lease"].get("jobLabels", {}).items()]

        return rng.choice(until(poll, 120))

    def stop():
        worker = busy_worker()
        lab.try_run("worker", "drain", worker["name"], "--deadline", "0s")
        lab.run("worker", "uncordon", worker["name"])

    def stop_by_name():
        lease = busy_worker()["lease"]
        lab.try_run("stop", f"{JOB}@{lease['epoch']}")

    def drain():
        worker = busy_worker()["name"]
        lab.run("worker", "drain", worker, "--deadline", "1s")
        lab.until(worker.removeprefix("pools/").replace("/workers", ""), "READY")
        lab.run("worker", "uncordon", worker)

    def cut():
        worker = busy_worker(steps=str(LONG))
        resource = lab.directory / f"resource-{worker['name'].rsplit('/', 1)[1]}"
        (link,) = [it for it in links if it.endpoint.endswith(":" + worker["lease"]["jobLabels"]["link"])]
        with link.cut(), links[2].cut():
            until(lambda: max(epoch for epoch, _ in read_writes(resource)) > int(worker["lease"]["epoch"]), 120)
            # A script that was not suspended would write again.
            time.sleep(0.3)

    def outage():
        with lab.paused("replica", 1):
            time.sleep(TTL + 1)

    faults = [stop, stop_by_name, drain, cut] * 2 + [outage]
    for fault in rng.sample(faults, len(faults)):
        time.sleep(rng.uniform(0.5, 2))
        fault()


def test_no_script_reaches_anothers_lease(executable):  # noqa: ARG001
    with Dev(workers=3) as lab:
        scripts = Scripts(lab)
        kinds = [scripts.wrapped, scripts.wrapped, scripts.python, scripts.bare, scripts.bare]
        links = [lab.enter_context(serving(Link(lab.endpoints[0]))) for _ in kinds]
        with ThreadPoolExecutor(len(kinds)) as threads:
            rngs = [random.Random(f"{SEED} {index}") for index in range(len(kinds))]
            running = [threads.submit(scripts.repeat, *it) for it in zip(kinds, links, rngs, strict=True)]
            try:
                inject_faults(lab, links, random.Random(SEED))
            finally:
                scripts.is_done.set()
            for script in running:
                script.result()

        writes = [read_writes(path) for path in lab.directory.glob("resource-*")]
        for resource in writes:
            for (epoch, kind), latest in zip(resource, accumulate((it for it, _ in resource), max), strict=True):
                # A holder that cannot be suspended may write late, but must then get an error.
                is_exclusive = kind == "wrapped" or str(epoch) in scripts.undisturbed
                assert epoch == latest or not is_exclusive, "two scripts have used a worker at once"

        for path in lab.directory.glob("entered-*"):
            assert path.read_text().strip() in ("", scripts.epochs[int(path.name.removeprefix("entered-"))])

        wrapped = {str(epoch) for resource in writes for epoch, kind in resource if kind == "wrapped"}
        jobs = [json.loads(line) for line in lab.run("jobs", "--all", "--last", "1000", "-o", "jsonl").splitlines()]
        for job in (job for job in jobs if job.get("exitCode") in scripts.epochs):
            own = scripts.epochs[job["exitCode"]]
            assert job["epoch"] in (wrapped if own == "wrapped" else {own}), (
                f"a script has returned another's job: {job}"
            )
        assert any(job.get("exitCode") in scripts.epochs for job in jobs)


def test_leaving_the_block_fails_only_if_the_lease_may_have_expired(executable, monkeypatch):  # noqa: ARG001
    monkeypatch.setattr(_lease, "RETURN_OPTIONS", replace(_lease.RETURN_OPTIONS, total=1.0))
    with Dev() as lab, serving(Link(lab.endpoints[0])) as link, remuda.connect(link.endpoint, fixed=True) as client:
        with client.lease(ttl=600):
            link.is_up.clear()
        link.is_up.set()

        def lose_lease():
            with client.lease(job="cut", ttl=TTL, wait=60):
                link.is_up.clear()
                until(lambda: "STATE_EXPIRED" in lab.run("jobs", "cut", "-o", "json"))

        with pytest.raises(remuda.LeaseLost, match="may have expired"):
            lose_lease()
        link.is_up.set()
