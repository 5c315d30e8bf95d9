"""gRPC server reflection, with the comments of the contract.

The servicer of `grpcio-reflection` reads the descriptors of the stubs, which have no comments. It also does not find
methods by name, and lacks version `v1` of the protocol.
"""

from collections.abc import AsyncIterator, Iterable, Iterator
from functools import cache
from typing import Any, Final

import grpc
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from google.rpc import code_pb2, error_details_pb2, status_pb2
from grpc_health.v1 import health_pb2
from grpc_reflection.v1alpha import reflection_pb2 as pb

from services.shared.runtime.rpc.contract import FOR_NODES, declarations, public_files
from services.shared.runtime.security.roles import INTERNAL_SERVICES

_V1ALPHA: Final = "grpc.reflection.v1alpha.ServerReflection"
_V1: Final = "grpc.reflection.v1.ServerReflection"
"""Has the same messages."""


class _Index:
    """The files that reflection serves, encoded, and the file of each symbol."""

    def __init__(self, files: Iterable[FileDescriptorProto]) -> None:
        self._files = {file.name: file for file in files}
        self.encoded = {name: file.SerializeToString() for name, file in self._files.items()}
        self.file_of = {symbol: name for name, file in self._files.items() for symbol, _ in declarations(file)}

    def with_imports(self, name: str, sent: set[str]) -> Iterator[bytes]:
        """Yield a file, then its transitive imports that are not in `sent`; add all of them to `sent`."""
        sent.add(name)
        yield self.encoded[name]
        for dependency in self._files[name].dependency:
            if dependency not in sent:
                yield from self.with_imports(dependency, sent)


@cache
def _index() -> _Index:
    # Clients also use reflection to print the details of errors.
    modules = (health_pb2, pb, status_pb2, error_details_pb2)
    own = map(_without_methods_for_nodes, public_files())
    return _Index((*(file for module in modules for file in _files_of(module.DESCRIPTOR)), *own))


def _without_methods_for_nodes(file: FileDescriptorProto) -> FileDescriptorProto:
    """Remove the methods from a file. Comments refer to a method by its index, so those of later ones are moved."""
    locations = file.source_code_info.location
    for service_index, service in enumerate(file.service):
        methods = [file.SERVICE_FIELD_NUMBER, service_index, service.METHOD_FIELD_NUMBER]
        for index in reversed(range(len(service.method))):
            if f"{service.name}.{service.method[index].name}" in FOR_NODES:
                del service.method[index]
                for location in [location for location in locations if location.path[:3] == methods]:
                    if location.path[3] == index:
                        locations.remove(location)
                    elif location.path[3] > index:
                        location.path[3] -= 1
    return file


def _files_of(descriptor: Any) -> Iterator[FileDescriptorProto]:
    yield FileDescriptorProto.FromString(descriptor.serialized_pb)
    for dependency in descriptor.dependencies:
        yield from _files_of(dependency)


def add_reflection(server: grpc.aio.Server, services: Iterable[str]) -> None:
    """Serve reflection. It lists the public ones of `services` (full names), and describes the public symbols."""
    names = sorted({*services, _V1ALPHA} - INTERNAL_SERVICES)
    listing = pb.ListServiceResponse(service=[pb.ServiceResponse(name=name) for name in names])

    async def reflect(requests: AsyncIterator[Any], _context: Any) -> AsyncIterator[pb.ServerReflectionResponse]:
        sent: set[str] = set()
        async for request in requests:
            yield _response(request, listing, sent)

    method = grpc.stream_stream_rpc_method_handler(
        reflect, pb.ServerReflectionRequest.FromString, pb.ServerReflectionResponse.SerializeToString
    )
    server.add_generic_rpc_handlers(
        [grpc.method_handlers_generic_handler(name, {"ServerReflectionInfo": method}) for name in (_V1, _V1ALPHA)]
    )


def _response(
    request: pb.ServerReflectionRequest, listing: pb.ListServiceResponse, sent: set[str]
) -> pb.ServerReflectionResponse:
    index, response = _index(), pb.ServerReflectionResponse(valid_host=request.host, original_request=request)
    file = index.file_of.get(request.file_containing_symbol, request.file_by_filename)
    if request.HasField("list_services"):
        response.list_services_response.CopyFrom(listing)
    elif file in index.encoded:
        response.file_descriptor_response.file_descriptor_proto.extend(index.with_imports(file, sent))
    elif request.all_extension_numbers_of_type in index.file_of:  # Messages of proto3 have no extensions.
        response.all_extension_numbers_response.base_type_name = request.all_extension_numbers_of_type
    else:
        response.error_response.error_code = code_pb2.NOT_FOUND
        response.error_response.error_message = "no such file or symbol; a symbol begins with its package"
    return response
