"""Broken pods do not replace working ones, and used-up workers are replaced without an operator."""

from installation import TIMEOUT, WORKERS, Installation, is_ready
from jobs import RUN, short_jobs
from remuda_testbed import until


def test_rollout_of_broken_pods_stops(site: Installation) -> None:
    old_pods = site.pods(WORKERS).keys()
    volume = "emptyDir: {}"
    small_volume = "emptyDir: {medium: Memory, sizeLimit: 200Mi}"

    with short_jobs(site):
        site.edit("workers.yml", volume, small_volume)
        site.shell("kubectl apply -k .")
        until(lambda: "DISK_LOW" in site.run("worker", "list"), TIMEOUT, "the new worker to fail its checks", 2)

        assert "timed out" in site.try_kubectl("rollout status deployment/remuda-workers --timeout 30s").stderr
        assert {name for name, pod in site.pods(WORKERS).items() if is_ready(pod)} == old_pods

    site.edit("workers.yml", small_volume, volume)
    site.shell("kubectl apply -k .")
    site.wait_for_free_workers()
    assert site.pods(WORKERS).keys() == old_pods


def test_retired_workers_are_replaced(site: Installation) -> None:
    site.run("pool", "update", "ci", "--set", "max_uses=2")
    # These files are outside the workers' directories, so no cleaning removes them.
    leftovers = "/leftover /var/lib/remuda/agent/leftover"
    for pod in site.pods(WORKERS):
        site.kubectl(f"exec {pod} -- touch {leftovers}")

    for number in range(20):
        assert site.run(*RUN, "--job", f"limited-{number}", "--", "echo", "ran", timeout=TIMEOUT) == "ran\n"

    workers = [job["worker"] for job in site.query("jobs")["jobs"] if job["jobId"].startswith("limited-")]
    assert len(workers) == 20
    assert max(map(workers.count, workers)) == 2

    site.run("pool", "update", "ci", "--set", "max_uses=0")
    site.wait_for_free_workers()
    site.run("needs")
    for pod in site.pods(WORKERS):
        assert site.try_kubectl(f"exec {pod} -- ls {leftovers}").stderr.count("No such file") == 2
