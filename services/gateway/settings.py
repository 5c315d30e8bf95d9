"""Settings of the gateway."""

from __future__ import annotations

from pydantic_settings import SettingsConfigDict

from services.shared.runtime.nodes import Service
from services.shared.runtime.settings import HostPort, ServiceSettings, listener, local_endpoint


class GatewaySettings(ServiceSettings):
    """Settings of the gateway, from the environment variables `PRIMACY_GATEWAY_<NAME>`."""

    model_config = SettingsConfigDict(env_prefix="PRIMACY_GATEWAY_")

    listen: HostPort = listener(Service.GATEWAY)
    """Address on which HTTP, or with TLS files HTTPS, is served; port 0 selects a free port."""
    discovery_endpoint: HostPort = local_endpoint(Service.DISCOVERY)
    """Address of the discovery service of this node."""
    analysis_endpoint: HostPort = local_endpoint(Service.ANALYSIS)
    """Address of the analysis service of this node."""
    recovery_endpoint: HostPort = local_endpoint(Service.RECOVERY)
    """Address of the recovery service of this node."""
    consensus_endpoint: HostPort = local_endpoint(Service.CONSENSUS)
    """Address of the consensus service of this node."""
    peers: tuple[HostPort, ...] | None = None
    """Addresses at which browsers reach the gateways of the other nodes. An open page of the web console continues
    there when this node does not respond."""
    metrics_sources: tuple[HostPort, ...] = ()
    """Addresses at which the services of this node serve their metrics (`METRICS_LISTEN`). `/metrics` of the gateway
    returns all of them."""
    hosts: tuple[str, ...] = ()
    """JSON list of host names with a dot that requests without TLS may address, such as `["db1.example.com"]`.
    Addresses and names without a dot are always accepted. Another name may belong to a page that attacks this host."""
    trusted_proxies: tuple[str, ...] = ()
    """JSON list of the identities of proxies that authenticate people: `["cert:proxy"]`, or `["unix:www-data"]` on
    loopback. Their header `proxy_user_header` says who makes a request."""
    proxy_user_header: str = "X-Forwarded-User"
    """Header with the name of the person, as `user:ann` in the roles file. Only trusted proxies may send it."""
