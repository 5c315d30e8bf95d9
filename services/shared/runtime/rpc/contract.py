"""The descriptors of the gRPC contract with their comments, which the generated stubs lack."""

from collections.abc import Iterator, Mapping
from copy import copy
from functools import cache
from importlib import resources
from typing import Any, Final

from google.protobuf.descriptor_pb2 import FileDescriptorProto, FileDescriptorSet, MethodDescriptorProto

from services.shared.runtime.security.roles import INTERNAL_SERVICES, REQUIRED, is_public

LIST_CLUSTERS: Final = "/primacy.discovery.v1.DiscoveryService/ListClusters"
"""Recovery serves this method too, and adds the verdicts."""
FOR_NODES: Final = frozenset(
    {
        "DiscoveryService.Inspect",
        "RegistryService.DeleteDurabilityState",
        "RegistryService.DeleteKnownRouter",
        "RegistryService.ListDurabilityStates",
        "RegistryService.ListKnownAgents",
        "RegistryService.ListKnownRouters",
        "RegistryService.WatchRegistry",
    }
)
"""Methods of public services that only nodes need. Reflection omits them; stubs and HTTP can still call them."""
_CHILDREN: Final = {
    "FileDescriptorProto": ("message_type", "enum_type", "service", "extension"),
    "DescriptorProto": ("field", "nested_type", "enum_type", "oneof_decl"),
    "EnumDescriptorProto": ("value",),
    "ServiceDescriptorProto": ("method",),
}
"""The fields of each kind of descriptor that contain declarations."""


def contract_files() -> tuple[FileDescriptorProto, ...]:
    """Return the files of the contract and those that they import. They take 2 MB, most of it for comments."""
    return tuple(FileDescriptorSet.FromString((resources.files("primacy") / "descriptors.binpb").read_bytes()).file)


def public_files() -> list[FileDescriptorProto]:
    """Return the files of the contract without those of internal services."""
    return [
        file
        for file in contract_files()
        if INTERNAL_SERVICES.isdisjoint(f"{file.package}.{service.name}" for service in file.service)
    ]


@cache
def public_method_descriptors() -> Mapping[str, MethodDescriptorProto]:
    """Return the methods of the public services, by path: `/primacy.….DiscoveryService/Forget`."""
    methods = {
        f"/{file.package}.{service.name}/{method.name}": copy(method)  # The original would keep all files in memory.
        for file in contract_files()
        for service in file.service
        for method in service.method
    }
    return {path: method for path, method in methods.items() if is_public(path)}


def public_services() -> list[str]:
    """Return the full names of the public services."""
    return sorted({path.split("/")[1] for path in REQUIRED if path.startswith("/primacy.") and is_public(path)})


def process_of(name: str) -> str:
    """Return the process that implements a gRPC service (full name) or a method (path), such as `discovery`."""
    return name.split(".")[1]


def declarations(file: FileDescriptorProto) -> Iterator[tuple[str, tuple[int, ...]]]:
    """Yield the full name and the `SourceCodeInfo` path of each declaration. Enum values are named `Enum.VALUE`."""
    return _declarations(file, file.package, ())


def _declarations(parent: Any, scope: str, parent_path: tuple[int, ...]) -> Iterator[tuple[str, tuple[int, ...]]]:
    for field in _CHILDREN.get(type(parent).__name__, ()):
        number = parent.DESCRIPTOR.fields_by_name[field].number
        for index, child in enumerate(getattr(parent, field)):
            name, path = f"{scope}.{child.name}", (*parent_path, number, index)
            yield name, path
            yield from _declarations(child, name, path)


def contract_comments() -> dict[str, str]:
    """Return the comment of each declaration as a single line, by full name; empty = it has none."""
    comments: dict[str, str] = {}
    for file in contract_files():
        by_path = {tuple(location.path): location.leading_comments for location in file.source_code_info.location}
        comments |= {name: " ".join(by_path.get(path, "").split()) for name, path in declarations(file)}
    return comments
