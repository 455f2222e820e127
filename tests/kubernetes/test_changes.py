"""The manual's procedures for changing a running cluster."""

import socket
import ssl

from installation import REPLICAS, TIMEOUT, WORKERS, Installation, is_ready
from jobs import RUN, long_job, short_jobs
from remuda_testbed import until


def test_rollout_of_new_settings(site: Installation) -> None:
    before = site.pod_ids(REPLICAS) | site.pod_ids(WORKERS)
    site.edit("agent.toml", "[[workers]]", '[[workers]]\nenv = { GREETING = "changed" }')

    with short_jobs(site), long_job(site):
        site.follow("Change settings")
        site.wait_until_healthy()

    site.wait_for_free_workers()
    assert before.isdisjoint(site.pod_ids(REPLICAS) | site.pod_ids(WORKERS))
    assert site.run(*RUN, "--", "printenv", "GREETING") == "changed\n"


def test_rollout_of_bad_settings_stops(site: Installation) -> None:
    workers = site.pods(WORKERS).keys()
    mistakes = [("remuda.yml", "required =", "require ="), ("agent.toml", 'pool = "ci"', 'pool = "missing"')]

    with long_job(site), short_jobs(site):
        for name, right, wrong in mistakes:
            site.edit(name, right, wrong)
        site.shell("kubectl apply -k .")
        site.kubectl("rollout restart statefulset/remuda")
        until(lambda: "access.require" in site.try_kubectl("logs remuda-2").stdout, TIMEOUT, "the replica's error", 2)
        (added,) = until(lambda: site.pods(WORKERS).keys() - workers, TIMEOUT, "a new worker pod")
        until(lambda: "missing" in site.try_kubectl(f"logs {added}").stdout, TIMEOUT, "the agent's error", 2)

        assert "timed out" in site.try_kubectl("rollout status deployment/remuda-workers --timeout 15s").stderr
        assert {name for name, pod in site.pods(WORKERS).items() if is_ready(pod)} == workers
        assert all(is_ready(site.pods(REPLICAS)[name]) for name in ["remuda-0", "remuda-1"])

        for name, right, wrong in mistakes:
            site.edit(name, wrong, right)
        site.shell("kubectl apply -k .")
        site.kubectl("delete pod remuda-2")
        site.kubectl("rollout status statefulset/remuda")


def test_five_replicas_and_back(site: Installation) -> None:
    grow, shrink = site.blocks("Change the number of replicas")

    with long_job(site), short_jobs(site):
        site.edit("kustomization.yml", "remuda, count: 3", "remuda, count: 5")
        site.shell(grow)
        site.wait_until_healthy(replicas=5)

        # Applying the manifests again must keep the new members.
        site.follow("Change settings")
        site.wait_until_healthy(replicas=5)

        # The hardest replica to remove is the leader.
        (last,) = (member for member, pod in site.members().items() if pod == "remuda-4")
        site.run("cluster", "transfer", "--to", last)
        site.edit("kustomization.yml", "remuda, count: 5", "remuda, count: 3")
        site.shell(shrink)
        site.wait_until_healthy()


def test_renewed_certificate_needs_no_restart(site: Installation) -> None:
    context = ssl.create_default_context(cafile=site.directory / "certs/ca.pem")
    before = site.pod_ids(REPLICAS) | site.pod_ids(WORKERS)
    addresses = [pod["status"]["podIP"] for pod in site.pods(REPLICAS).values()]

    def has_new_name(address: str) -> bool:
        with socket.create_connection((address, 7400), timeout=60) as connection:
            try:
                context.wrap_socket(connection, server_hostname="lb.example").close()
            except ssl.SSLCertVerificationError:
                return False
        return True

    assert not any(map(has_new_name, addresses))
    with short_jobs(site):
        site.follow("Renew the certificate")
        until(lambda: all(map(has_new_name, addresses)), TIMEOUT, "the new certificate")
    assert site.pod_ids(REPLICAS) | site.pod_ids(WORKERS) == before
