"""Container images and jobs without a network, against Debian's docker-registry on the loopback interface."""

import base64
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import remuda
from remuda._image import label_value, stored_login
from remuda._logins import default_files
from remuda_testbed import Dev

LOGIN_CASES = json.loads((Path(__file__).parents[2] / "registry_logins.json").read_text())
PUSH = Path(__file__).parents[4] / "tests/cli/images/push.py"
# The bcrypt hash of the password `ann-secret-1`.
HTPASSWD = "ann:$2b$04$C.4RXvwvy0h9gCsx/Mp1zOBvdar7mucjCFbX2A0Gm3TqNDsri8f5G"


def start_registry(dev: Dev, name: str, settings: dict[str, object]) -> str:
    port = next(dev.ports)
    storage = {"filesystem": {"rootdirectory": str(dev.directory / "storage")}}
    config = json.dumps({"version": 0.1, "storage": storage, "http": {"addr": f"127.0.0.1:{port}"}} | settings)
    dev.spawn(name, "docker-registry", "serve", dev.file(f"{name}.yml", config)).says("listening on")
    return f"localhost:{port}"


@pytest.fixture
def images(tmp_path: Path) -> Iterator[tuple[remuda.Client, str, str]]:
    """Provide a client of a cluster with fresh roots, and the names of a public and a private image."""
    if not os.environ.get("REMUDA_TEST_EXECUTABLE") or os.geteuid() != 0:
        pytest.skip("images need root and REMUDA_TEST_EXECUTABLE")
    if not all(map(shutil.which, ["docker-registry", "busybox"])):
        assert not os.environ.get("CI"), "docker-registry or busybox is missing"
        pytest.skip("docker-registry or busybox is missing")

    (tmp_path / "system/bin").mkdir(parents=True)
    with Dev(f"--root={tmp_path}/system") as dev, remuda.connect(dev.endpoints) as client:
        login = {"htpasswd": {"realm": "test", "path": str(dev.file("htpasswd", HTPASSWD))}}
        public = start_registry(dev, "public", {})
        private = start_registry(dev, "private", {"auth": login})
        push = [sys.executable, PUSH, "--registry", public, "--env", "A=image", "ci:1", "base", "file version one"]
        subprocess.run(push, check=True, capture_output=True)
        yield client, f"{public}/ci:1", f"{private}/ci:1"


def test_commands_run_in_the_image(
    images: tuple[remuda.Client, str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    client, public, private = images
    with client.lease_all(2, image=public, network="none", wait=60) as workers:
        for worker in workers:
            script = "echo $A $(cat /version; ls /sys/class/net)"
            assert worker.run(script, shell=True, capture_output=True, text=True).stdout == "image one lo\n"

    refusals = {public + "x": "IMAGE_NOT_FOUND", private: "IMAGE_ACCESS_DENIED", "localhost/Ü": "INVALID_FIELD"}
    for image, reason in refusals.items():
        with pytest.raises(remuda.Error) as raised:
            client.lease(image=image, wait=60)
        assert raised.value.reason == reason

    auths = {private.partition("/")[0]: {"auth": base64.b64encode(b"ann:ann-secret-1").decode()}}
    (tmp_path / "auth.json").write_text(json.dumps({"auths": auths}))
    monkeypatch.setenv("REGISTRY_AUTH_FILE", str(tmp_path / "auth.json"))
    for auth in (True, ("ann", "ann-secret-1")):
        # Both workers are needed, so the failures above must have returned theirs.
        with client.lease_all(2, image=private, registry_auth=auth, wait=10) as workers:
            assert workers[0].run(["cat", "/version"], capture_output=True).stdout == b"one\n"


def test_label_is_the_same_as_the_command_lines() -> None:
    for name in ("python:3.12", "docker.io/library/python:3.12", "index.docker.io/python:3.12"):
        assert label_value(name) == "python-3.12-9f39de"


@pytest.mark.parametrize("case", LOGIN_CASES, ids=lambda case: case["name"])
def test_finds_the_logins_of_docker_and_podman(
    case: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, contents in case["files"].items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(contents if isinstance(contents, str) else json.dumps(contents))
    for name in ("REGISTRY_AUTH_FILE", "DOCKER_CONFIG", "XDG_CONFIG_HOME"):
        monkeypatch.delenv(name, raising=False)
    for name, path in {"HOME": "", "XDG_RUNTIME_DIR": "run", **case.get("env", {})}.items():
        monkeypatch.setenv(name, str(tmp_path / path))
    for image, expected in case["logins"].items():
        if ":" in expected:
            assert ":".join(stored_login(image)) == expected, image
        else:
            with pytest.raises(remuda.Error, match=expected):
                stored_login(image)


def test_podmans_file_is_found_without_a_runtime_directory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("XDG_RUNTIME_DIR", raising=False)
    assert Path(f"/run/containers/{os.getuid()}/auth.json") in default_files()


def test_stored_login_can_come_from_a_credential_helper(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    helper = tmp_path / "docker-credential-test"
    helper.write_text("""#!/bin/sh
        [ "$(cat)" = https://index.docker.io/v1/ ] || { echo credentials not found; exit 1; }
        echo '{"Username": "ann", "Secret": "hub"}'""")
    helper.chmod(0o755)
    (tmp_path / "config.json").write_text('{"auths": {"https://index.docker.io/v1/": {}}, "credsStore": "test"}')
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    monkeypatch.delenv("REGISTRY_AUTH_FILE", raising=False)
    for name in ("HOME", "XDG_RUNTIME_DIR", "XDG_CONFIG_HOME"):
        monkeypatch.setenv(name, str(tmp_path))
    assert stored_login("acme/ci") == ("ann", "hub")
    with pytest.raises(remuda.Error, match="docker login localhost"):
        stored_login("localhost/ci")
