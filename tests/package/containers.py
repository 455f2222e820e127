"""Debian containers with systemd, SSH and sudo, on a private network.

`./test` provides the namespaces, a control group and an empty /run, which holds the containers' disks.
"""

import os
import re
import shutil
import signal
import subprocess
from contextlib import ExitStack, suppress
from functools import cache
from pathlib import Path

from remuda_testbed import until

# The ordinary user who follows the manual. This user can log in to every container and use sudo there.
USER = "alice"
# How many seconds a script may take. Some install a package on four containers.
TIMEOUT = 600
ADDRESSES = {
    "replica-1": "10.0.0.1",
    "replica-2": "10.0.0.2",
    "replica-3": "10.0.0.3",
    "host-1": "10.0.0.11",
    "host-2": "10.0.0.12",
    "laptop": "10.0.0.100",
    "builder": "10.0.0.101",
}
BASE = Path("/run/debian")
# The signal that makes systemd do the same as `systemctl reboot`.
REBOOT_SIGNAL = signal.SIGRTMIN + 5


def shell(script: str) -> None:
    """Run a script outside the containers."""
    subprocess.run(["bash", "-ec", script], check=True, timeout=TIMEOUT)


def find_package(release: str | None = None, pattern: str = "*.deb") -> Path:
    """Return the package of an earlier release, or by default the one under test."""
    directory = Path(os.environ["REMUDA_TEST_RELEASES"], release) if release else os.environ["REMUDA_TEST_PACKAGES"]
    [package] = Path(directory).glob(pattern)
    return package


def prepare() -> None:
    """Create the network, and the file system that all containers start from."""
    assert "REMUDA_TEST_GROUP" in os.environ, "run these tests with tests/package/test"
    shell(f"""
        ip link add switch up type bridge
        mkdir {BASE}; cd {BASE}
        tar --extract --numeric-owner --file "$REMUDA_TEST_SYSTEM"
        : >etc/machine-id
        rm -f etc/resolv.conf etc/systemd/system/timers.target.wants/*

        chroot . useradd --create-home --shell /bin/bash {USER}
        echo '{USER} ALL=(ALL) NOPASSWD: ALL' >etc/sudoers.d/{USER}
        chroot . runuser -u {USER} -- sh -ec '
            mkdir ~/.ssh; cd ~/.ssh
            ssh-keygen -q -t ed25519 -N "" -f id_ed25519
            echo KexAlgorithms curve25519-sha256 >config  # The default takes much more CPU time.
            cp id_ed25519.pub authorized_keys
            echo "* $(cat /etc/ssh/ssh_host_ed25519_key.pub)" >known_hosts'
    """)
    hosts = {"localhost": "127.0.0.1", **ADDRESSES}
    (BASE / "etc/hosts").write_text("".join(f"{address} {name}\n" for name, address in hosts.items()))


