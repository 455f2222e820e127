"""Runs the project's committed `release.yml` on Gitea in a fresh root, first with cold and then with warm caches."""

import hashlib
import json
import os
import re
import shutil
import subprocess
import time
import urllib.request
from pathlib import Path

import pytest

from gitea import Gitea
from remuda_testbed import until

CLONE = Path(__file__).parents[2]
# Build the Debian image locally, so that no registry is needed. Omit device files, which a fresh root cannot create.
PREPARE = """apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -qq --no-install-recommends \
docker.io iptables sudo jq debootstrap python3-venv && container=lxc debootstrap --variant=minbase bookworm /tmp/debian \
&& tar -C /tmp/debian -cf /opt/debian.tar ."""
START = """dockerd >/var/log/dockerd.log 2>&1 & until docker info >/dev/null 2>&1; do sleep .1; done
docker import /opt/debian.tar localhost/debian"""
# Turn off optimization, since only the workflow is under test.
QUICK = ["OPT_LEVEL=0", "LTO=off", "CODEGEN_UNITS=256", "DEBUG=0"]


def said(*words):
    return subprocess.run(words, cwd=CLONE, capture_output=True, text=True, check=True).stdout.strip()


def test_files_that_are_published_again_replace_those_of_the_last_time(farm, gitea):
    gitea.repository("boss/app")
    (dist := farm.directory / "dist").mkdir()
    where = {
        "GITHUB_API_URL": f"{gitea.url}/api/v1",
        "GITHUB_REPOSITORY": "boss/app",
        "GITHUB_REF_NAME": "v1",
        "no_proxy": "*",
    }
    for content in ["first", "the second"]:
        (dist / "remuda_1_all.deb").write_text(content)
        subprocess.run([CLONE / "packaging/publish", dist], env=os.environ | where | {"TOKEN": gitea.token}, check=True)
    [release] = gitea.api("repos/boss/app/releases")
    sizes = {asset["name"]: asset["size"] for asset in release["assets"]}
    assert (release["draft"], len(release["assets"]), sizes["remuda_1_all.deb"]) == (False, 2, len("the second"))


@pytest.mark.release
def test_a_tag_becomes_a_release(new_farm):
    farm = new_farm(workers=1)
    root = {"from": "host", "prepare": ["sh", "-c", PREPARE], "start": ["sh", "-c", START]}
    settings = "\n".join(f"{key} = {json.dumps(value)}" for key, value in root.items())
    farm.run(
        "pool",
        "apply",
        "-f",
        farm.file("pool.toml", f'[[pool]]\nname = "default"\ncache_bytes = "20GiB"\n[pool.root]\n{settings}'),
    )
    # A job with a network of its own does not reach the host's loopback.
    gitea = Gitea(farm, host=said("hostname", "-I").split()[0])
    for part in ["bin", "lib"]:
        shutil.copytree(Path(said("rustc", "--print", "sysroot")) / part, gitea.software / "rust" / part)
    url = gitea.repository("boss/remuda")
    tests = ".ci/deps && cargo test --release --package remuda-wire --lib"
    for name, value in {"RELEASE_TESTS": tests, "RELEASE_BASE": "localhost/debian"}.items():
        gitea.api(f"repos/boss/remuda/actions/variables/{name}", {"value": value})
    variables = ["PATH=/work/rust/bin:/usr/sbin:/usr/bin", *(f"CARGO_PROFILE_RELEASE_{setting}" for setting in QUICK)]
    options = ["--job-label=job-key=release", *(f"--env={one}" for one in variables)]
    engine = gitea.engine(farm, url, "--insecure", "--labels", "ubuntu-22.04", *options)
    tag = "v" + re.search(r'^version = "(.*)"', (CLONE / "Cargo.toml").read_text(), re.MULTILINE)[1]
    remote, compiled = url.replace("//", f"//boss:{gitea.token}@") + ".git", []
    for run in ["cold", "warm"]:
        commit = said(
            "git",
            "-c",
            "user.name=a",
            "-c",
            "user.email=a@example.com",
            "commit-tree",
            "-p",
            "HEAD",
            "-m",
            run,
            "HEAD^{tree}",
        )
        said("git", "push", "--force", remote, f"{commit}:refs/tags/{tag}")
        until(lambda: ("release", "in_progress") in gitea.jobs("boss/remuda"), 900)
        began = time.monotonic()
        gitea.ends("boss/remuda", *[("release", "success")] * (len(compiled) + 1), seconds=3600)
        compiled.append(gitea.output("boss/remuda").count("Compiling"))
        print(f"{run}: {time.monotonic() - began:.0f} s, {compiled[-1]} crates compiled")
    assert compiled[1] < compiled[0] / 5

    [release] = gitea.api("repos/boss/remuda/releases")
    files = {}
    for asset in release["assets"]:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(asset["browser_download_url"]) as answer:
            files[asset["name"]] = answer.read()
    print({name: len(content) for name, content in files.items()})
    sums = dict(reversed(line.split()) for line in files.pop("SHA256SUMS").decode().splitlines())
    assert sums == {name: hashlib.sha256(content).hexdigest() for name, content in files.items()}
    endings = ["-image.tar.gz", f"{os.uname().machine}.tar.gz", ".deb", ".whl"]
    assert [sum(name.endswith(ending) for name in files) for ending in endings] == [1] * 4
    assert (release["draft"], len(release["assets"])) == (False, 5)
    engine.stop()
    until(lambda: farm.jobs() == [("release", "succeeded")] * 2)
