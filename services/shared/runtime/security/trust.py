"""The trust of the group, as one value: decides whether a caller is accepted, and with which role. Pure.

Roles, tokens, issued certificates and revocations are items of the Raft log; `TrustState` is the part of them that
decides about a call. See `docs/how-to/security.md`.
"""

import hashlib
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from fnmatch import fnmatchcase
from typing import Final, Protocol

from primacy.consensus.v1 import registry_pb2, state_pb2

from services.shared.runtime.errors import DomainError
from services.shared.runtime.security.callers import Caller, CallerCredentials
from services.shared.runtime.security.expiry import Lifetime
from services.shared.runtime.security.identification import WITHOUT_CERTIFICATE, Identity
from services.shared.runtime.security.roles import Grant, Role, carried, typed

FIRST_MEMBER_ID: Final = 1


@dataclass
class TokenRefused(DomainError):
    """The bearer token is unknown or has expired."""

    def __str__(self) -> str:
        return (
            "the bearer token is not known, was revoked or has expired: `primacy access token create` makes a new one"
        )


@dataclass
class CredentialMissing(DomainError):
    """A client with TLS has presented neither a certificate nor a token."""

    def __str__(self) -> str:
        return "present a client certificate, or a token (`primacy access token create`) as bearer token"


@dataclass
class CertificateRefused(DomainError):
    """The certificate has a valid chain, but the group does not trust it; `claimed_name` is therefore not verified."""

    claimed_name: str
    problem: str

    def __str__(self) -> str:
        return (
            f"the certificate of {self.claimed_name} {self.problem}; `primacy access invite` on a node admits a new one"
        )


@dataclass
class TrustOutdated(DomainError):
    """This node may have missed a revocation."""

    def __str__(self) -> str:
        return (
            "this node has no contact with a leader, so it cannot tell whether the caller's access was revoked; "
            "call another node, or run the command as root on this one"
        )


def member_id_of(signer_key_id: str) -> int:
    """Return the member id of a node that joins with a signing key."""
    return max(int(signer_key_id[:12], 16), FIRST_MEMBER_ID + 1)


def token_digest(token: str) -> str:
    """Return what the group stores of a bearer token. Tokens are random, so no salt is needed."""
    return hashlib.sha256(token.encode(errors="replace")).hexdigest()


class Issuers(Protocol):
    """Judges certificates after TLS has verified their chains."""

    def is_own(self, certificate: bytes) -> bool:
        """Return whether a certificate (PEM) is for the key of this node."""

    def refusal(self, identity: Identity) -> str:
        """Return why the certificate of a caller is refused, such as `was revoked`; empty = it is accepted."""

    def lifetime(self, identity: Identity) -> Lifetime | None:
        """Return the life of a caller's certificate; None = it cannot be read."""


