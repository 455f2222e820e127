"""Runs the operators' examples that need only a local cluster, and checks that all other examples are still accepted."""

import re
import shlex
from itertools import pairwise

import pytest

import release
from remuda_testbed import until

AGENT = """
endpoints = ["127.0.0.1:7400"]
state_dir = "vm-2"
workers = [{ pool = "ci", name = "w1", labels.host = "vm-2" }, { pool = "ci", name = "w2", labels.host = "vm-2" }]
"""


def test_pools_and_maintenance(reader):
    reader.open("operations/pools.md")
    assert 'ttl = "45s"' in reader.run("pool create")
    reader.save("pools.toml")
    reader.shell("remuda pool update ci --set lease.ttl=1m; remuda pool apply -f pools.toml")
    assert reader.query("pool get ci")["pool"]["spec"]["lease"]["ttl"] == "45s"

    reader.open("operations/maintenance.md")
    reader.shell(f"remuda agent --config {reader.machine.file('agent.toml', AGENT)} --set commands=false &")
    reader.wait_for("ci/w2", "AVAILABLE")
    reader.wait_until_idle()
    reader.type("# waits until")
    assert reader.attempt("remuda acquire --pool ci --wait 0s")[0] == 5
    reader.type("uncordon --host vm-2")

    # Each call of this `ssh` prints another boot id.
    reader.script("bin/ssh", 'echo "$@" >>ssh-calls; wc -l <ssh-calls')
    reader.machine.file("hosts.txt", "vm-2\n")
    reader.run("xargs")
    assert "vm-2 sudo systemctl reboot\n" in reader.read("ssh-calls")

    reader.shell("export USER=bob; remuda worker maintenance --host vm-2 --reason reboot; USER=ann")
    reader.run('--reason "bad disk"')
    reader.shell("USER=bob")
    assert "skipped vm-2" in reader.attempt(reader.block("xargs"))[1]
    reader.run("worker resume")
    reader.wait_for("ci/w2", "AVAILABLE")
    reader.wait_for("ci/w1", "MAINTENANCE")

    reader.open("operations/troubleshooting.md")
    until(lambda: reader.attempt(reader.block("remuda needs"))[0] == 0, what="the cluster to be healthy")


@pytest.mark.parametrize("dev_flags", ["--secure --data-dir dev"])
def test_backups_and_accounts(reader):
    reader.shell("export REMUDA_CACERT=dev/certs/ca.pem REMUDA_TOKEN_FILE=dev/admin.token; remuda pool create ci")
    reader.open("operations/backups.md")
    reader.run("backup save")
    reader.shell("truncate --size 1000 remuda.tar")
    assert reader.attempt(reader.line("backup check"))[0] != 0

    reader.open("operations/security.md")
    reader.run("account create alice")
    reader.shell("unset REMUDA_CACERT REMUDA_TOKEN_FILE")
    assert [pool["name"] for pool in reader.query("pool list")["pools"]] == ["pools/ci"]
    assert reader.attempt("remuda pool update ci --set lease.ttl=1m")[0] == 6


def command_lines(page):
    """Yield the arguments of each `remuda` command in a page's shell examples, up to any `--`."""
    scripts = [release.without_prompts(block) for block in release.blocks(page, "sh", "console")]
    # Text blocks include the help texts, whose examples are indented.
    scripts += re.findall(r"(?m)^  (?:.*\\\n)*.*", "".join(release.blocks(page, "text")))

    # A command begins a line, or follows an operator or a wrapper. It ends at an operator or comment that is not quoted.
    start = r"(?:^|[|;(]|&&|\s--|\bsudo(?: -u \w+)?|\buntil) *remuda "
    word = r"""(?:'[^'\n]*'|"[^"\n]*"|[^\s'"|&;<>()#])+"""
    for script in scripts:
        for arguments in re.findall(rf"(?m){start}((?:(?!-- ){word} *)+)", script.replace("\\\n", "")):
            yield tuple(shlex.split(arguments))


def test_every_command_line_is_accepted(reader):
    commands = {command for page in reader.manual.rglob("*.md") for command in command_lines(page)}
    assert len(commands) > 150
    for command in sorted(commands):
        # Remuda checks the arguments before `--help`, and runs nothing.
        assert "Usage:" in reader.machine.run(*command, "--help")
        if command[:2] in (("pool", "create"), ("pool", "update")):
            settings = [f"--set={value}" for flag, value in pairwise(command) if flag == "--set"]
            # The other `root` settings are valid only in a pool that has one of these two.
            root = ["--set=root.from=host"] if re.search(r"root\.(?!from|image)", str(settings)) else []
            reader.machine.run("pool", "create", "example", "--dry-run", *root, *settings)


def test_every_example_of_settings_is_accepted(reader):
    # `--check` also reads the files that the settings name, so this directory replaces those of a real host.
    reader.shell("""remuda cert ca; remuda cert replica 10.0.0.1
        (cd certs; mv 10.0.0.1.pem replica.pem; mv 10.0.0.1.key replica.key; mkdir -p .cargo/bin .rustup)""")
    examples = [example for page in reader.manual.rglob("*.md") for example in release.blocks(page, "toml")]
    assert len(examples) > 20

    for example in examples:
        # Fragments get the settings that every file of their kind needs.
        if "[dependencies]" in example:
            continue
        if re.search(r"(?m)^\[+pool", example):
            command, required = "pool apply --dry-run -f", {"[[pool]]": '[[pool]]\nname = "example"'}
        elif "data_dir" in example:
            command, required = "server --check --config", {}
        else:
            command, required = "agent --check --config", {line.split()[0]: line for line in AGENT.strip().split("\n")}

        header = "".join(f"{lines}\n" for key, lines in required.items() if key not in example)
        text = header + re.sub(r"/etc/remuda|/var/lib/remuda|/home/ci", f"{reader.directory}/certs", example)
        reader.machine.run(*command.split(), reader.machine.file("example.toml", text))
