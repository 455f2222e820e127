"""Builds the message classes from the descriptors that `hatch_build.py` embeds in each `_pb2` module.

Code that protoc generates works with only two major versions of protobuf. Descriptors work with all of them, so this
package does not conflict with others that need a particular version.
"""

from importlib import import_module
from typing import Any

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from google.protobuf.internal.enum_type_wrapper import EnumTypeWrapper


def define(module: dict[str, Any]) -> None:
    """Define the messages and enums of a `_pb2` module, given its globals."""
    descriptor: bytes = module["DESCRIPTOR"]
    for imported in descriptor_pb2.FileDescriptorProto.FromString(descriptor).dependency:
        import_module(imported.removesuffix(".proto").replace("/", ".") + "_pb2")
    file = module["DESCRIPTOR"] = descriptor_pool.Default().AddSerializedFile(descriptor)
    for name, message in file.message_types_by_name.items():
        module[name] = message_factory.GetMessageClass(message)
    for name, enum in file.enum_types_by_name.items():
        module[name] = EnumTypeWrapper(enum)
        module.update({value.name: value.number for value in enum.values})
