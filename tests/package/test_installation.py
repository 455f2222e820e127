"""Sets up, grows and restores clusters with the manual's commands."""

from contextlib import ExitStack

from containers import USER, Container
from deployment import AGENT, INSTALLATION, SERVER, Deployment, procedure
from remuda_testbed.manual import code_blocks, read_page

# The most commands that the installation page may need, up to and including the first job.
MAX_INSTALL_COMMANDS = 10


def test_installation_is_secure_and_repeatable(cluster: Deployment) -> None:
    assert len(INSTALLATION.splitlines()) <= MAX_INSTALL_COMMANDS
    cluster.wait_until_healthy()
    assert len(cluster.query("cluster status")["replicas"]) == 3
    for container, unit in cluster.services:
        assert container.show(unit, "UnitFileState") == "enabled"

    anonymous = "remuda --endpoints 10.0.0.1:7400 pool list"
    assert "TLS_FAILED" in cluster.laptop.try_run(anonymous, USER).stderr
    assert "TOKEN_NEEDED" in cluster.laptop.try_run(f"{anonymous} --ca .config/remuda/ca/prod/ca.pem", USER).stderr

    def checksums() -> list[str]:
        return [container.run("cksum /etc/remuda/*") for container, _ in cluster.services]

    invocations = cluster.invocations()
    files = checksums()
    with cluster.long_job("repeat"):
        cluster.set_up()
        assert checksums() == files

        # The page advises deleting these files.
        cluster.run("rm *.bundle hosts.invite")
        cluster.set_up()
        assert checksums()[:3] == files[:3]

        cluster.run(procedure("certificates", "## Renew certificates"))
        assert set(checksums()[:3]).isdisjoint(files)
    assert cluster.invocations() == invocations


def test_grown_cluster_works_without_its_first_replica(cleanup: ExitStack) -> None:
    cluster = Deployment(cleanup)
    cluster.set_up_one_replica()
    # `init` updates the operator's own login, but a colleague's has to learn the new replicas.
    cluster.run("remuda account create bob --role client --invite | remuda login bob -")

    with cluster.load("grow"):
        cluster.run(procedure("replicas", "### Add replicas"))
        cluster.wait_for("remuda cluster status --check")
        cluster.run("remuda --cluster bob pool list")
        cluster.replicas[0].run(f"systemctl stop {SERVER}")

        # There are more jobs than workers, so the agent must report cleanings to the remaining replicas.
        for _ in range(5):
            assert cluster.job("echo hello") == "hello"

    cluster.host.reboot()
    cluster.run("remuda --cluster bob run --pool ci --wait 3m -- true")


def test_replica_without_its_data_is_replaced(cluster: Deployment) -> None:
    def replica_ids() -> set[str]:
        return {replica["id"] for replica in cluster.query("cluster status")["replicas"]}

    cluster.wait_until_healthy()
    before = replica_ids()
    with cluster.load("set-aside"):
        cluster.replicas[2].run(code_blocks(read_page("operations/troubleshooting.md"), "## Set data aside")[0], USER)
        cluster.wait_for("remuda cluster status --check | grep -E '^[0-9]{4,} +follower'")
    assert len(replica_ids() - before) == 1


def test_join_on_one_machine_with_a_strict_umask(debian: Container) -> None:
    def run(script: str) -> str:
        return debian.run(f"umask 077\n{script}")

    # An administrator has created the group, and an agent that root once started by hand has created the directory.
    run("groupadd remuda; mkdir /var/lib/remuda")
    debian.install()
    run("""
        remuda cluster init prod 127.0.0.1
        remuda join 127.0.0.1.bundle
        remuda account create me --role admin --invite | remuda login prod -
        remuda --cluster prod pool create ci
        remuda --cluster prod account create hosts --role join --pools ci --invite --out hosts.invite
        remuda join hosts.invite --workers 2
    """)
    assert run("stat -c '%U %a' /etc/remuda/{replica.key,join.token}") == "remuda 600\nroot 600"

    # Only new settings restart the agent.
    before = debian.show(AGENT, "InvocationID")
    run("remuda join hosts.invite")
    assert debian.show(AGENT, "InvocationID") == before
    run("remuda join hosts.invite --workers 3")
    run("until [ $(remuda --cluster prod worker list | grep -c Available) = 3 ]; do sleep 0.5; done")

    # The replica's user can read the data that root restores.
    run(f"""
        remuda --cluster prod backup save remuda.tar
        systemctl stop {SERVER}
        mv /var/lib/remuda/replica/replica /var/lib/remuda/replica/aside
        remuda cluster init prod
        remuda join 127.0.0.1.bundle --restore remuda.tar
    """)
    assert run("remuda --cluster prod run --pool ci --wait 3m -- echo restored") == "restored"

    # Nothing changes if a port is taken.
    settings = run(f"systemctl stop {AGENT}; cat /etc/remuda/agent.toml")
    refused = debian.try_run("remuda join hosts.invite --listen 127.0.0.1:7400")
    assert refused.returncode != 0
    assert "cannot listen on 127.0.0.1:7400" in refused.stderr
    assert run("cat /etc/remuda/agent.toml") == settings

    # Purging the package deletes the keys that `join` installed.
    run("apt-get purge --yes remuda")
    assert not debian.path("/etc/remuda").exists()
