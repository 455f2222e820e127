"""Chooses the fresh root of a lease: a container image, no network, or both.

Names are normalized as in `src/wire/image.rs`, so that all clients give jobs with the same image the same label. The
worker's agent validates them. A registry login is only sent to an agent over TLS or the loopback interface.
"""

import asyncio
import base64
import hashlib
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

from grpc import StatusCode

from remuda._execution import Execution
from remuda._lease import Lease, log
from remuda._output import Output, Sink
from remuda.agent.v1.execution_pb2 import PrepareRootRequest, RegistryLogin
from remuda.errors import Error, invalid

RegistryAuth = bool | tuple[str, str]

DOCKER_HUB = "docker.io"
DOCKER_HUB_ALIASES = ("index.docker.io", "registry-1.docker.io")
# The name under which `docker login` stores the login for Docker Hub.
DOCKER_HUB_LOGIN_KEY = "https://index.docker.io/v1/"
# The job label by which the cluster prefers workers that recently ran the same image.
IMAGE_LABEL = "image"
# The length of the readable part of that label, which leaves room for a hash in the 63 bytes of a label value.
LABEL_TEXT_LENGTH = 56


def _normalize_registry(registry: str) -> str:
    return DOCKER_HUB if registry.lower() in DOCKER_HUB_ALIASES else registry.lower()


def _split(image: str) -> tuple[str, str, str, str]:
    """Return the registry, repository, tag and digest of an image. One of the last two may be empty."""
    name, _, digest = image.partition("@")
    tag = "" if digest else "latest"
    if ":" in name.rpartition("/")[2]:
        name, _, tag = name.rpartition(":")
    first, slash, path = name.partition("/")
    has_registry = slash and (first == "localhost" or "." in first or ":" in first)
    registry, path = (_normalize_registry(first), path) if has_registry else (DOCKER_HUB, name)
    return registry, f"library/{path}" if registry == DOCKER_HUB and "/" not in path else path, tag, digest


def label_value(image: str) -> str:
    """Return the value of the job label `image`, such as `python-3.12-3f2a9c`."""
    registry, repository, tag, digest = _split(image)
    normalized = f"{registry}/{repository}{tag and ':' + tag}{digest and '@' + digest}"
    text = f"{repository.rpartition('/')[2]}{tag and '-' + tag}"
    # A malformed name must still give a valid label, so that the agent can say what is wrong with the name.
    text = "".join(c for c in text if c.isascii() and (c.isalnum() or c in "._-")).lstrip("._-") or IMAGE_LABEL
    return f"{text[:LABEL_TEXT_LENGTH]}-{hashlib.sha256(normalized.encode()).hexdigest()[:6]}"


def stored_login(image: str) -> tuple[str, str]:
    """Return the user name and password that `docker login` or `podman login` has stored for an image's registry."""
    registry = _split(image)[0]
    runtime = os.environ.get("XDG_RUNTIME_DIR")
    files = [
        os.environ.get("REGISTRY_AUTH_FILE"),
        Path(os.environ.get("DOCKER_CONFIG") or Path.home() / ".docker") / "config.json",
        runtime and Path(runtime) / "containers/auth.json",
    ]
    for file in (Path(file) for file in files if file and Path(file).exists()):
        try:
            if login := _login_in(json.loads(file.read_bytes()), registry):
                return login
        except (OSError, ValueError, KeyError, TypeError, AttributeError) as exc:
            message = f"cannot read the login for {registry} from {file}: {exc}"
            raise invalid(message) from None
    message = f"there is no stored login for {registry}: run `docker login {registry}`"
    raise invalid(message)


def _login_in(config: dict[str, Any], registry: str) -> tuple[str, str] | None:
    """Look up a login in the contents of Docker's `config.json`, running its credential helper if it names one."""
    key = DOCKER_HUB_LOGIN_KEY if registry == DOCKER_HUB else registry
    helpers = config.get("credHelpers") or {}
    if helper := helpers.get(key) or helpers.get(registry):
        return _ask_helper(helper, key)
    for name, entry in (config.get("auths") or {}).items():
        host = name.partition("://")[2].partition("/")[0] if "://" in name else name
        if _normalize_registry(host) != registry:
            continue
        if entry.get("identitytoken"):
            raise ValueError("identity tokens are not supported; log in with a password or access token")
        if entry.get("auth"):
            username, _, password = base64.b64decode(entry["auth"] + "==").decode().partition(":")
            return username, password
        if entry.get("username"):
            return entry["username"], entry["password"]
    return _ask_helper(config["credsStore"], key) if config.get("credsStore") else None


def _ask_helper(helper: str, key: str) -> tuple[str, str] | None:
    command = [f"docker-credential-{helper}", "get"]
    result = subprocess.run(command, input=key, capture_output=True, text=True, check=False)  # noqa: S603
    if result.returncode == 0:
        found = json.loads(result.stdout)
        return found["Username"], found["Secret"]
    if "not found" in result.stdout:
        return None
    # The helper's standard output could contain a secret.
    message = f"its credential helper `{helper}` failed: {result.stderr.strip()}"
    raise ValueError(message)


async def root_request(image: str | None, auth: RegistryAuth, network: str | None) -> PrepareRootRequest | None:
    """Build the request for a lease's root, without the lease. Return None if the pool's own root is wanted."""
    if network not in (None, "none"):
        message = f'network must be "none" or None, not {network!r}'
        raise invalid(message)
    if not image:
        if image is not None or auth:
            raise invalid("image must not be empty, and registry_auth needs an image")
        return PrepareRootRequest(no_network=True) if network else None
    request = PrepareRootRequest(image=image, no_network=network is not None)
    if auth:
        username, password = await asyncio.to_thread(stored_login, image) if auth is True else auth
        request.login.CopyFrom(RegistryLogin(username=username, password=password))
    return request


async def prepare_root(lease: Lease, template: PrepareRootRequest) -> None:
    """Wait until the worker's agent has pulled the image and created the root."""
    request = PrepareRootRequest(lease=lease.proof)
    request.MergeFrom(template)
    unused = Output(Sink(subprocess.DEVNULL, sys.stdout))
    execution = Execution(lease, (unused, unused), None)
    is_announced = False
    while True:
        try:
            response = await execution.while_held(execution.prepare_root(request))
        except Error as exc:
            if exc.code is not StatusCode.UNIMPLEMENTED:
                raise
            message = f"the agent of {lease.worker} runs an earlier release, which cannot choose an image or network"
            raise Error("AGENT_TOO_OLD", message, StatusCode.UNIMPLEMENTED) from None
        if response.total_bytes and not is_announced:
            log.info("pulling %s on %s (%.1f MB)", request.image, lease.worker, response.total_bytes / 1e6)
            is_announced = True
        if response.ready:
            if response.warning:
                log.warning("%s", response.warning)
            return


async def prepare_roots(leases: list[Lease], template: PrepareRootRequest) -> None:
    """Prepare the roots of several leases concurrently. If one fails, stop waiting for the others."""
    tasks = [asyncio.create_task(prepare_root(lease, template)) for lease in leases]
    try:
        await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
