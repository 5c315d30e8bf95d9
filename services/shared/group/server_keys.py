"""Pins the keys of each server at the first login, so that a later server at its address does not get the password.

Discovery and recovery share the pins, see `docs/reference/threats.md`. A pin applies in its own process at once, and
everywhere when it is in the registry: no login waits for consensus.
"""

import asyncio
import logging
import threading
from collections.abc import Iterable
from contextlib import suppress
from typing import Final, NoReturn

import grpc
from primacy.consensus.v1 import registry_pb2 as pb
from primacy.consensus.v1 import registry_pb2_grpc, state_pb2, state_pb2_grpc

from services.shared.group_version import GroupVersion
from services.shared.mysql.pins import extends, may_get_password, with_confirmed_keys, with_keys
from services.shared.runtime.system import new_uuid
from services.shared.topology.convert import key_from_proto, key_to_proto
from services.shared.topology.key import InstanceKey

log = logging.getLogger(__name__)

_IDLE_S: Final = 1.0
_AT_ONCE: Final = 8
"""Pins that are written together, so that consensus can store and announce them together."""
_PAUSE_S: Final = 0.5
"""Between two batches: the pins of a new fleet of thousands of servers must not delay the entries of a failover."""
_TIMEOUT_S: Final = 5.0


class PinStore:
    """Changes the pins in the registry. Its methods raise `grpc.aio.AioRpcError`."""

    def __init__(self, consensus: grpc.aio.Channel, owner: str) -> None:
        self._state = state_pb2_grpc.StateServiceStub(consensus)
        self._registry = registry_pb2_grpc.RegistryServiceStub(consensus)
        self._owner = owner

    async def write(self, server: InstanceKey, pin: str, replaced_pin: str = "") -> None:
        """Store a pin; it is refused unless it extends the present one, or that is `replaced_pin`."""
        request = state_pb2.PinServerKeyRequest(
            request_id=str(new_uuid()), owner=self._owner, instance=key_to_proto(server), fingerprint=pin, force=True
        )
        request.replaced_fingerprint = replaced_pin
        await self._state.PinServerKey(request, timeout=_TIMEOUT_S)

    async def delete(self, server: InstanceKey) -> None:
        request = pb.DeleteServerKeyRequest(
            request_id=str(new_uuid()), owner=self._owner, reason="rebuild", instance=key_to_proto(server)
        )
        await self._registry.DeleteServerKey(request, timeout=_TIMEOUT_S)


class ServerKeys:
    """The pinned keys, as `KeyPins` for connections in any thread. `run` writes new ones to the registry."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._replicated: dict[InstanceKey, str] = {}
        self._local: dict[InstanceKey, str] = {}
        self._complete = False
        self._may_replace = False

    def apply(self, message: pb.WatchRegistryResponse, first: bool) -> None:
        """Apply a message of `WatchRegistry`; `first`: it is the first one of its stream."""
        with self._lock:
            if first:
                self._replicated.clear()
            for item in message.removed:
                if item.HasField("server_key"):
                    self._drop(key_from_proto(item.server_key.instance))
            for item in message.changed:
                if item.HasField("server_key"):
                    server = key_from_proto(item.server_key.instance)
                    pin = self._replicated[server] = item.server_key.fingerprint
                    if (local := self._local.get(server, pin)) == pin or not extends(local, pin):
                        self._local.pop(server, None)
            self._complete = message.complete or (self._complete and not first)
            self._may_replace = message.group_version >= GroupVersion.V0_5

    async def unpin(self, store: PinStore, server: InstanceKey) -> None:
        """Delete the pin of a server in the registry, and at once on this node."""
        with suppress(grpc.aio.AioRpcError):  # If a pin stays, the status advises its deletion.
            await store.delete(server)
        with self._lock:
            self._drop(server)

    async def confirm(self, store: PinStore, server: InstanceKey, fingerprints: Iterable[str]) -> None:
        """Replace the pinned keys of a server in the registry. After a failure, the caller tries again."""
        with self._lock:
            pin = self._replicated.get(server, "")
        if self._may_replace and (new_pin := with_confirmed_keys(pin, fingerprints)) != pin:
            with suppress(grpc.aio.AioRpcError):
                await store.write(server, new_pin, pin)
                log.warning("recovery.key_replaced", extra={"instance": str(server), "fingerprint": new_pin})

    def _drop(self, server: InstanceKey) -> None:
        self._replicated.pop(server, None)
        self._local.pop(server, None)

    def pin_of(self, server: InstanceKey) -> str:
        with self._lock:
            return self._get_pin(server)

    def _get_pin(self, server: InstanceKey) -> str:
        return self._local.get(server) or self._replicated.get(server, "")

    def note_keys(self, server: InstanceKey, certificate: str, rsa_key: str) -> None:
        with self._lock:
            pin = self._get_pin(server)
            if self._complete and (new_pin := with_keys(pin, certificate, rsa_key)) != pin:
                self._local[server] = new_pin

    def verify(self, server: InstanceKey, fingerprint: str) -> str:
        with self._lock:
            if not self._complete:
                return "the password was not sent: this node has not received the pinned keys from consensus yet"
            pin = self._get_pin(server) or self._local.setdefault(server, fingerprint)
            # An address may move to another pinned server, which gets the same password anyway.
            if any(may_get_password(known, fingerprint) for known in (pin, *self._replicated.values())):
                return ""
        return (
            f"the password was not sent: the key of the server has changed to {fingerprint}; if the server was rebuilt"
            f" or got a new key, run `primacy server key delete {server}`"
        )

    async def run(self, store: PinStore) -> NoReturn:
        """Write the pins of this node to the registry, until cancelled."""
        while True:
            await asyncio.sleep(_IDLE_S)
            with self._lock:
                unwritten = list(self._local.items())
            for begin in range(0, len(unwritten), _AT_ONCE):
                await asyncio.gather(*(self._write_pin(store, *pin) for pin in unwritten[begin : begin + _AT_ONCE]))
                await asyncio.sleep(_PAUSE_S)

    async def _write_pin(self, store: PinStore, server: InstanceKey, fingerprint: str) -> None:
        if self._local.get(server) != fingerprint:
            return
        try:
            await store.write(server, fingerprint)
        except grpc.aio.AioRpcError as error:  # Usually, another process was first.
            log.debug("recovery.key_not_written", extra={"instance": str(server), "problem": error.details()})
        else:
            log.info("recovery.key_pinned", extra={"instance": str(server), "fingerprint": fingerprint})
