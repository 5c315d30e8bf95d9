"""Settings of the gateway."""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, ClassVar, Self

from pydantic import model_validator
from pydantic_settings import SettingsConfigDict

from services.shared.runtime.config.configuration import Internal
from services.shared.runtime.config.nodes import Service
from services.shared.runtime.config.settings import (
    COMMAS,
    HostPort,
    ServiceSettings,
    derived,
    listener,
    local_endpoint,
    metrics_endpoint,
)


def _metrics_sources(values: Mapping[str, Any]) -> tuple[str, ...]:
    others = (service for service in Service if service is not Service.GATEWAY and values["metrics"])
    return tuple(metrics_endpoint(values["address"], service) for service in others)


class GatewaySettings(ServiceSettings):
    """Settings of the gateway."""

    model_config = SettingsConfigDict(env_prefix="PRIMACY_GATEWAY_")

    hosts: Annotated[tuple[str, ...], COMMAS] = ()
    """Host names with a dot that requests without TLS may address, such as `["db1.example.com"]`.
    Addresses and names without a dot are always accepted. Another name may belong to a page that attacks this host."""
    trusted_proxies: Annotated[tuple[str, ...], COMMAS] = ()
    """Identities of proxies that authenticate people: `["cert:proxy"]`, or `["unix:www-data"]` on
    loopback. Their header `X-Forwarded-User` names the person who makes a request."""
    console_cert_file: Path | None = None
    """Private key and certificate chain in one PEM file, from an authority that browsers trust. The chain is shown to
    clients that ask for a host name which the node's own certificate lacks."""
    # Not settings: derived from the address of the node, or constants for which tests pass other values.
    listen: Internal[HostPort] = listener(Service.GATEWAY)
    """Address on which HTTP, or with TLS files HTTPS, is served; port 0 selects a free port."""
    discovery_endpoint: Internal[HostPort] = local_endpoint(Service.DISCOVERY)
    """Address of the discovery service of this node."""
    analysis_endpoint: Internal[HostPort] = local_endpoint(Service.ANALYSIS)
    """Address of the analysis service of this node."""
    recovery_endpoint: Internal[HostPort] = local_endpoint(Service.RECOVERY)
    """Address of the recovery service of this node."""
    consensus_endpoint: Internal[HostPort] = local_endpoint(Service.CONSENSUS)
    """Address of the consensus service of this node."""
    peers: Internal[tuple[HostPort, ...] | None] = None
    """The gateways of the other nodes; None = according to the membership of the group."""
    metrics_sources: Internal[tuple[HostPort, ...]] = derived(_metrics_sources)
    """Addresses at which the other services of this node serve their metrics; `/metrics` returns all of them."""

    # Constants.
    proxy_user_header: ClassVar[str] = "X-Forwarded-User"
    """Header with the person's name, as `user:ann` in `primacy access role set`. Only trusted proxies may send it."""

    @model_validator(mode="after")
    def _check_console_file(self) -> Self:
        if self.console_cert_file is None:
            return self
        if not self.tls_enabled:
            raise ValueError("console_cert_file needs the files of [tls]")
        if not os.access(self.console_cert_file, os.R_OK):
            raise ValueError(f"cannot read {self.console_cert_file}")
        return self
