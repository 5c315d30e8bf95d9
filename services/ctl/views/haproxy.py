"""The configuration of HAProxy for clusters, and the script that it loads."""

import re
import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from importlib import resources
from ipaddress import IPv4Address
from pathlib import Path
from typing import Final
from urllib.parse import quote

from services.shared.topology.key import is_address

SCRIPT: Final = "primacy.lua"
HEADING: Final = "# Made by `primacy router`."
"""The start of each configuration."""
PROCESS_PATH: Final = "/process"
"""The relay responds to it with the ID of its process."""
USER: Final = "haproxy"
"""The user and the group that HAProxy's packages create."""
STATE_FILE: Final = Path("/var/lib/haproxy/primacy.routes")
_SUFFIXES: Final = ("", "_primary", "_read", "_replicas")
"""Of the names of the sections of a cluster."""
_FIRST_HOLD_ADDRESS: Final = IPv4Address("127.0.2.1")
"""Each cluster listens at its own address on loopback with the port of the relay, so it needs no further port."""


@dataclass(frozen=True, slots=True)
class Gateways:
    """The gateways that HAProxy follows.

    Attributes:
        endpoints: `host:port` of each.
        relay_port: Port on loopback through which the script reaches them.
        tls: Parameters of their servers for TLS, with a leading space; empty = without.
        token_file: The file from which the script reads its token; None = it sends none.
        follows_dns: HAProxy resolves their names every second. It asks the name servers of /etc/resolv.conf, and uses
            neither its search domains nor /etc/hosts. Otherwise the script resolves a name when its stream fails.
    """

    endpoints: tuple[str, ...]
    relay_port: int
    tls: str = ""
    token_file: Path | None = None
    follows_dns: bool = False


@dataclass(frozen=True, slots=True)
class RoutedCluster:
    """A cluster: its alias, or id if it has none, and host and port of its instances."""

    name: str
    instances: tuple[tuple[str, int], ...]


def tls_parameters(ca_file: Path, certificate: Path | None) -> str:
    """Return `Gateways.tls`; the key is in the file of the certificate, or in one with the further suffix `.key`."""
    own = "" if certificate is None else f" crt {shlex.quote(str(certificate))}"
    return f" ssl verify required ca-file {shlex.quote(str(ca_file))}{own}"


def script() -> str:
    """Return the Lua script, which is the same for every configuration."""
    return resources.files("services.ctl.views").joinpath(SCRIPT).read_text(encoding="utf-8")


def configuration(
    gateways: Gateways,
    clusters: Sequence[RoutedCluster],
    listen: str,
    max_lag: str,
    state_file: Path,
    site: str = "",
    user: str = "",
) -> str:
    """Return the configuration; `listen` is for the first primary, everything else has the ports after it.

    Args:
        site: Reads go to the replicas there if any is fit; empty = to all.
        user: The user and the group to which HAProxy changes; empty = it stays the user that has started it.
    """
    names, sections, taken = [], [], {"primacy_gateways"}
    for number, cluster in enumerate(clusters):
        name, path = re.sub(r"[^\w.:-]", "_", cluster.name, flags=re.ASCII), quote(cluster.name, safe=":")
        while any(name + suffix in taken for suffix in _SUFFIXES):  # Such as shop_read beside shop.
            name += "_"
        taken.update(name + suffix for suffix in _SUFFIXES)
        servers = "\n".join(f"    server {_server(*instance)}" for instance in cluster.instances)
        writes, reads = listeners(listen, number)
        names.append(f"{name}={path}")
        hold = f"{_FIRST_HOLD_ADDRESS + number}:{gateways.relay_port}"
        sections.append(_CLUSTER.format(name=name, path=path, servers=servers, writes=writes, reads=reads, hold=hold))
    named = "" if gateways.follows_dns else _gateway_names(gateways)
    general = _GENERAL.format(
        named=f"\n    setenv PRIMACY_NODE_NAMES {shlex.quote(named)}" if named else "",
        lookups=_LOOKUPS if named else "",
        heading=HEADING,
        user=f"\n    user {shlex.quote(user)}\n    group {shlex.quote(user)}" if user else "",
        clusters=shlex.quote(" ".join(names)),
        max_lag=quote(max_lag),
        site=f"\n    setenv PRIMACY_SITE {quote(site)}" if site else "",
        token=f"\n    setenv PRIMACY_TOKEN_FILE {shlex.quote(str(gateways.token_file))}" if gateways.token_file else "",
        port=gateways.relay_port,
        state_file=shlex.quote(str(state_file)),
        script=SCRIPT,
        process_path=PROCESS_PATH,
        servers=_gateway_servers(gateways),
    )
    if gateways.follows_dns or named:
        sections.append(_RESOLVERS)
    return "\n".join((general, *sections))


def listeners(listen: str, number: int) -> tuple[str, str]:
    """Return `host:port` for the writes and for the reads of a cluster; the first one has the number 0."""
    host, _, port = listen.rpartition(":")
    return f"{host}:{int(port) + 2 * number}", f"{host}:{int(port) + 2 * number + 1}"


