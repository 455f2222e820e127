"""Jobs that must succeed while a test disrupts the cluster."""

import threading
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from installation import TIMEOUT, Installation

RUN = ["run", "--pool", "ci", "--wait", "5m"]
# The seconds between two short jobs, which leave most of the CPU to Kubernetes.
PAUSE = 1


@contextmanager
def long_job(site: Installation) -> Iterator[str]:
    """Keep one job running throughout the block, and check that it then succeeds. Yield the name of its pod."""
    name = f"long-{uuid.uuid4().hex[:8]}"
    script = 'echo "$(hostname) started"; until [ -e go ]; do sleep 1; done; echo finished'
    job = site.spawn(name, site.executable, *RUN, "--job", name, "--", "sh", "-c", script)
    job.says(" started\n", TIMEOUT)

    yield job.log.read_text().partition(" started\n")[0].splitlines()[-1]

    assert job.poll() is None, job.log.read_text()
    # The status is ignored, because the job's lease may end before this command does.
    print(site.try_run("exec", name, "--", "touch", "go").stderr)
    assert job.wait(TIMEOUT) == 0, job.log.read_text()
    assert "finished\n" in job.log.read_text()


@contextmanager
def short_jobs(site: Installation) -> Iterator[None]:
    """Run one job after another during the block, and one after it. Check that all succeed without a retry."""
    done = threading.Event()

    def run_jobs() -> int:
        count = 0
        while True:
            is_last = done.wait(PAUSE)
            count += 1
            assert site.run(*RUN, "--", "echo", str(count), timeout=TIMEOUT) == f"{count}\n"
            if is_last:
                return count

    with ThreadPoolExecutor() as executor:
        result = executor.submit(run_jobs)
        try:
            yield
        finally:
            done.set()
        print(f"{result.result()} short jobs succeeded")
