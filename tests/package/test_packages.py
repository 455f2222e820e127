"""Installs and removes the Debian package and the tar archive on one machine."""

import shutil

from containers import Container, find_package
from deployment import AGENT, SERVER
from remuda_testbed import until

CONFIGURE_REPLICA = """sed -i 's/^#cluster = .*/cluster = ["1=127.0.0.1:7401,7400"]/' /etc/remuda/server.toml"""
CONFIGURE_AGENT = r"""
    sed -i 's/^#endpoints = .*/endpoints = ["127.0.0.1:7400"]/; s/^#\(\[\[workers\]\]\|pool = \)/\1/' \
        /etc/remuda/agent.toml
"""


def list_files(container: Container) -> set[str]:
    """Return all paths except logs, caches and the state of the package manager."""
    ignored = ("/var/lib/dpkg/", "/var/lib/apt/", "/var/log/", "/var/cache/", "/var/tmp/", "/tmp/", "/root/")
    return {path for path in container.run("find / -xdev").splitlines() if not path.startswith(ignored)}


def test_services_do_not_start_without_settings(debian: Container) -> None:
    debian.install()
    assert int(debian.run("dpkg-query --show --showformat '${Installed-Size}' remuda")) > 1000
    debian.run("systemd-analyze verify --man=no remuda-{server,agent,hosts@ci,runners@ci}.service")

    for unit in (SERVER, AGENT):
        assert (debian.show(unit, "ActiveState"), debian.show(unit, "UnitFileState")) == ("inactive", "disabled")
        assert not debian.succeeds(f"systemctl start {unit}")
        # If systemd were going to try again, the state would be "activating".
        assert (debian.show(unit, "ActiveState"), debian.show(unit, "ExecMainStatus")) == ("failed", "2")
        assert "must be set" in debian.run(f"journalctl --sync; journalctl --unit {unit}")


def test_removal_ends_jobs_and_keeps_data(debian: Container) -> None:
    before = list_files(debian)
    debian.install()
    debian.run(f"{CONFIGURE_REPLICA}\n{CONFIGURE_AGENT}\nsystemctl enable --now {SERVER} {AGENT}")
    debian.run("remuda pool create ci; remuda run --pool ci --wait 3m --detach -- sleep 1000")
    find_job = "grep -qsx sleep /proc/[0-9]*/comm"
    until(lambda: debian.succeeds(find_job))
    settings = debian.run("cksum /etc/remuda/*")

    def leftovers() -> set[str]:
        assert debian.path("/var/lib/remuda/replica/replica/log").exists()
        return {path for path in list_files(debian) - before if not path.startswith("/var/lib/remuda")}

    debian.run("apt-get remove --yes remuda")
    until(lambda: not debian.succeeds(find_job))
    assert leftovers() == {"/etc/remuda", "/etc/remuda/server.toml", "/etc/remuda/agent.toml"}

    debian.install()
    assert debian.run("cksum /etc/remuda/*") == settings

    debian.run("apt-get purge --yes remuda")
    assert leftovers() == set()


def test_archive_can_be_installed_twice(debian: Container) -> None:
    shutil.copy(find_package(pattern="*.tar.gz"), debian.path("/root"))
    instructions = debian.run("tar -xzOf remuda-*.tar.gz share/doc/remuda/INSTALL | sed -n 's/^    //p'")
    debian.run(f"groupadd remuda; umask 077\n{instructions}")
    debian.run(CONFIGURE_REPLICA)
    settings = debian.run("cksum /etc/remuda/*")

    debian.run(instructions)
    debian.run(f"systemctl start {SERVER}")
    until(lambda: debian.succeeds("remuda cluster status"))
    assert debian.run("command -v remuda") == "/usr/local/bin/remuda"

    # The package keeps the settings that it finds, and warns that the archive's executable takes precedence.
    assert "warning: the services and your shell start /usr/local/bin/remuda" in debian.install()
    assert debian.run("cksum /etc/remuda/*") == settings
    before = debian.show(SERVER, "InvocationID")
    debian.install()
    assert debian.show(SERVER, "InvocationID") == before
