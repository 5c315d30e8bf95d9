"""Identifies the caller of an HTTP request by certificate, bearer token, Unix user on loopback, or a trusted proxy.

The gateway passes this on with every call, and the service decides by its roles, as for callers over gRPC.

A page of another web site can send requests with the permissions of its reader (CSRF), but cannot read the responses,
since the gateway never permits that (CORS). So requests that change something are checked by the headers with which
browsers describe the origin of a request:

- `Origin` is sent with every POST. It must be the site of the gateway itself.
- `Sec-Fetch-Site` is sent with every request to loopback or over TLS.
- orchestrator's API changes things with GET. A browser that does not send the origin may not use it.

A page could also make its own host name resolve to the gateway's address ("DNS rebinding"), and so belong to the same
site. With TLS the certificate prevents this; without, the host name must be known.
"""

import base64
import ipaddress
import logging
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Final

from services.gateway import wrong_tokens
from services.gateway.http import Request
from services.gateway.listener import Connection
from services.gateway.settings import GatewaySettings
from services.shared.runtime.clock import wall_now
from services.shared.runtime.config.values import is_loopback
from services.shared.runtime.rpc import status
from services.shared.runtime.rpc.authorization import RoleMissing
from services.shared.runtime.rpc.trust_source import TrustSource
from services.shared.runtime.security.callers import Caller, CallerCredentials
from services.shared.runtime.security.identification import ANONYMOUS, WITHOUT_CERTIFICATE, Identity, LoopbackIdentities
from services.shared.runtime.security.roles import TOKEN_PREFIX, Role
from services.shared.runtime.security.trust import CertificateRefused, TokenRefused, TrustOutdated, token_digest

log = logging.getLogger(__name__)

_VIA: Final = ("forwarded", "x-forwarded-for", "via")
"""Headers that proxies add."""
_RELAYED: Final = Identity("proxy:?")
"""A proxy that is not trusted: the caller behind it is unknown, and may only read."""


@dataclass
class Unauthenticated(Exception):
    """The request has no credentials, or they are not accepted; `status` is that of the response."""

    problem: str
    status: int = 401

    def __str__(self) -> str:
        return self.problem


class Authentication:
    """Identifies the callers of this gateway."""

    def __init__(self, settings: GatewaySettings, port: int, trust: TrustSource) -> None:
        self._settings = settings
        self._trust = trust
        self._wrong_tokens = wrong_tokens.WrongTokens()
        self._user_header = settings.proxy_user_header.lower()
        self._loopback: LoopbackIdentities | None = None
        if not settings.tls_enabled and is_loopback(settings.listen):
            try:
                self._loopback = LoopbackIdentities(settings.listen.rpartition(":")[0].strip("[]"), port)
            except OSError as error:
                log.warning("callers.not_told_apart", extra={"port": port, "problem": str(error)})

    async def credentials(self, request: Request, connection: Connection) -> CallerCredentials:
        """Return the credentials of a request.

        Raises:
            Unauthenticated: It has none, and this listener requires them.
        """
        token = _token_of(request.headers.get("authorization", ""))
        identity = await self._identity(connection)
        if identity is not None and identity.name in self._settings.trusted_proxies:
            identity = self._proxy_identity(identity, request.headers)
        elif identity is not None and identity.own and any(name in request.headers for name in _VIA):
            identity = _RELAYED
        if identity is None and not token:
            raise Unauthenticated(
                "present a client certificate, or a token (`primacy access token create`) as bearer token or password"
            )
        return CallerCredentials(identity or WITHOUT_CERTIFICATE, connection.client, token)

    async def _identity(self, connection: Connection) -> Identity | None:
        """Return the identity that the transport proves; None for TLS without a certificate."""
        if self._settings.tls_enabled:
            return of_certificate(connection)
        if self._loopback is None:
            return ANONYMOUS
        return await self._loopback.of(f"ip:{connection.client}", connection.is_open)

    def _proxy_identity(self, proxy: Identity, headers: Mapping[str, str]) -> Identity:
        """Return the person behind a proxy, with the certificate of the proxy: that may be revoked at any time."""
        user = headers.get(self._user_header, "")
        if not user:
            raise Unauthenticated(f"the proxy did not identify the user: the header {self._user_header} is missing")
        name = f"user:{user}"
        return Identity(name, frozenset((name,)), certificate=proxy.certificate)

    def caller(self, shown: CallerCredentials) -> Caller:
        """Return the caller, with its role, of a request that the gateway answers itself.

        Raises:
            Unauthenticated: The token or the certificate is not accepted.
        """
        digest = token_digest(shown.token) if shown.token else ""
        if digest and not self._wrong_tokens.allows(shown.host, digest):
            raise Unauthenticated(wrong_tokens.PROBLEM, 429)
        try:
            caller = self._trust.trust().caller_of(shown, wall_now())
        except TokenRefused as error:
            self._wrong_tokens.note_wrong(shown.host, digest)
            raise Unauthenticated(str(error)) from None
        except CertificateRefused as error:
            log.warning("certificate.refused", extra={"address": shown.address, "problem": status.shown(str(error))})
            raise Unauthenticated(str(error)) from None
        except TrustOutdated as error:
            raise Unauthenticated(str(error), 503) from None
        self._wrong_tokens.note_right(digest)
        if caller.role is Role.REFUSED:
            raise Unauthenticated(str(RoleMissing(caller.name, "this request", caller.role.word, Role.VIEWER.word)))
        if caller.role is Role.AGENT:
            raise Unauthenticated(f"the access of {caller.name} is that of an agent, which reads nothing")
        return caller