class Trust:
    """The trust of the group at one revision, as one node applies it."""

    def __init__(self, state: state_pb2.TrustState | None, issuers: Issuers | None, node_names: Sequence[str]) -> None:
        """Create it.

        Args:
            state: None = this node does not know it yet, and accepts only its own certificate and no token.
            issuers: None = this node has no TLS, and accepts no certificate.
            node_names: Patterns on the names of certificates that contain no role, and belong to nodes.
        """
        self._is_known = state is not None
        self._issuers = issuers
        self._node_names = tuple(map(typed, node_names))
        self._bindings = [
            (binding.principal, _grants(binding.roles)) for binding in (state.role_bindings if state else ())
        ]
        self._tokens = {token.digest: token for token in (state.bearer_tokens if state else ())}

    def is_own(self, identity: Identity) -> bool:
        """Return whether a caller is root, or a service, on this node. It is accepted even without a quorum."""
        if identity.certificate is None:
            return identity.own
        is_direct = identity.name.startswith("cert:")  # A person behind a proxy has the certificate of the proxy.
        return is_direct and self._issuers is not None and self._issuers.is_own(identity.certificate)

    def caller_of(self, credentials: CallerCredentials, now: datetime) -> Caller:
        """Return the caller with its role, or raise one of the errors of this module."""
        identity, own = credentials.identity, self.is_own(credentials.identity)
        if identity == WITHOUT_CERTIFICATE and not credentials.token:
            raise CredentialMissing
        if identity.certificate is not None and not own:
            self._check_certificate(identity)
        name, grants = identity.name, self._grants_of(identity.names)
        token = self._token(credentials.token, now) if credentials.token else None
        if token is not None:
            of_token = _grants((token.role,))
            # The audit log must name the credential that has permitted a call, and not a weaker token beside it.
            if _rank(of_token) >= _rank((Grant(Role.NODE),) if own else grants):
                name = f"token:{token.holder}"
            grants = (*grants, *of_token)
        if own:
            return Caller(name, credentials.address, Role.NODE)
        # An agent and a router have the names of their hosts, which may have roles for other programs.
        if Grant(Role.AGENT) in grants:
            return Caller(name, credentials.address, Role.AGENT)
        if Grant(Role.ROUTER) in grants:
            return Caller(name, credentials.address, Role.VIEWER)
        if not grants and identity.is_unix_user:  # Unlike a certificate, an account on the host is no invitation.
            if not self._is_known:
                raise TrustOutdated
            return Caller(name, credentials.address, Role.REFUSED)
        role = max((grant.role for grant in grants if not grant.clusters), default=Role.VIEWER)
        clusters = tuple(grant.clusters for grant in grants if grant.clusters)
        expiring = None if role is Role.NODE else self._find_expiring(identity, token, now)  # Nodes check their files.
        return Caller(name, credentials.address, role, clusters, expiring)

    def _find_expiring(
        self, identity: Identity, token: registry_pb2.BearerToken | None, now: datetime
    ) -> Lifetime | None:
        """Return the credential of a caller that must be replaced first, if one is due."""
        lives: list[Lifetime | None] = []
        if identity.certificate is not None and self._issuers is not None:
            lives.append(self._issuers.lifetime(identity))
        if token is not None:
            created, expires = token.written.write_time.ToDatetime(UTC), token.expire_time.ToDatetime(UTC)
            lives.append(Lifetime(f"token:{token.holder}", created, expires))
        due = (life for life in lives if life is not None and life.is_due(now))
        return min(due, key=lambda life: life.expire_time, default=None)

    def sender_of(self, credentials: CallerCredentials, now: datetime) -> Caller:
        """Return the sender of a call, for limits and records. Its token counts only if it has no certificate.

        The name in a refused certificate may be that of an innocent caller, so such a sender is named by its host.
        """
        token = credentials.token if credentials.identity == WITHOUT_CERTIFICATE else ""
        try:
            return self.caller_of(CallerCredentials(credentials.identity, credentials.address, token), now)
        except CertificateRefused, CredentialMissing, TokenRefused, TrustOutdated:
            return Caller(f"refused:{credentials.host}", credentials.address, Role.REFUSED)

    def _check_certificate(self, identity: Identity) -> None:
        if not self._is_known:
            raise TrustOutdated
        if problem := "cannot be checked without TLS" if self._issuers is None else self._issuers.refusal(identity):
            raise CertificateRefused(identity.name.removeprefix("cert:"), problem)

    def _grants_of(self, names: frozenset[str]) -> tuple[Grant, ...]:
        grants = tuple(carried(names))
        if not grants and any(fnmatchcase(name, pattern) for pattern in self._node_names for name in names):
            return (Grant(Role.NODE),)
        for principal, bound in self._bindings:
            if any(fnmatchcase(name, principal) for name in names):
                grants += bound
        return grants

    def _token(self, secret: str, now: datetime) -> registry_pb2.BearerToken:
        if not self._is_known:
            raise TrustOutdated
        token = self._tokens.get(token_digest(secret))
        if token is None or now >= token.expire_time.ToDatetime(UTC):
            raise TokenRefused
        return token


def _rank(grants: Sequence[Grant]) -> tuple[Role, bool]:
    """Return a value that orders credentials by how much they may change."""
    ranks = ((min(grant.role, Role.ADMIN), not grant.clusters) for grant in grants if grant.role > Role.VIEWER)
    return max(ranks, default=(Role.VIEWER, True))


def _grants(roles: Sequence[str]) -> tuple[Grant, ...]:
    grants = []
    for role in roles:
        with suppress(ValueError):  # A role of a later version.
            grants.append(Grant.of_person(role))
    return tuple(grants)
