"""Builds a small image from the command line, pushes it to a registry on the loopback interface, and prints its digest.

Each LAYER is `base` for a BusyBox system, `@FILE` for an existing archive, or entries separated by semicolons:

    file PATH [TEXT]    dir PATH    symlink PATH TARGET    hardlink PATH TARGET    fifo PATH    device PATH
    random PATH BYTES   zeros PATH BYTES

An entry may end with `mode=OCTAL`, `owner=ID` or `xattr:NAME=HEX`. The same arguments always give the same digests.
"""

import argparse
import functools
import gzip
import hashlib
import io
import json
import platform
import random
import shutil
import subprocess
import tarfile
import urllib.request
from pathlib import Path
from typing import Any

OCI = "application/vnd.oci.image"
ARCHITECTURE = {"x86_64": "amd64", "aarch64": "arm64"}.get(platform.machine(), platform.machine())
TYPES = {
    "dir": tarfile.DIRTYPE,
    "symlink": tarfile.SYMTYPE,
    "hardlink": tarfile.LNKTYPE,
    "fifo": tarfile.FIFOTYPE,
    "device": tarfile.CHRTYPE,
}
# The environment may name a proxy, which tests must not use.
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def base_entries() -> list[str]:
    """Return the entries of a minimal system."""
    programs = subprocess.check_output(["busybox", "--list"], text=True).split()
    links = [f"symlink bin/{name} busybox" for name in programs if name != "busybox"]
    return ["dir bin", "dir etc", "busybox bin/busybox mode=755", "file etc/passwd root:x:0:0::/root:/bin/sh", *links]


def add_entry(archive: tarfile.TarFile, entry: str) -> None:
    """Add one entry to a layer."""
    kind, path, *words = entry.split()
    options = dict(word.split("=", 1) for word in words if "=" in word)
    value = " ".join(word for word in words if "=" not in word)
    info = tarfile.TarInfo(path)
    info.type, info.mtime = TYPES.get(kind, tarfile.REGTYPE), 1_600_000_000
    info.mode = int(options.pop("mode", "755" if kind == "dir" else "644"), 8)
    info.uid = info.gid = int(options.pop("owner", "0"))
    for name, digits in options.items():
        info.pax_headers[name.replace("xattr:", "SCHILY.xattr.")] = bytes.fromhex(digits).decode()
    data = b""
    if kind in ("symlink", "hardlink"):
        info.linkname = value
    elif kind == "device":
        info.devmajor, info.devminor = 1, 3
    elif kind == "busybox":
        data = Path(shutil.which("busybox") or "").read_bytes()
    elif kind == "random":
        data = random.Random(path).randbytes(int(value))
    elif kind == "zeros":
        data = bytes(int(value))
    elif kind == "file" and value:
        data = value.encode() + b"\n"
    info.size = len(data)
    archive.addfile(info, io.BytesIO(data))


def build_layer(description: str) -> bytes:
    """Return the uncompressed archive of a layer."""
    if description.startswith("@"):
        return Path(description[1:]).read_bytes()
    output = io.BytesIO()
    with tarfile.open(fileobj=output, mode="w", format=tarfile.PAX_FORMAT) as archive:
        for entry in base_entries() if description == "base" else description.split(";"):
            add_entry(archive, entry)
    return output.getvalue()


def describe(media_type: str, data: bytes) -> dict[str, Any]:
    """Return the OCI descriptor of some content."""
    return {"mediaType": media_type, "digest": f"sha256:{hashlib.sha256(data).hexdigest()}", "size": len(data)}


def send(method: str, url: str, data: bytes = b"", media_type: str = "application/octet-stream") -> str:
    """Send a request, and return the `Location` header of its response."""
    with OPENER.open(urllib.request.Request(url, data, {"Content-Type": media_type}, method=method)) as response:
        return str(response.headers["Location"])


@functools.cache
def push_blob(repository: str, media_type: str, data: bytes) -> dict[str, Any]:
    """Upload a blob, and return its descriptor."""
    descriptor = describe(media_type, data)
    send("PUT", f"{send('POST', f'{repository}/blobs/uploads/')}&digest={descriptor['digest']}", data)
    return descriptor


def push_manifest(repository: str, tag: str | None, kind: str, fields: dict[str, Any]) -> dict[str, Any]:
    """Upload a manifest or an index, and return its descriptor."""
    media_type = f"{OCI}.{kind}.v1+json"
    data = json.dumps({"schemaVersion": 2, "mediaType": media_type, **fields}).encode()
    descriptor = describe(media_type, data)
    send("PUT", f"{repository}/manifests/{tag or descriptor['digest']}", data, media_type)
    return descriptor


def push_image(repository: str, tag: str | None, architecture: str, args: argparse.Namespace) -> dict[str, Any]:
    """Upload the image for one architecture, and return the descriptor of its manifest."""
    archives = [build_layer(layer.replace("ARCH", architecture)) for layer in args.layers]
    blobs = [gzip.compress(archive, 1, mtime=0) for archive in archives]
    layers = [push_blob(repository, args.layer_type, blob) | ({"urls": args.url} if args.url else {}) for blob in blobs]
    config = {
        "architecture": architecture,
        "os": "linux",
        "config": {"Env": args.env, "User": "7", "WorkingDir": "/etc", "Entrypoint": ["false"]},
        "rootfs": {"type": "layers", "diff_ids": [describe("", archive)["digest"] for archive in archives]},
    }
    described = push_blob(repository, f"{OCI}.config.v1+json", json.dumps(config).encode())
    return push_manifest(repository, tag, "manifest", {"config": described, "layers": layers})


def main() -> None:
    """Push the image that the arguments describe."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--registry", default="localhost:5000")
    parser.add_argument("--env", action="append")
    parser.add_argument("--url", action="append", help="a URL to list in each layer's descriptor")
    parser.add_argument("--layer-type", default=f"{OCI}.layer.v1.tar+gzip")
    parser.add_argument("--arch", default=ARCHITECTURE)
    parser.add_argument("--index", help="architectures, separated by commas, that replace ARCH in the layers")
    parser.add_argument("name", metavar="REPOSITORY:TAG")
    parser.add_argument("layers", metavar="LAYER", nargs="+")
    args = parser.parse_args()
    name, tag = args.name.split(":")
    repository = f"http://{args.registry}/v2/{name}"
    if not args.index:
        print(push_image(repository, tag, args.arch, args)["digest"])
        return
    manifests = [
        push_image(repository, None, architecture, args) | {"platform": {"os": "linux", "architecture": architecture}}
        for architecture in args.index.replace("host", ARCHITECTURE).split(",")
    ]
    print(push_manifest(repository, tag, "index", {"manifests": manifests})["digest"])


if __name__ == "__main__":
    main()