class Container:
    """A running Debian, which is destroyed when `cleanup` closes."""

    def __init__(self, name: str, cleanup: ExitStack, image: Path = BASE) -> None:
        self.name = name
        self.disk = Path("/run/disks", name)
        self.group = Path(os.environ["REMUDA_TEST_GROUP"], name)
        shell(f"""
            mkdir -p {self.group} {self.disk}/{{root,upper,work}}; cd {self.disk}
            mount -t overlay -o lowerdir={image},upperdir=upper,workdir=work overlay root
            echo {name} >root/etc/hostname

            ip netns add {name}
            ip link add {name} up master switch type veth peer name eth0 netns {name}
            ip -netns {name} address add {ADDRESSES[name]}/24 dev eth0
            ip -netns {name} link set eth0 up
        """)

        boot = Path(__file__).with_name("boot")
        self.process = subprocess.Popen(["nsenter", f"--net=/run/netns/{name}", boot, self.path("/"), self.group])
        cleanup.callback(self._destroy)
        until(self._has_booted, TIMEOUT, f"{name} to boot")

    def _destroy(self) -> None:
        try:
            # pytest shows this output only if the test has failed.
            journal = self.try_run("journalctl --quiet --lines 40 --unit 'remuda-*'")
            print(f"--- Journal of {self.name}\n{journal.stdout}")
        finally:
            (self.group / "cgroup.kill").write_text("1")
            self.process.wait(TIMEOUT)
            until(lambda: "populated 0" in (self.group / "cgroup.events").read_text(), what=f"{self.name} to stop")
            shell(f"ip link delete {self.name}; ip netns delete {self.name}; umount {self.disk}/root")
            shutil.rmtree(self.disk)

    def _init_pid(self) -> int | None:
        """Return the process id of systemd, or `None` while it is not running."""
        pids = [int(pid) for file in self.group.glob("*/init.scope/cgroup.procs") for pid in file.read_text().split()]
        # The children of systemd start in its group, so choose the process whose innermost id is 1.
        for pid in pids:
            with suppress(FileNotFoundError, ProcessLookupError):
                if re.search(r"^NSpid:.*\t1$", Path(f"/proc/{pid}/status").read_text(), re.MULTILINE):
                    return pid
        return None

    def _has_booted(self) -> bool:
        """Return `True` once systemd has started all enabled services."""
        assert self.process.poll() is None, f"{self.name} cannot boot"
        return self.succeeds("systemctl is-active multi-user.target")

    def reboot(self) -> None:
        """Shut down in an orderly way, and wait until the next boot is complete."""
        # No command may run in the container meanwhile. systemd ends a shutdown by suspending all processes, and
        # nsenter then suspends itself, so that it never reaps its child and the container cannot exit.
        pid = until(self._init_pid)
        os.kill(pid, REBOOT_SIGNAL)
        until(lambda: self._init_pid() not in {None, pid}, TIMEOUT, f"{self.name} to shut down")
        until(self._has_booted, TIMEOUT, f"{self.name} to boot")

    def command(self, script: str, user: str = "root") -> list[str]:
        """Return the command that runs a script in the user's home directory, and stops it at the first error."""
        pid = until(self._init_pid, what=f"systemd on {self.name}")
        enter = ["nsenter", f"--target={pid}", "--all", "--root", "--wd"]
        switch_user = ["setpriv", f"--reuid={user}", f"--regid={user}", "--init-groups", "--reset-env"]
        return [*enter, *switch_user, "bash", "-euo", "pipefail", "-c", f"cd\n{script}"]

    def try_run(self, script: str, user: str = "root") -> subprocess.CompletedProcess[str]:
        """Run a script with nobody to respond to its questions, and return its status and output."""
        command = self.command(script, user)
        return subprocess.run(command, input="", capture_output=True, text=True, check=False, timeout=TIMEOUT)

    def run(self, script: str, user: str = "root") -> str:
        """Run a script, check that it succeeds, and return its standard output."""
        result = self.try_run(script, user)
        assert result.returncode == 0, f"{self.name}: {script}\n{result.stdout}{result.stderr}"
        return result.stdout.strip()

    def succeeds(self, script: str) -> bool:
        """Run a script as root, and return `True` if it exits with status 0."""
        return self.try_run(script).returncode == 0

    def path(self, path: str) -> Path:
        """Return the location of one of the container's files, as seen from outside."""
        return self.disk / "root" / path.lstrip("/")

    def write(self, path: str, text: str, mode: int = 0o644) -> None:
        """Write a file, and create its directory if needed."""
        file = self.path(path)
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
        file.chmod(mode)

    def install(self, release: str | None = None) -> str:
        """Install or reinstall a package, and return the output of apt."""
        shutil.copyfile(find_package(release), self.path("/var/tmp/remuda.deb"))
        return self.run("apt-get install --yes --quiet -o Dpkg::Use-Pty=0 --reinstall /var/tmp/remuda.deb 2>&1")

    def show(self, unit: str, name: str) -> str:
        """Return a property of a systemd unit."""
        return self.run(f"systemctl show --value --property {name} {unit}")

    def override(self, unit: str, settings: str) -> None:
        """Add settings to a unit's [Service] section."""
        self.write(f"/etc/systemd/system/{unit}.service.d/override.conf", f"[Service]\n{settings}\n")
        self.run("systemctl daemon-reload")


@cache
def image_with_package(release: str | None) -> Path:
    """Return a file system with a package installed. Unpacking it in every container would take most of the time."""
    image = Path(f"/run/debian-with-{release or 'current'}")
    with ExitStack() as cleanup:
        builder = Container("builder", cleanup)
        builder.install(release)
        shell(f"cp -a {builder.path('/')} {image}; cd {image}; : >etc/machine-id; rm -rf var/{{log/journal,tmp}}/*")
    return image
