"""Calls the services for a request of orchestrator's API, on behalf of its caller."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

from connectrpc.code import Code
from connectrpc.errors import ConnectError
from primacy.topology.v1 import topology_pb2 as pb

from services.gateway.orchestrator.values import Inventory, host_port
from services.gateway.rpc import Calls, Method, error_json
from services.shared.runtime.system import new_uuid
from services.shared.topology.key import DEFAULT_PORT, InstanceKey

DISCOVERY: Final = "discovery.v1.DiscoveryService"
ANALYSIS: Final = "analysis.v1.AnalysisService"
RECOVERY: Final = "recovery.v1.RecoveryService"
HEALTH: Final = "recovery.v1.HealthService"
TOPOLOGY: Final = "recovery.v1.TopologyService"
CLUSTERS: Final = "recovery.v1.ClusterService"
GROUP: Final = "consensus.v1.GroupService"
REGISTRY: Final = "consensus.v1.RegistryService"
AUDIT: Final = "consensus.v1.AuditService"

_PAGE: Final = 1_000
_MAX_PAGES: Final = 50
_TIMEOUT_S: Final = 90.0
"""Longer than a topology change may take."""


@dataclass
class BadRequest(Exception):
    """The request cannot be served; the message is shown to the caller."""

    problem: str

    def __str__(self) -> str:
        return self.problem


def endpoint(host: str, port: str) -> str:
    if not host or not port.isdecimal() or int(port) > 65535:
        raise BadRequest(f"{host}:{port} is not an instance")
    return str(InstanceKey.of(host.strip("[]"), int(port)))


def hint_of(parts: Sequence[str]) -> str:
    """Return the cluster that one or two parts of a path name: an alias, an id, `host:port`, or `host/port`."""
    return host_port(*parts) if len(parts) == 2 else "".join(parts)


def _details(error: ConnectError) -> list[Mapping[str, Any]]:
    return [detail.get("debug", {}) for detail in error_json(error).get("details", ())]


def refusal_of(error: ConnectError) -> str:
    """Return why a change of the topology was refused; empty for other errors."""
    refusals = (detail.get("metadata", {}).get("refusal", "") for detail in _details(error))
    return next(filter(None, refusals), "")


class ServiceClient:
    """Calls methods by name, with their fields as keyword arguments; types come from the descriptors."""

    def __init__(self, calls: Calls, methods: Mapping[str, Method]) -> None:
        self._calls = calls
        self._methods = methods

    async def call(self, service: str, method_name: str, /, **fields: Any) -> Any:
        method = self._methods[f"/primacy.{service}/{method_name}"]
        if "request_id" in method.request.DESCRIPTOR.fields_by_name:
            fields = {"request_id": str(new_uuid()), **fields}
        request = method.request(**fields).SerializeToString()
        return method.response.FromString(await self._calls.single(method, request, _TIMEOUT_S))

    async def listed(self, service: str, method_name: str, items: str, /, **fields: Any) -> list[Any]:
        collected: list[Any] = []
        token = ""
        for _ in range(_MAX_PAGES):
            page = await self.call(service, method_name, page_size=_PAGE, page_token=token, **fields)
            collected += getattr(page, items)
            token = page.next_page_token
            if not token:
                break
        return collected

    async def call_unless_gone(self, service: str, method_name: str, /, **fields: Any) -> None:
        """Delete or end something; as in orchestrator, it is no error if it does not exist."""
        try:
            await self.call(service, method_name, **fields)
        except ConnectError as error:
            if not any(detail.get("reason") == "ITEM_UNKNOWN" for detail in _details(error)):
                raise

    async def fleet(self, hint: str = "") -> Inventory:
        """Return the topology of a cluster; of all for an empty hint.

        Args:
            hint: An alias, an id, or a member, whose port may be omitted if it is the default.
        """
        try:
            return Inventory((await self.call(DISCOVERY, "GetTopology", cluster=hint)).snapshot)
        except ConnectError as error:
            if error.code is Code.NOT_FOUND and hint and ":" not in hint:
                with suppress(ConnectError):
                    return await self.fleet(f"{hint}:{DEFAULT_PORT}")
            raise

    async def cluster(self, hint: str) -> str:
        """Return a name of a cluster that all services accept, given a hint as for `fleet`; empty for an empty one."""
        return hint if not hint or ":" in hint else next(iter((await self.fleet(hint)).clusters), hint)

    async def instance(self, name: str) -> tuple[pb.Instance, Inventory]:
        fleet = await self.fleet(name)
        instance = fleet.instances.get(name) or next(
            (instance for instance in fleet.instances.values() if name in instance.other_endpoints), None
        )
        if instance is None:
            raise BadRequest(f"{name} is not known")
        return instance, fleet