def _token_of(authorization: str) -> str:
    """Return the token in an `Authorization` header; empty if it has none.

    `orchestrator-client` can send a token only as the password of Basic authentication. Other passwords are ignored:
    a proxy that has checked one passes it on.
    """
    scheme, _, value = authorization.partition(" ")
    if scheme.lower() != "basic":
        return value.strip() if scheme.lower() == "bearer" else ""
    try:
        password = base64.b64decode(value).decode().partition(":")[2]
    except ValueError:
        return ""
    return password if password.startswith(TOKEN_PREFIX) else ""


def of_certificate(connection: Connection) -> Identity | None:
    """Return the identity in the certificate of a client; None without one."""
    certificate = connection.certificate
    if not certificate:
        return None
    subject = [value for part in certificate.get("subject", ()) for key, value in part if key == "commonName"]
    others = [value for _, value in certificate.get("subjectAltName", ())]
    names = frozenset(f"cert:{name}" for name in (*subject, *others))
    name = f"cert:{subject[0]}" if subject else min(names, default="cert:?")
    return Identity(name, names, certificate=connection.certificate_pem)


_OWN_SITE: Final = frozenset({"same-origin", "none"})
"""`none`: the person typed the address."""
_SAFE: Final = frozenset({"GET", "HEAD"})


def problem_of(request: Request, *, scheme: str, hosts: Collection[str], acts_on_get: bool) -> str:
    """Return why a request may come from a page of another site; empty = it does not.

    Args:
        scheme: `http` or `https`.
        hosts: Host names with a dot that are known to belong to this gateway.
        acts_on_get: A GET request of this path may change something.
    """
    host = request.headers.get("host", "")
    if scheme != "https" and not _is_known(host, hosts):
        return f"{host} is not known as a name of this gateway; add it to the setting HOSTS, or use the address"
    origin = request.headers.get("origin")
    if origin is not None and origin != f"{scheme}://{host}":
        return f"requests of pages from {origin} are not allowed"
    if request.method in _SAFE and not acts_on_get:
        return ""
    site = request.headers.get("sec-fetch-site")
    if site is not None:
        return "" if site in _OWN_SITE else "requests of pages from other sites are not allowed"
    if request.method in _SAFE and request.headers.get("user-agent", "").startswith("Mozilla/"):
        return "this address is for programs, such as curl"
    return ""


def _is_known(host_port: str, hosts: Collection[str]) -> bool:
    """Return whether a host name cannot be one that an attacker has registered: those have a dot."""
    host = host_port.partition("]")[0].lstrip("[") if host_port.startswith("[") else host_port.partition(":")[0]
    if "." not in host and ":" not in host:
        return True
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return host.lower() in hosts
    return True
