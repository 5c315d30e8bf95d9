"""The caller of the running gRPC call, as certified by the transport: its name, address and role."""

import json
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final, Self

from services.shared.runtime.errors import InvalidField
from services.shared.runtime.security.expiry import Lifetime
from services.shared.runtime.security.identification import Identity
from services.shared.runtime.security.roles import Role

FORWARDED_CALLER: Final = "primacy-caller-bin"
"""Metadata of a call that a node forwards: the caller that it certified. Only the role `node` may set it."""
PRESENTED_CALLER: Final = "primacy-presented-bin"
"""Metadata of a call from the gateway or the relay of a node: the credentials of its client, whose role applies."""


@dataclass(frozen=True, slots=True)
class CallerCredentials:
    """The credentials of a call.

    Attributes:
        identity: What the transport proves.
        address: Address of the caller, `host:port`.
        token: A bearer token; empty = none.
        forwarded: The caller that the sender certified, if that is a node; empty = the sender itself.
    """

    identity: Identity
    address: str = ""
    token: str = ""
    forwarded: bytes = b""

    @property
    def host(self) -> str:
        return self.address.rpartition(":")[0]

    @classmethod
    def parse(cls, data: bytes) -> Self:
        """Return the credentials that the gateway of a node forwards, or raise `InvalidField`."""
        try:
            name, names, own, certificate, address, token = json.loads(data)
            pem = None if certificate is None else str(certificate).encode()
            return cls(Identity(str(name), frozenset(map(str, names)), own is True, pem), str(address), str(token))
        except ValueError, TypeError:
            raise InvalidField(PRESENTED_CALLER, "does not identify a caller") from None

    def serialise(self) -> bytes:
        """Return the credentials in the form that the gateway forwards."""
        identity = self.identity
        certificate = None if identity.certificate is None else identity.certificate.decode()
        return json.dumps(
            (identity.name, sorted(identity.names), identity.own, certificate, self.address, self.token)
        ).encode()


@dataclass(frozen=True, slots=True)
class Caller:
    """The caller of a method.

    Attributes:
        name: `cert:ann`, `unix:ann` or `token:ci`; `anonymous` on a staging network without TLS; `service` for what a
            service does without a call; `refused:HOST` if its certificate is not accepted.
        address: Where the call came from, `127.0.0.1:41234`; empty for `service`.
        role: The role that the caller has, for all clusters.
        clusters: Patterns on the aliases of further clusters that it may change as an operator.
        expiring: Its certificate or token, if that must be replaced soon. Forwarded calls leave it out.
    """

    name: str
    address: str
    role: Role
    clusters: tuple[str, ...] = ()
    expiring: Lifetime | None = None

    @classmethod
    def parse(cls, data: bytes) -> Self:
        """Return the caller in the metadata, or the message, of a forwarded call, or raise `InvalidField`."""
        try:
            name, address, role, clusters = json.loads(data)
            return cls(str(name), str(address), Role(role), tuple(map(str, clusters)))
        except ValueError, TypeError:
            raise InvalidField(FORWARDED_CALLER, "does not identify a caller") from None

    def serialise(self) -> bytes:
        """Return the caller in the form that forwarded calls contain."""
        return json.dumps((self.name, self.address, int(self.role), self.clusters)).encode()


SERVICE: Final = Caller("service", "", Role.NODE)
_caller: Final = ContextVar("caller", default=SERVICE)


def current_caller() -> Caller:
    """Return the caller of the running call, or `service` outside a call.

    Tasks that a handler starts inherit its caller: a recovery that Ann started runs on her behalf until it ends.
    """
    return _caller.get()


def set_caller(caller: Caller) -> None:
    """Set the caller of the call that the running task serves."""
    _caller.set(caller)


def bearer_token_of(context: Any) -> str:
    """Return the token in the metadata of a call; empty if it has none."""
    scheme, _, token = str(dict(context.invocation_metadata() or ()).get("authorization", "")).partition(" ")
    return token.strip() if scheme.lower() == "bearer" else ""


def forwarded_caller() -> tuple[tuple[str, bytes], ...]:
    """Return metadata that names the current caller to another node."""
    return ((FORWARDED_CALLER, _caller.get().serialise()),)
