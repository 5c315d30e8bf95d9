"""Settings of discovery."""

import re
from collections.abc import Mapping
from copy import replace
from datetime import timedelta
from typing import Annotated, ClassVar

from pydantic import AfterValidator, BeforeValidator
from pydantic_settings import SettingsConfigDict

from services.discovery.core.clusters.classification import PATTERN_LABELS
from services.discovery.core.model import ProbeLimits
from services.discovery.core.scheduling.schedule import Pool
from services.discovery.core.topology.naming import NameMethod
from services.shared.mysql.access import MysqlAccess
from services.shared.mysql.connect import ConnectionSettings
from services.shared.runtime.config.configuration import Internal
from services.shared.runtime.config.nodes import Service
from services.shared.runtime.config.patterns import compile_host_regex, parse_allowed, parse_host_patterns
from services.shared.runtime.config.settings import (
    COMMAS,
    Duration,
    HostPort,
    OptionalHostPort,
    PositiveDuration,
    listener,
    local_endpoint,
    metrics_listener,
)
from services.shared.runtime.config.values import parse_servers
from services.shared.topology.key import InstanceKey


def _check_pattern(text: str) -> str:
    compile_host_regex(text)
    return text


def _check_groups(text: str) -> str:
    groups = compile_host_regex(text).groupindex.keys()
    if text and not (groups and groups <= set(PATTERN_LABELS)):
        raise ValueError(f"needs groups such as (?P<data_center>...), named only {', '.join(PATTERN_LABELS)}")
    return text


def _check_allowed(text: str) -> str:
    parse_allowed(text)
    return text


def _check_query(text: str) -> str:
    query = text.rstrip("; \n")
    if ";" in query or re.search(r"--(\s|$)", query):
        raise ValueError("must be one statement: write it without ';' inside and without '--' comment")
    return query


def _check_queries(text: str) -> str:
    return "; ".join(filter(None, (_check_query(query).strip() for query in text.split(";"))))


def _check_table(text: str) -> str:
    if text and not re.fullmatch(r"[A-Za-z0-9_$]+\.[A-Za-z0-9_$]+", text):
        raise ValueError("must be schema.table, of letters, digits, _ and $")
    return text


Pattern = Annotated[str, AfterValidator(_check_pattern)]
HostPattern = Annotated[str, AfterValidator(_check_groups)]
HostPatterns = Annotated[tuple[str, ...], BeforeValidator(parse_host_patterns)]
Query = Annotated[str, AfterValidator(_check_query)]
Queries = Annotated[str, AfterValidator(_check_queries)]
Table = Annotated[str, AfterValidator(_check_table)]


