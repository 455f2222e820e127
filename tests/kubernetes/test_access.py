"""The installation requires TLS and accounts, and gives its pods and jobs no more access than the manual says."""

from installation import REPLICAS, WORKERS, Installation
from jobs import RUN


def test_clients_need_tls_and_an_account(site: Installation) -> None:
    command = ["--endpoints", "remuda-0.remuda.remuda.svc:7400", "pool", "list"]
    assert "TLS_FAILED" in site.try_run(*command).stderr
    assert "TOKEN_NEEDED" in site.try_run("--ca", "certs/ca.pem", *command).stderr


def test_certificate_covers_the_names_of_the_service(site: Installation) -> None:
    for name in ["remuda.remuda.svc", "remuda.remuda.svc.cluster.local", "remuda-0.remuda.remuda.svc.cluster.local"]:
        result = site.try_run("--ca", "certs/ca.pem", "--endpoints", f"{name}:7400", "pool", "list")
        assert "TOKEN_NEEDED" in result.stderr


def test_pods_have_no_token_for_the_kubernetes_api(site: Installation) -> None:
    for pod in (site.pods(REPLICAS) | site.pods(WORKERS)).values():
        assert not [volume for volume in pod["spec"]["volumes"] if "projected" in volume]


def test_jobs_cannot_read_the_join_token(site: Installation) -> None:
    assert site.run(*RUN, "--", "id", "-u") != "0\n"
    assert "Permission denied" in site.try_run(*RUN, "--", "wc", "-c", "/etc/remuda-join/token").stderr


def test_replaced_join_token(site: Installation) -> None:
    (install,) = site.blocks("Install")
    site.run("account", "remove", "workers")
    site.kubectl("delete secret remuda-join")

    # This also repeats the steps around the one that creates the token, which must be harmless.
    site.shell(install[install.index("kubectl apply") :])
    site.kubectl(f"delete pods --selector app.kubernetes.io/name={WORKERS}")
    site.wait_for_free_workers()


def test_pod_security_levels(site: Installation) -> None:
    def violations(level: str) -> str:
        result = site.try_kubectl(f"label --dry-run=server namespace remuda pod-security.kubernetes.io/enforce={level}")
        assert result.returncode == 0, result
        return result.stderr

    assert violations("baseline") == ""
    assert "remuda-workers" in violations("restricted")
    assert "remuda-0" not in violations("restricted")
