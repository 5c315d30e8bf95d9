"""etcd as a `KeyValueStore`, through its gRPC API: each read and each write is one transaction.

The messages of etcd's API (`etcdserverpb.KV`, version 3) that are used are defined here instead of generated. Fields
that are not defined are skipped, as protobuf does with fields it does not know.
"""

from collections.abc import Sequence
from datetime import timedelta
from typing import Any, Final

import grpc
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

from services.recovery.integrations.publish.key_value_entries import TOKEN, StoredEntries, Write, key_of
from services.recovery.integrations.publish.ports import StoreAccount, StoreUnavailable
from services.shared.runtime.rpc.grpc_client import end_if_cancelled
from services.shared.runtime.rpc.status import transport_message

_Field = descriptor_pb2.FieldDescriptorProto
_BYTES: Final = "bytes"
_INT: Final = "int64"
_BOOL: Final = "bool"
_TEXT: Final = "string"

_PACKAGE: Final = "primacy.etcd"
_TYPES: Final = {_BYTES: _Field.TYPE_BYTES, _INT: _Field.TYPE_INT64, _BOOL: _Field.TYPE_BOOL, _TEXT: _Field.TYPE_STRING}

# Message -> field -> (number, type); a type in brackets repeats. Enums are numbers here.
_MESSAGES: Final[dict[str, dict[str, tuple[int, str]]]] = {
    "KeyValue": {"key": (1, _BYTES), "mod_revision": (3, _INT), "value": (5, _BYTES)},
    "RangeRequest": {"key": (1, _BYTES), "range_end": (2, _BYTES)},
    "RangeResponse": {"kvs": (2, "[KeyValue]")},
    "PutRequest": {"key": (1, _BYTES), "value": (2, _BYTES)},
    # result 0 = equal; target 2 = the revision of the last change, 0 for a key that is not there.
    "Compare": {"result": (1, _INT), "target": (2, _INT), "key": (3, _BYTES), "mod_revision": (6, _INT)},
    "RequestOp": {
        "request_range": (1, "RangeRequest"),
        "request_put": (2, "PutRequest"),
    },
    "ResponseOp": {"response_range": (1, "RangeResponse")},
    "TxnRequest": {"compare": (1, "[Compare]"), "success": (2, "[RequestOp]")},
    "TxnResponse": {"succeeded": (2, _BOOL), "responses": (3, "[ResponseOp]")},
    "AuthenticateRequest": {"name": (1, _TEXT), "password": (2, _TEXT)},
    "AuthenticateResponse": {"token": (2, _TEXT)},
}


def _described() -> descriptor_pb2.FileDescriptorProto:
    file = descriptor_pb2.FileDescriptorProto(name="primacy/etcd.proto", package=_PACKAGE, syntax="proto3")
    for name, fields in _MESSAGES.items():
        message = file.message_type.add(name=name)
        for field, (number, kind) in fields.items():
            _describe(message.field.add(name=field, number=number), kind)
    return file


def _describe(field: descriptor_pb2.FieldDescriptorProto, kind: str) -> None:
    field.label = _Field.LABEL_REPEATED if kind.startswith("[") else _Field.LABEL_OPTIONAL
    name = kind.strip("[]")
    if name in _TYPES:
        field.type = _TYPES[name]
    else:
        field.type = _Field.TYPE_MESSAGE
        field.type_name = f".{_PACKAGE}.{name}"


_POOL: Final = descriptor_pool.DescriptorPool()
_POOL.Add(_described())


def message_class(name: str) -> Any:
    return message_factory.GetMessageClass(_POOL.FindMessageTypeByName(f"{_PACKAGE}.{name}"))


_EQUAL: Final = 0
_MOD_REVISION: Final = 2

_Txn: Final = message_class("TxnRequest")
_TxnResponse: Final = message_class("TxnResponse")
_Authenticate: Final = message_class("AuthenticateRequest")
_AuthenticateResponse: Final = message_class("AuthenticateResponse")


class EtcdStore:
    """One etcd cluster behind one endpoint; must be created in the event loop that uses it."""

    def __init__(
        self, name: str, channel: grpc.aio.Channel, timeout: timedelta, account: StoreAccount | None = None
    ) -> None:
        self.name = name
        self._channel = channel
        self._timeout_s = timeout.total_seconds()
        self._account = account or StoreAccount()
        self._token = ""
        self._txn = channel.unary_unary(
            "/etcdserverpb.KV/Txn",
            request_serializer=_Txn.SerializeToString,
            response_deserializer=_TxnResponse.FromString,
        )
        self._authenticate = channel.unary_unary(
            "/etcdserverpb.Auth/Authenticate",
            request_serializer=_Authenticate.SerializeToString,
            response_deserializer=_AuthenticateResponse.FromString,
        )

    async def read(self, key: str) -> StoredEntries:
        below = f"{key}/".encode()
        following = below[:-1] + bytes([below[-1] + 1])  # The first key without this prefix.
        ranges = ({"key": key.encode()}, {"key": below, "range_end": following})
        answer = await self._call(_Txn(success=[{"request_range": key_range} for key_range in ranges]))
        by_key = {entry.key: entry for response in answer.responses for entry in response.response_range.kvs}
        token = by_key.get(_key(key, TOKEN))
        names = {_name(key, stored_key): entry.value.decode(errors="replace") for stored_key, entry in by_key.items()}
        return StoredEntries(names, 0 if token is None else token.mod_revision)

    async def write(self, key: str, write: Write) -> bool:
        guard = {"result": _EQUAL, "target": _MOD_REVISION, "key": _key(key, TOKEN), "mod_revision": write.version}
        changes = [
            *({"request_put": {"key": _key(key, name), "value": value.encode()}} for name, value in write.put.items()),
        ]
        answer = await self._call(_Txn(compare=[guard], success=changes))
        return bool(answer.succeeded)

    async def close(self) -> None:
        await self._channel.close()

    async def _call(self, request: Any) -> Any:
        """Call etcd; authenticate first if this is required, or if the token has expired."""
        try:
            if self._account.user and not self._token:
                await self._log_in()
            try:
                return await self._txn(request, timeout=self._timeout_s, metadata=self._metadata())
            except grpc.aio.AioRpcError as error:
                if not self._account.user or error.code() is not grpc.StatusCode.UNAUTHENTICATED:
                    raise
            await self._log_in()
            return await self._txn(request, timeout=self._timeout_s, metadata=self._metadata())
        except grpc.aio.AioRpcError as error:
            end_if_cancelled()
            self._token = ""  # After a change of the password, etcd may refuse it with another code.
            raise StoreUnavailable(f"{self.name}: {transport_message(error)}") from None

    async def _log_in(self) -> None:
        request = _Authenticate(name=self._account.user, password=self._account.password())
        answer = await self._authenticate(request, timeout=self._timeout_s)
        self._token = answer.token

    def _metadata(self) -> Sequence[tuple[str, str]]:
        return (("token", self._token),) if self._token else ()


def _key(key: str, name: str) -> bytes:
    return key_of(key, name).encode()


def _name(key: str, stored_key: bytes) -> str:
    return stored_key.decode(errors="replace").removeprefix(key).removeprefix("/")
