"""Settings of discovery."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import replace
from datetime import timedelta
from typing import Annotated, Self

from pydantic import Field, model_validator
from pydantic_settings import SettingsConfigDict

from services.discovery.core.model import Limits
from services.discovery.core.naming import NameMethod
from services.discovery.core.schedule import Pool
from services.shared.mysql.access import MysqlAccess
from services.shared.mysql.connect import ConnectionSettings
from services.shared.runtime.nodes import Service
from services.shared.runtime.settings import Duration, HostPort, OptionalHostPort, listener, local_endpoint
from services.shared.topology.key import InstanceKey


class DiscoverySettings(MysqlAccess):
    """Settings of discovery, from the environment variables `PRIMACY_DISCOVERY_<NAME>`."""

    model_config = SettingsConfigDict(frozen=True, extra="forbid", env_prefix="PRIMACY_DISCOVERY_")

    # Serving and storing.
    listen: HostPort = listener(Service.DISCOVERY)
    """Address on which the API listens."""
    consensus_endpoint: OptionalHostPort = local_endpoint(Service.CONSENSUS)
    """Address of the consensus service of this node, which provides cluster ids and epochs. Empty: run without
    consensus."""
    peers: tuple[HostPort, ...] | None = None
    """Addresses of the discovery services of the other nodes, to which requests to discover or forget servers are
    forwarded."""
    metrics_server_limit: int = 500
    """Up to this number of servers, each has its own metrics (lag, state); 0 = never."""
    history: Duration = timedelta(days=30)
    """How long the history of servers is stored."""
    store_delay: Duration = timedelta(seconds=3)
    """Minimum interval between writes of positions and lag to the store."""

    # Finding servers and their names.
    seeds: tuple[HostPort, ...] = ()
    """Servers from which discovery starts, as a JSON list of `host:port`. One per topology is enough if its
    replicas are added automatically, see `allow_instances`."""

    allow_instances: tuple[str, ...] = ()
    """JSON list of networks (`10.1.0.0/16`) and patterns for host names (`*.db.example.org`). Other endpoints that a
    server reports are shown as refused until `primacy discover` adds them. Empty: replicas are added only if their
    certificates are verified or they run on the host of this node. `["*"]`: always. An added server can obtain the
    passwords of primacy's accounts."""
    ignore_instances: tuple[str, ...] = ()
    """JSON list of regular expressions for `host:port`; matching servers are never probed."""
    ignore_replicas: tuple[str, ...] = ()
    """JSON list of regular expressions for `host:port`; matching replicas that a source reports are ignored."""
    ignore_sources: tuple[str, ...] = ()
    """JSON list of regular expressions for `host:port`; matching sources that a replica reports are ignored."""
    ignore_accounts: tuple[str, ...] = ()
    """JSON list of regular expressions for replication accounts of tools that read binary logs and are not servers."""
    forget_after: Duration = timedelta(days=10)
    """A server that has not responded for this long is forgotten."""

    name_method: NameMethod = NameMethod.NONE
    """How the canonical name of a host is determined: `none` (the name as given), `cname` or `ip` (from DNS)."""
    name_expiry: Duration = timedelta(hours=1)
    """How long DNS results are cached; names are resolved in the background, and probes do not wait for it."""
    name_timeout: Duration = timedelta(seconds=2)
    """Timeout of a DNS lookup."""
    name_reject: tuple[str, ...] = ()
    """JSON list of regular expressions for names and addresses; matching DNS results are rejected, as loopback
    addresses are."""

    # Connections to servers.
    connect_timeout: Duration = timedelta(seconds=1)
    """Timeout of a connection attempt to a server."""

    # Probes and their pools.
    probe_timeout: Duration = timedelta(milliseconds=1500)
    """Deadline of a routine probe, after which its connection is closed."""
    healthy_pool_size: Annotated[int, Field(ge=1)] = 64
    """Maximum number of concurrent probes of servers whose last probe succeeded. The default is enough for 10,000
    servers with the default `poll` and a response time of 30 ms. Primaries and bursts have separate pools."""
    suspect_pool_size: Annotated[int, Field(ge=1)] = 16
    """Maximum number of concurrent probes of servers whose last probe failed, so that these do not delay healthy
    ones."""

    probe_processes: Annotated[int, Field(ge=0, le=64)] | None = None
    """Number of extra processes that probe servers; 0: discovery probes all of them itself. Default: none for fewer
    than 2,000 servers; for more, one less than the host has processors, but at least 1 and at most 4."""

    # Schedule.
    poll: Duration = timedelta(seconds=5)
    """Interval between two probes of a server that responds. Most failures are suspected and detected long before the
    next one."""
    primary_poll: Duration = timedelta(seconds=1)
    """Interval between two probes of a server that accepts writes, even if it does not respond, so that a hung or
    returned primary is detected sooner than with `poll`. With more than 300 primaries it grows."""
    poll_jitter: Annotated[float, Field(ge=0, le=0.5)] = 0.1
    """Share of `poll` by which each interval varies, so that probes are spread evenly."""
    full_probe_period: Duration = timedelta(seconds=60)
    """Interval between reads of values that rarely change: settings, names, semi-synchronous plugins. With more than
    3,000 servers it grows."""
    dead_poll_max: Duration = timedelta(seconds=15)
    """Maximum interval between probes of a server that does not respond; intervals start at 1 s and grow by half."""

    # Suspicion.
    slow_after: Duration = timedelta(milliseconds=500)
    """A server becomes suspect if a routine probe has had no response for this long."""
    burst_timeout: Duration = timedelta(milliseconds=500)
    """Deadline of each probe in a burst; only a hung server reaches it."""
    burst_length: Duration = timedelta(seconds=2)
    """Maximum duration of a burst."""
    hung_burst_length: Duration = timedelta(seconds=15)
    """Maximum duration of a burst while a suspect with replicas does not respond."""
    burst_limit: Annotated[int, Field(ge=1)] = 32
    """Maximum number of concurrent bursts. Further suspicions are queued, primaries first, and a burst on a primary
    preempts one on a replica."""

    # What counts as a problem.
    check_grace: Duration = timedelta(seconds=1)
    """How long after `poll` the last reading stays valid while a probe hangs."""

    # Grey failures.
    write_probe_table: str = ""
    """`schema.table` with the columns `id INT PRIMARY KEY` and `written TIMESTAMP(6)`. After each probe of a writable
    primary, row 1 of this table is written. Empty: there are no write probes."""
    write_probe_timeout: Duration = timedelta(seconds=1)
    """Timeout of a write probe, after which the write counts as blocked and its connection is closed."""

    # Preflights.
    preflight_timeout: Duration = timedelta(seconds=2)
    """Timeout of a query of a preflight."""

    # Classification: queries with one column, run on each server separately from its probes; empty: not run.
    data_center_query: str = ""
    """Query that returns the data centre of the server."""
    region_query: str = ""
    """Query that returns the region of the server."""
    environment_query: str = ""
    """Query that returns the environment of the server: `prod`, `test`, …"""
    instance_alias_query: str = ""
    """Query that returns a short display name of the server."""
    cluster_alias_query: str = ""
    """Query that returns the alias of the cluster; the result on the primary applies."""
    cluster_domain_query: str = ""
    """Query that returns the domain name of the cluster; the result on the primary applies."""
    promotion_rule_query: str = ""
    """Query that returns the promotion rule: `must`, `prefer`, `neutral`, `prefer_not` or `must_not`; empty:
    `neutral`."""
    semi_sync_priority_query: str = ""
    """Query that returns the semi-synchronous priority: replicas with a higher number acknowledge first, 0 never."""
    lag_query: str = ""
    """Query that returns the lag in seconds, for example from a heartbeat table; run after each probe, and used instead
    of the lag that the server reports."""
    query_timeout: Duration = timedelta(seconds=1)
    """Timeout of a classification query; a failed query is retried after a minute."""
    query_pool_size: Annotated[int, Field(ge=1)] = 4
    """Maximum number of servers on which such queries run at the same time."""
    data_center_pattern: str = ""
    """Regular expression for the host name; the data centre is its first group, or else the whole match."""
    region_pattern: str = ""
    """Regular expression for the host name; the region is its first group, or else the whole match."""
    environment_pattern: str = ""
    """Regular expression for the host name; the environment is its first group, or else the whole match."""
    cluster_alias_patterns: dict[str, str] = Field(default_factory=dict)
    """JSON object: regular expressions for the `host:port` of a primary, with the alias of its cluster; the first match
    applies."""

    @model_validator(mode="after")
    def _check_durations(self) -> Self:
        for name in (
            "poll",
            "primary_poll",
            "connect_timeout",
            "probe_timeout",
            "burst_timeout",
            "full_probe_period",
            "query_timeout",
            "name_expiry",
            "name_timeout",
            "forget_after",
            "history",
        ):
            if getattr(self, name) <= timedelta():
                raise ValueError(f"{name} must be longer than 0")
        return self

    @model_validator(mode="after")
    def _queries_are_statements(self) -> Self:
        for name in (name for name in type(self).model_fields if name.endswith("_query")):
            query = getattr(self, name).rstrip("; \n")
            if ";" in query or re.search(r"--(\s|$)", query):
                raise ValueError(f"{name} must be one statement: write it without ';' inside and without '--' comment")
        return self

    @model_validator(mode="after")
    def _table_is_a_name(self) -> Self:
        if self.write_probe_table and not re.fullmatch(r"[A-Za-z0-9_$]+\.[A-Za-z0-9_$]+", self.write_probe_table):
            raise ValueError("write_probe_table must be schema.table, of letters, digits, _ and $")
        return self

    def probe_connection(self) -> ConnectionSettings:
        """Return the settings for connections of probes; raise `OSError` if a password or certificate is unreadable."""
        return replace(
            self.connection(self.connect_timeout, reader=True),
            read_timeout=self.probe_timeout,
            write_timeout=self.probe_timeout,
            program_name="primacy-discovery",
        )

    @property
    def pool_sizes(self) -> Mapping[Pool, int]:
        """The maximum number of concurrent probes in each pool. Each hanging primary occupies one slot."""
        return {
            Pool.BURST: 256,
            Pool.PRIMARY: 64,
            Pool.ROUTINE: self.healthy_pool_size,
            Pool.SUSPECT: self.suspect_pool_size,
        }

    @property
    def limits(self) -> Limits:
        """The limits that readings are compared with."""
        return Limits(self.poll, self.check_grace, self.slow_after)

    @property
    def seed_keys(self) -> frozenset[InstanceKey]:
        """The endpoints of `seeds`."""
        return frozenset(map(InstanceKey.parse, self.seeds))

    @property
    def write_probe(self) -> str:
        """The statement of a write probe; empty = there are no write probes."""
        if not self.write_probe_table:
            return ""
        schema, table = self.write_probe_table.split(".")
        # Both names were checked above.
        return f"REPLACE INTO `{schema}`.`{table}` (id, written) VALUES (1, CURRENT_TIMESTAMP(6))"  # noqa: S608

    @model_validator(mode="after")
    def _patterns_compile(self) -> Self:
        named = {name: getattr(self, name) for name in type(self).model_fields if name.endswith("_pattern")}
        lists = ("ignore_instances", "ignore_replicas", "ignore_sources", "ignore_accounts", "name_reject")
        named |= {f"{name}[{place}]": one for name in lists for place, one in enumerate(getattr(self, name))}
        listed = {f"cluster_alias_patterns[{pattern!r}]": pattern for pattern in self.cluster_alias_patterns}
        for name, pattern in {**named, **listed}.items():
            try:
                re.compile(pattern)
            except re.error as error:
                raise ValueError(f"{name} is not a regular expression: {error}") from None
        return self
