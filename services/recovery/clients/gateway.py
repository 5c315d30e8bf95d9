"""Asks the gateway of this node about the HAProxies that follow it."""

import http.client
import json
import ssl
from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from typing import Final, Protocol
from urllib.parse import quote

from google.protobuf import json_format
from primacy.recovery.v1 import node_report_pb2
from primacy.recovery.v1.node_report_pb2 import CheckRoutersRequest, RouterReport

from services.recovery.settings import RecoverySettings
from services.shared.runtime.clock import monotonic_s, wall_clock_step
from services.shared.runtime.rpc.timestamps import shifted
from services.shared.runtime.system import in_thread

_CALL_S: Final = 3.0
_ANSWER_S: Final = 0.8
"""What the gateway gets beyond its wait for routers; less than the leader gives this node."""
_ROUTERS: Final = "/routers"
_HTTP_ERRORS: Final = (OSError, ValueError, http.client.HTTPException)
_CONNECTION_S: Final = 30.0
"""How long a connection to the gateway is used: only a new one shows that it accepts clients, and its certificate."""


class Gateway(Protocol):
    """The gateway of this node. None: it does not respond, or is not healthy."""

    async def routers(self) -> Sequence[RouterReport] | None:
        """Return what it knows about HAProxies."""

    async def check(self, request: CheckRoutersRequest) -> Sequence[RouterReport] | None:
        """Return what the HAProxies of a cluster answer now."""

    async def forget(self, name: str) -> bool:
        """Make it forget an HAProxy that does not follow it; return whether it did."""

    async def routes(self) -> Mapping[str, tuple[int, bool | None]] | None:
        """Return by cluster ID the epoch of each primary, and whether it may receive writes; None = no evidence."""

    async def keep_routes(self, forced_epochs: Mapping[str, int]) -> Sequence[str] | None:
        """Make it route these primaries, by cluster ID, until it has a leader; return the clusters without a route."""


class Haproxies:
    """The `RouterPort` of the HAProxies that follow the gateway of this node.

    Attributes:
        names: Those that the gateway knew when it last responded.
    """

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self._reports: Sequence[RouterReport] = ()
        self.names: set[str] = set()

    def reports(self) -> Sequence[RouterReport]:
        return self._reports

    async def check(self, request: CheckRoutersRequest) -> Sequence[RouterReport] | None:
        return await self._gateway.check(request)

    async def refresh(self) -> bool:
        """Renew the reports; return whether the gateway has responded."""
        reports = await self._gateway.routers()
        self._reports = reports or ()
        if reports is not None:
            self.names = {report.name for report in reports}
        return reports is not None

    async def forget(self, name: str) -> bool:
        """Make the gateway forget an HAProxy that does not follow it; return whether it did."""
        if was_known := await self._gateway.forget(name):
            self._reports = [report for report in self._reports if report.name != name]
            self.names.discard(name)
        return was_known


class GatewayClient:
    """The `Gateway` of this node. Periodic reads share a connection: a TLS handshake for each took 2 % of a core."""

    def __init__(self, settings: RecoverySettings) -> None:
        self._settings = settings
        self._connection: http.client.HTTPConnection | None = None
        self._connected_s = 0.0

    async def routers(self) -> Sequence[RouterReport] | None:
        return await in_thread(self._routers) if self._settings.gateway_endpoint else ()

    async def check(self, request: CheckRoutersRequest) -> Sequence[RouterReport] | None:
        if not self._settings.gateway_endpoint:
            return ()
        timeout_s = request.wait.ToTimedelta().total_seconds() + _ANSWER_S
        return _reports_in(await in_thread(self._once, "POST", _ROUTERS, json_format.MessageToJson(request), timeout_s))

    async def forget(self, name: str) -> bool:
        if not self._settings.gateway_endpoint:
            return False
        return await in_thread(self._once, "DELETE", f"{_ROUTERS}?name={quote(name)}", "", _CALL_S) is not None

    async def routes(self) -> Mapping[str, tuple[int, bool | None]] | None:
        if not self._settings.gateway_endpoint:
            return None
        body = await in_thread(self._once, "GET", "/standings", "", _CALL_S)
        if body is None:
            return None
        return {cluster_id: (route["epoch"], route["routed"]) for cluster_id, route in json.loads(body).items()}

    async def keep_routes(self, forced_epochs: Mapping[str, int]) -> Sequence[str] | None:
        if not self._settings.gateway_endpoint:
            return None
        body = await in_thread(self._once, "POST", "/standings", json.dumps(forced_epochs), _CALL_S)
        return None if body is None else list(json.loads(body))

    def _routers(self) -> Sequence[RouterReport] | None:
        if monotonic_s() >= self._connected_s + _CONNECTION_S:
            self.close()
        may_be_closed = self._connection is not None
        if self._get("/health") is None and (not may_be_closed or self._get("/health") is None):
            return None
        return _reports_in(self._get(_ROUTERS)) or ()

    def _get(self, path: str) -> str | None:
        """Return the body of a response; None unless its status is 200, and then the connection is closed."""
        with suppress(*_HTTP_ERRORS):
            if self._connection is None:
                self._connection, self._connected_s = self._connect(_CALL_S), monotonic_s()
            return _request(self._connection, "GET", path)
        self.close()
        return None

    def _once(self, method: str, path: str, body: str, timeout_s: float) -> str | None:
        """Like `_get`, on a connection of its own."""
        with suppress(*_HTTP_ERRORS), closing(self._connect(timeout_s)) as connection:
            return _request(connection, method, path, body)
        return None

    def _connect(self, timeout_s: float) -> http.client.HTTPConnection:
        endpoint = self._settings.gateway_endpoint
        if not self._settings.tls_enabled:
            return http.client.HTTPConnection(endpoint, timeout=timeout_s)
        authorities, key, chain = self._settings.tls_files
        context = ssl.create_default_context(cafile=authorities)
        context.load_cert_chain(chain, key)
        return http.client.HTTPSConnection(endpoint, timeout=timeout_s, context=context)

    def close(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()


def _request(connection: http.client.HTTPConnection, method: str, path: str, body: str | None = None) -> str:
    connection.request(method, path, body, headers={"Host": "localhost"})
    with connection.getresponse() as response:
        if response.status != http.HTTPStatus.OK:
            raise http.client.HTTPException(response.status)
        return response.read().decode()


def _reports_in(body: str | None) -> Sequence[RouterReport] | None:
    response = node_report_pb2.CheckRoutersResponse()
    with suppress(json_format.ParseError):
        if body is not None:
            return shifted(json_format.Parse(body, response, ignore_unknown_fields=True), -wall_clock_step()).routers
    return None