def _gateway_servers(gateways: Gateways) -> str:
    options = gateways.tls + (" resolvers gateways" if gateways.follows_dns else "")
    return "\n".join(
        f"    server node{n} {endpoint}{options}" for n, endpoint in enumerate(gateways.endpoints, start=1)
    )


def _gateway_names(gateways: Gateways) -> str:
    """Return `server=host` for each gateway that is not given by its IP address."""
    hosts = (endpoint.rpartition(":")[0].strip("[]") for endpoint in gateways.endpoints)
    return " ".join(f"node{n}={host}" for n, host in enumerate(hosts, start=1) if not is_address(host))


def _server(host: str, port: int) -> str:
    """Return name and address of a server. The name is the one in routes, which have no brackets."""
    return f"{host}:{port} {f'[{host}]' if ':' in host else host}:{port}"


_GENERAL: Final = """\
{heading} It needs {script} in the same directory: `primacy router haproxy-script` prints that.
global{user}
    # For the journal, or the log of a container. At most `err`: systemd would show `emerg` on all terminals.
    log stderr format short daemon info err
    # A reload would keep the variables of the former configuration.
    unsetenv PRIMACY_SITE PRIMACY_TOKEN_FILE PRIMACY_NODE_NAMES
    setenv PRIMACY_CLUSTERS {clusters}
    setenv PRIMACY_MAX_LAG {max_lag}{site}
    setenv PRIMACY_RELAY_PORT {port}{token}{named}
    # The last routes, for a start while no gateway responds. HAProxy must be able to create files in this directory.
    setenv PRIMACY_STATE_FILE {state_file}
    # The script must not be interrupted while it changes servers.
    tune.lua.forced-yield 1000000
    .if version_atleast(3.1)
    tune.lua.bool-sample-conversion normal
    .endif
    default-path config
    lua-load {script}
    default-path current

defaults
    mode tcp
    # Frontends log the connections that have failed. Backends have no log, which would repeat each change of a server:
    # HAProxy writes those to standard error anyway.
    option dontlog-normal
    timeout connect 1s
    # As long as MySQL keeps idle connections (wait_timeout).
    timeout client 8h
    timeout server 8h
    # A name that cannot be resolved does not prevent a start. No host has this address (RFC 5737).
    default-server init-addr libc,192.0.2.1

# The script reads a stream of routes from each gateway through this relay.
listen primacy_gateways
    mode http
    bind 127.0.0.1:{port}
    option http-no-delay
    retries 0
    timeout connect 3s
    timeout client 5s
    timeout server 5s
    # By this, `primacy router join` sees whether a reload has succeeded.
    http-request return status 200 content-type text/plain lf-string %pid if {{ path {process_path} }}{lookups}
    http-request deny unless {{ path_beg /routes/ }}
    use-server %[req.hdr(primacy-gateway)] if TRUE
    .if version_atleast(3.3)
    # HAProxy would demand the script's Host header, `localhost`, in the certificate of each gateway.
    default-server no-sni-auto
    .endif
{servers}
"""

_CLUSTER: Final = """\
frontend {name}
    bind {writes}
    bind {hold} name hold
    log global
    option tcplog
    tcp-request inspect-delay 20s
    tcp-request content lua.primacy_suspect_primary {path} if {{ so_name -m str hold }}
    tcp-request content lua.primacy_await_primary {path}
    tcp-request content reject if {{ var(txn.primacy_held) -m bool }}
    default_backend {name}_primary

backend {name}_primary
    # A connection that does not reach the primary goes to the last server, which leads back to the frontend.
    # It waits there for the failover: applications connect again before any node can report the crash.
    balance first
    retries 1
    option redispatch 1
    # The script enables servers. It uses the spare ones for instances that are added later.
    default-server disabled
{servers}
    server-template spare 2 192.0.2.1:3306
    server hold {hold}

frontend {name}_read
    bind {reads}
    log global
    option tcplog
    tcp-request inspect-delay 3s
    tcp-request content lua.primacy_await_route {path} if {{ nbsrv({name}_replicas) eq 0 }}
    default_backend {name}_replicas

backend {name}_replicas
    balance leastconn
    option redispatch 1
    default-server disabled
{servers}
    server-template spare 32 192.0.2.1:3306
"""

_LOOKUPS: Final = """
    # The script cannot ask a name server itself. `resolvers` on a server would disable one that is only in /etc/hosts.
    http-request do-resolve(txn.address,gateways,ipv4) req.hdr(primacy-name) if { path /address/ipv4 }
    http-request do-resolve(txn.address,gateways,ipv6) req.hdr(primacy-name) if { path /address/ipv6 }
    acl is_resolved var(txn.address) -m found
    http-request return status 200 content-type text/plain lf-string %[var(txn.address)] if is_resolved"""

_RESOLVERS: Final = """\
# A gateway may have another address after a restart.
resolvers gateways
    parse-resolv-conf
    hold valid 1s
"""
