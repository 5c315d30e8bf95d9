"""The configuration of HAProxy for clusters; pure."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final
from urllib.parse import quote

_WAIT: Final = "1s"


@dataclass(frozen=True, slots=True)
class Gateways:
    """The gateways that HAProxy asks.

    Attributes:
        endpoints: `host:port` of each.
        check_port: Port on loopback at which HAProxy itself passes health checks on to one of them.
        tls: Parameters of their servers for TLS, with a leading space; empty = without.
    """

    endpoints: tuple[str, ...]
    check_port: int
    tls: str = ""


@dataclass(frozen=True, slots=True)
class RoutedCluster:
    """A cluster: its alias, or id if it has none, and host and port of its instances."""

    name: str
    instances: tuple[tuple[str, int], ...]


def configuration(gateways: Gateways, clusters: Sequence[RoutedCluster], listen: str, max_lag: str) -> str:
    """Return the configuration; `listen` is for the first primary, everything else has the ports after it."""
    host, _, port = listen.rpartition(":")
    first = int(port)
    parts = [_GENERAL.format(port=gateways.check_port, servers=_gateway_servers(gateways))]
    for number, cluster in enumerate(clusters):
        name, path = (
            re.sub(r"[^\w.:-]", "_", cluster.name, flags=re.ASCII),
            quote(cluster.name, safe=":").replace("%", "%%"),
        )
        servers = "\n".join(f"    server {_server(*instance)}" for instance in cluster.instances)
        values = {"name": name, "path": path, "port": gateways.check_port, "servers": servers, "wait": _WAIT}
        primary, replicas = (f"{host}:{first + 2 * number + offset}" for offset in (0, 1))
        parts += [
            _PRIMARY.format(listen=primary, **values),
            _REPLICAS.format(listen=replicas, max_lag=max_lag, **values),
        ]
    return "\n".join(parts)


def _gateway_servers(gateways: Gateways) -> str:
    return "\n".join(
        f"    server node{n} {endpoint}{gateways.tls}" for n, endpoint in enumerate(gateways.endpoints, start=1)
    )


def _server(host: str, port: int) -> str:
    """Return name and address of a server. The name is sent to the gateway, which expects it without brackets."""
    return f"{host}:{port} {f'[{host}]' if ':' in host else host}:{port}"


_GENERAL: Final = """\
# Made by `primacy routing haproxy`.
defaults
    timeout connect 1s
    # As long as MySQL keeps idle connections (wait_timeout).
    timeout client 8h
    timeout server 8h

# Health checks pass through here, so that any gateway can answer them. While none responds, servers keep their state:
# the loss of all nodes does not stop a healthy primary.
listen primacy_gateways
    mode http
    # All checks ask the same gateway, so that they agree.
    balance first
    bind 127.0.0.1:{port}
    timeout connect 200ms
    timeout client 5s
    timeout server 3s
    option httpchk GET /health
    option httpclose
    http-reuse never
    retries 2
    option redispatch 1
    retry-on conn-failure empty-response response-timeout
    http-request set-var(txn.state) req.hdr(x-haproxy-server-state)
    http-after-response set-status 200 if {{ var(txn.state) -m beg UP }} !{{ res.hdr(primacy) -m found }}
    default-server check inter 500ms fastinter 100ms fall 1 rise 1 init-addr last,libc,none
{servers}
"""

_PRIMARY: Final = """\
frontend {name}
    mode tcp
    bind {listen}
    # During a change, two servers can be up for some milliseconds: no connection is accepted then.
    tcp-request connection reject if {{ nbsrv({name}_primary) gt 1 }}
    default_backend {name}_primary

backend {name}_primary
    mode tcp
    # HAProxy would wait a second before it tries a dead primary again, and hold up the application meanwhile.
    retries 0
    timeout check 4s
    option httpchk
    # The gateway answers when the state has changed, or after {wait}.
    http-check send-state
    http-check send meth GET uri-lf "/primary/{path}?instance=%[srv_name]&wait={wait}"
    http-check expect status 200
    default-server check addr 127.0.0.1 port {port} inter 20ms fall 1 rise 1 init-addr last,libc,none
    default-server on-marked-down shutdown-sessions
{servers}
"""

_REPLICAS: Final = """\
frontend {name}_read
    mode tcp
    bind {listen}
    default_backend {name}_replicas

backend {name}_replicas
    mode tcp
    balance leastconn
    timeout check 4s
    option httpchk
    http-check send-state
    http-check send meth GET uri-lf "/replica/{path}?instance=%[srv_name]&wait={wait}&max_lag={max_lag}"
    http-check expect status 200
    default-server check addr 127.0.0.1 port {port} inter 20ms fall 1 rise 1 init-addr last,libc,none
{servers}
"""
