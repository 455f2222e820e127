"""Generates the protocol's `_pb2` modules when the package is built. Run `python hatch_build.py` to generate them in place.

The `.proto` files come from the surrounding repository, or from the copy in a source distribution.
"""

import sys
import tempfile
from importlib.resources import files
from pathlib import Path
from typing import Any

from google.protobuf.descriptor_pb2 import FileDescriptorSet
from grpc_tools import protoc
from hatchling.builders.hooks.plugin.interface import BuildHookInterface

MODULE_TEMPLATE = '''"""The messages of {name}."""

from remuda._messages import define

DESCRIPTOR = {descriptor!r}
define(globals())
'''

MISSING_PROTOCOL = """This copy of the package lacks the protocol files, which are in the repository. Install it from there:
  pip install REPOSITORY/src/clients/python
or, for another machine, build a wheel there and copy that:
  pip wheel --no-deps REPOSITORY/src/clients/python"""


def make_messages(root: Path) -> None:
    """Write a module and a type stub into the package for each `.proto` file."""
    protocol = next((directory for directory in (root / "proto", root / "../../../proto") if directory.is_dir()), None)
    if protocol is None:
        sys.exit(MISSING_PROTOCOL)
    sources = [
        *protocol.glob("remuda/v1/*.proto"),
        *protocol.glob("remuda/agent/v1/*.proto"),
        root / "remuda/status.proto",
    ]
    roots = [f"-I{path}" for path in (protocol, root, files("grpc_tools") / "_proto")]
    with tempfile.TemporaryDirectory() as directory:
        descriptor_set = Path(directory) / "described"
        outputs = [f"--pyi_out={root}", f"--descriptor_set_out={descriptor_set}"]
        if protoc.main(["protoc", *roots, *outputs, *map(str, sources)]) != 0:
            raise RuntimeError("protoc failed")
        found = FileDescriptorSet.FromString(descriptor_set.read_bytes())
    for file in found.file:
        module = root / file.name.replace(".proto", "_pb2.py")
        module.write_text(MODULE_TEMPLATE.format(name=file.name, descriptor=file.SerializeToString(deterministic=True)))


class MessagesHook(BuildHookInterface):  # type: ignore[type-arg]
    """The Hatch build hook that generates the modules."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:  # noqa: ARG002
        """Generate the modules before a wheel is built, which includes editable installs."""
        if self.target_name == "wheel":
            make_messages(Path(self.root))


if __name__ == "__main__":
    make_messages(Path(__file__).resolve().parent)
