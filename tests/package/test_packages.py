"""Installs and removes the Debian package and the tar archive on one machine."""

import re
import shutil
import subprocess
from pathlib import Path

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


def test_lintian_finds_no_errors() -> None:
    subprocess.run(["lintian", "--allow-root", "--fail-on", "error", find_package()], check=True)


def test_package_has_checksums_and_a_manual_without_dead_links(tmp_path: Path) -> None:
    root = tmp_path / "package"
    subprocess.run(["dpkg-deb", "--raw-extract", find_package(), root], check=True)
    subprocess.run(["md5sum", "--check", "--quiet", "DEBIAN/md5sums"], cwd=root, check=True)

    manual = root / "usr/share/doc/remuda"
    link = re.compile(r"\]\(([\w./-]+)[)#]")
    targets = {
        (page.parent / path).resolve() for page in manual.rglob("*.md") for path in link.findall(page.read_text())
    }
    assert manual / "examples/k8s/workers.yml" in targets
    assert [target for target in targets if not target.exists()] == []


def test_only_an_unedited_apparmor_profile_is_replaced(debian: Container) -> None:
    profile = debian.path("/etc/apparmor.d/remuda")
    template = debian.path("/usr/share/remuda/apparmor")
    debian.write("/etc/apparmor.d/abi/4.0", "")
    debian.install()
    shipped = template.read_text()

    for file in (profile, template):
        file.write_text("# an earlier release's profile\n")
    debian.install()
    assert profile.read_text() == shipped

    profile.write_text("# edited\n")
    assert "Keeping your /etc/apparmor.d/remuda" in debian.install()
    debian.run("apt-get remove --yes remuda")
    assert profile.read_text() == "# edited\n"
    debian.run("apt-get purge --yes remuda")
    assert not list(profile.parent.glob("remuda*"))


def test_services_do_not_start_without_settings(debian: Container) -> None:
    debian.install()
    assert int(debian.run("dpkg-query --show --showformat '${Installed-Size}' remuda")) > 1000
    debian.run("systemd-analyze verify --man=no remuda-{server,agent,traces,hosts@ci,runners@ci}.service")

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
    links = {f"/etc/systemd/system/multi-user.target.wants/{unit}.service" for unit in (SERVER, AGENT)}
    assert leftovers() == {"/etc/remuda", "/etc/remuda/server.toml", "/etc/remuda/agent.toml", *links}

    debian.install()
    assert debian.run("cksum /etc/remuda/*") == settings

    debian.run("apt-get purge --yes remuda")
    assert leftovers() == set()


def test_reinstalled_services_start_at_boot(debian: Container) -> None:
    debian.install()
    debian.run(f"{CONFIGURE_REPLICA}\n{CONFIGURE_AGENT}\nsystemctl enable --now {SERVER} {AGENT}")
    debian.run("remuda pool create ci; apt-get remove --yes remuda")
    debian.install()
    debian.reboot()
    assert debian.show(AGENT, "ActiveState") == "active"
    debian.run("remuda run --pool ci --wait 3m -- true")

    # A removal leaves the agent running if the machine's policy says so.
    before = debian.show(AGENT, "MainPID")
    debian.write("/usr/sbin/policy-rc.d", "#!/bin/sh\nexit 101\n", 0o755)
    debian.run("apt-get remove --yes remuda")
    assert debian.show(AGENT, "MainPID") == before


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
