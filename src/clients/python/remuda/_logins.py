"""Finds the registry logins that Docker and Podman have stored, by the same rules as the Rust client.

A login for a namespace, such as `quay.io/team`, is used only for the repositories in that namespace.
"""

import base64
import json
import os
import subprocess
from pathlib import Path
from typing import Any

from remuda._variables import read_variable
from remuda.errors import invalid

DOCKER_HUB = "docker.io"
# The names of Docker Hub that credential helpers may know. `docker login` uses the first, and Podman the second.
DOCKER_HUB_NAMES = ("https://index.docker.io/v1/", DOCKER_HUB, "index.docker.io", "registry-1.docker.io")
# The user name with which credential helpers mark a password as an identity token. Agents understand it too.
IDENTITY_USER = "<token>"
# The file of early Docker releases, which holds just the entries of `auths`.
LEGACY_FILE = ".dockercfg"
# The exceptions that an unreadable or malformed file or a failing credential helper can cause.
READ_ERRORS = (OSError, ValueError, KeyError, TypeError, AttributeError)


def normalize_registry(registry: str) -> str:
    """Return the name under which a registry appears in normalized image names."""
    return DOCKER_HUB if registry.lower() in DOCKER_HUB_NAMES else registry.lower()


def find_login(registry: str, repository: str) -> tuple[str, str]:
    """Return the stored user name and password for a repository. This may run a credential helper."""

    def namespace_length(file: Path) -> int:
        try:
            return _best_entry(_read_config(file), registry, repository)[0]
        except READ_ERRORS:
            return 0

    # The login for the narrowest namespace wins, whichever file has it.
    files = sorted(default_files(), key=namespace_length, reverse=True)
    if given := read_variable("REGISTRY_AUTH_FILE"):
        files.insert(0, Path(given))
    # Unlike `Path.exists`, this does not raise an exception for a file in another user's directory.
    for file in filter(os.path.exists, files):
        try:
            if login := _login_in(_read_config(file), registry, repository):
                return login
        except READ_ERRORS as exc:
            message = f"cannot read the login for {registry} from {file}: {exc}"
            raise invalid(message) from None
    message = f"there is no stored login for {registry}: run `docker login {registry}`"
    raise invalid(message)


def default_files() -> list[Path]:
    """Return the files in which Docker and Podman keep logins, in the order of their precedence."""
    runtime = read_variable("XDG_RUNTIME_DIR")
    return [
        Path(read_variable("DOCKER_CONFIG") or Path.home() / ".docker") / "config.json",
        (Path(runtime, "containers") if runtime else Path("/run/containers", str(os.getuid()))) / "auth.json",
        Path(read_variable("XDG_CONFIG_HOME") or Path.home() / ".config") / "containers/auth.json",
        Path.home() / LEGACY_FILE,
    ]


def _read_config(file: Path) -> dict[str, Any]:
    config: dict[str, Any] = json.loads(file.read_bytes().strip() or b"{}")
    return {"auths": config} if file.name == LEGACY_FILE else config


def _login_in(config: dict[str, Any], registry: str, repository: str) -> tuple[str, str] | None:
    """Look up a login in the contents of one file, running its credential helper if it names one."""
    names = DOCKER_HUB_NAMES if registry == DOCKER_HUB else (registry,)
    helpers = config.get("credHelpers") or {}
    if helper := next(filter(None, map(helpers.get, names)), None):
        return _ask_helper(helper, names)
    entry = _best_entry(config, registry, repository)[1]
    if entry.get("identitytoken"):
        return IDENTITY_USER, entry["identitytoken"]
    if entry.get("auth"):
        username, colon, password = base64.b64decode(entry["auth"] + "==").decode().partition(":")
        if not colon:
            raise ValueError("its `auth` field does not hold a user name and a password")
        return username, password
    if entry:
        return entry["username"], entry["password"]
    return _ask_helper(config["credsStore"], names) if config.get("credsStore") else None


def _best_entry(config: dict[str, Any], registry: str, repository: str) -> tuple[int, dict[str, str]]:
    """Return the length of the narrowest namespace in `auths` that contains a repository, and its entry or `{}`."""
    usual_key = DOCKER_HUB_NAMES[0] if registry == DOCKER_HUB else registry
    matching = []
    for key, entry in (config.get("auths") or {}).items():
        host, _, path = key.split("://", 1)[-1].partition("/")
        # The path of a URL is that of the API, as in `https://index.docker.io/v1/`.
        namespace = "" if "://" in key else path.rstrip("/")
        is_inside = not namespace or f"{repository}/".startswith(f"{namespace}/")
        has_login = entry and any(map(entry.get, ("auth", "username", "identitytoken")))
        if normalize_registry(host) == registry and is_inside and has_login:
            matching.append((len(namespace), key == usual_key, key, entry))
    length, _, _, entry = max(matching, default=(0, False, "", {}))
    return length, entry


def _ask_helper(helper: str, names: tuple[str, ...]) -> tuple[str, str] | None:
    command = [f"docker-credential-{helper}", "get"]
    for name in names:
        result = subprocess.run(command, input=name, capture_output=True, text=True, check=False)  # noqa: S603
        if result.returncode == 0:
            found = json.loads(result.stdout)
            if found["Username"] or found["Secret"]:
                return found["Username"], found["Secret"]
        elif "not found" not in result.stdout:
            # The helper's standard output could contain a secret.
            message = f"its credential helper `{helper}` failed: {result.stderr.strip()}"
            raise ValueError(message)
    return None