class DiscoverySettings(MysqlAccess):
    """Settings of discovery."""

    model_config = SettingsConfigDict(frozen=True, extra="forbid", env_prefix="PRIMACY_DISCOVERY_")

    seeds: Annotated[tuple[str, ...], BeforeValidator(parse_servers)] = ()
    """Servers from which discovery starts, each as `host` or `host:port`. One per topology is enough if its
    replicas are added automatically, see `allow_instances`."""
    allow_instances: Annotated[tuple[Annotated[str, AfterValidator(_check_allowed)], ...], COMMAS] = ()
    """Networks (`10.1.0.0/16`) and patterns for host names (`*.db.example.org`). Other endpoints that a
    server reports are shown as refused until `primacy discover` adds them. Empty: replicas are added only if their
    certificates are verified or they run on the host of this node. `["*"]`: always. An added server can obtain the
    passwords of primacy's accounts."""
    ignore_instances: HostPatterns = ()
    """Addresses, networks, or regular expressions for `host:port`; matching servers are never probed."""
    ignore_replicas: HostPatterns = ()
    """Addresses, networks, or regular expressions for `host:port`; matching replicas of a source are ignored."""
    ignore_accounts: Annotated[tuple[Pattern, ...], COMMAS] = ()
    """Regular expressions for replication accounts of tools that read binary logs and are not servers."""
    name_method: NameMethod = NameMethod.NONE
    """How the canonical name of a host is determined: `none` (the name as given), `cname` or `ip` (from DNS)."""
    poll: PositiveDuration = timedelta(seconds=5)
    """Interval between two probes of a server that responds. Most failures are suspected and detected long before the
    next one."""
    write_probe_table: Table = ""
    """`schema.table` with the columns `id INT PRIMARY KEY` and `written TIMESTAMP(6)`. After each probe of a writable
    primary, row 1 of this table is written. Empty: there are no write probes."""
    labels_query: Queries = ""
    """Query that runs on each server once a minute, and returns one row with any of the columns `data_center`,
    `region`, `environment`, `instance_alias`, `cluster_alias`, `cluster_domain`, `promotion_rule` and
    `semi_sync_priority`. Several queries, separated by `;`, fail independently of each other."""
    host_pattern: HostPattern = ""
    """Regular expression for the host name of a server, with any of the named groups `data_center`, `region`,
    `environment` and `cluster_alias`: `^db\\d+\\.(?P<data_center>\\w+)`. `labels_query` takes precedence."""
    lag_query: Query = ""
    """Query that returns the lag in seconds, for example from a heartbeat table; run after each probe, and used instead
    of the lag that the server reports."""

    # Not settings: derived from the address of the node, or constants for which tests pass other values.
    metrics_listen: Internal[OptionalHostPort] = metrics_listener(Service.DISCOVERY)
    listen: Internal[HostPort] = listener(Service.DISCOVERY)
    """Address on which the API listens."""
    consensus_endpoint: Internal[OptionalHostPort] = local_endpoint(Service.CONSENSUS)
    """Address of the consensus service of this node, which provides cluster ids and epochs. Empty: run without
    consensus."""
    peers: Internal[tuple[HostPort, ...] | None] = None
    """The discovery services of the other nodes; None = according to the membership of the group."""
    store_delay: Internal[Duration] = timedelta(seconds=3)
    """Minimum interval between writes of positions and lag to the store."""
    forget_after: Internal[Duration] = timedelta(days=10)
    """A server that has not responded for this long is forgotten."""
    probe_timeout: Internal[Duration] = timedelta(milliseconds=1500)
    """Deadline of a routine probe, after which its connection is closed."""
    watch_from: Internal[int] = 200
    """From this number of servers on, unchanged responses of calm clusters are parsed only on demand."""
    primary_poll: Internal[Duration] = timedelta(seconds=1)
    """Interval between two probes of a server that accepts writes, even if it does not respond, so that a hung or
    returned primary is detected sooner than with `poll`. With more than 300 primaries it grows. It shrinks with a
    failure timeout below 6 s, as under strict durability."""
    poll_jitter: Internal[float] = 0.1
    """Share of `poll` by which each interval varies, so that probes are spread evenly."""
    full_probe_period: Internal[Duration] = timedelta(seconds=60)
    """Interval between reads of values that rarely change: settings, names, semi-synchronous plugins. With more than
    3,000 servers it grows."""
    dead_poll_max: Internal[Duration] = timedelta(seconds=15)
    """Maximum interval between probes of a server that fails; intervals start at 1 s and grow by half. They do not grow
    for up to 50 members of clusters that do not respond."""
    burst_limit: Internal[int] = 32
    """Maximum number of concurrent bursts. Further suspicions are queued, primaries first, and a burst on a primary
    preempts one on a replica."""
    write_probe_timeout: Internal[Duration] = timedelta(seconds=1)
    """Timeout of a write probe, after which the write counts as blocked and its connection is closed."""

    # Constants.
    metrics_server_limit: ClassVar[int] = 500
    """Up to this number of servers, each has its own metrics (lag, state); 0 = never."""
    history: ClassVar[timedelta] = timedelta(days=30)
    """How long the history of servers is stored."""
    name_expiry: ClassVar[timedelta] = timedelta(hours=1)
    """How long DNS results are cached; names are resolved in the background, and probes do not wait for it."""
    name_timeout: ClassVar[timedelta] = timedelta(seconds=2)
    """Timeout of a DNS lookup."""
    connect_timeout: ClassVar[timedelta] = timedelta(seconds=1)
    """Timeout of a connection attempt to a server."""
    healthy_pool_size: ClassVar[int] = 64
    """Maximum number of concurrent probes of servers whose last probe succeeded. The default is enough for 10,000
    servers with the default `poll` and a response time of 30 ms. Primaries and bursts have separate pools."""
    suspect_pool_size: ClassVar[int] = 16
    """Maximum number of concurrent probes of servers whose last probe failed, so that these do not delay healthy
    ones."""
    slow_after: ClassVar[timedelta] = timedelta(milliseconds=500)
    """A server becomes suspect if a routine probe has had no response for this long."""
    burst_timeout: ClassVar[timedelta] = timedelta(milliseconds=500)
    """Deadline of each probe in a burst; only a hung server reaches it."""
    burst_length: ClassVar[timedelta] = timedelta(seconds=2)
    """Maximum duration of a burst."""
    hung_burst_length: ClassVar[timedelta] = timedelta(seconds=15)
    """Maximum duration of a burst while a suspect with replicas does not respond."""
    check_grace: ClassVar[timedelta] = timedelta(seconds=1)
    """How long after `poll` the last reading stays valid while a probe hangs."""
    preflight_timeout: ClassVar[timedelta] = timedelta(seconds=2)
    """Timeout of a query of a preflight."""
    query_timeout: ClassVar[timedelta] = timedelta(seconds=1)
    """Timeout of a classification query; a failed query is retried after a minute."""
    query_pool_size: ClassVar[int] = 4
    """Maximum number of servers on which such queries run at the same time."""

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
    def limits(self) -> ProbeLimits:
        """The limits that readings are compared with."""
        return ProbeLimits(self.poll, self.check_grace, self.slow_after)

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
