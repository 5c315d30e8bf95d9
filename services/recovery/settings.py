"""Settings of recovery, with units, defaults and reasons."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path
from typing import Annotated, Self

from pydantic import BeforeValidator, Field, model_validator
from pydantic_settings import SettingsConfigDict

from services.recovery.core.key_value_entries import StoreAddress
from services.recovery.core.proxysql import WriterHostgroup
from services.shared.mysql.access import MysqlAccess
from services.shared.registry.policy import Mode
from services.shared.runtime.nodes import Service
from services.shared.runtime.settings import Duration, HostPort, OptionalHostPort, derived, listener, local_endpoint


def parse_key_prefix(value: object) -> str:
    """Return a key prefix without slashes at its ends.

    Raises:
        ValueError: The prefix or one of its parts is empty.
    """
    prefix = str(value).strip("/")
    if not all(part not in ("", ".", "..") for part in prefix.split("/")):
        raise ValueError(f"{value!r} is not a valid key prefix, such as mysql/master")
    return prefix


StoreUrl = Annotated[StoreAddress, BeforeValidator(lambda value: StoreAddress.parse(str(value)))]
WriterGroup = Annotated[WriterHostgroup, BeforeValidator(lambda value: WriterHostgroup.parse(str(value)))]
KeyPrefix = Annotated[str, BeforeValidator(parse_key_prefix)]


class RecoverySettings(MysqlAccess):
    """The settings of recovery, read from `PRIMACY_RECOVERY_<NAME>`."""

    model_config = SettingsConfigDict(frozen=True, extra="forbid", env_prefix="PRIMACY_RECOVERY_")

    listen: HostPort = listener(Service.RECOVERY)
    """Address of the API; port 0 uses any free port."""
    discovery_endpoint: HostPort = local_endpoint(Service.DISCOVERY)
    """Address of discovery on this node."""
    analysis_endpoint: HostPort = local_endpoint(Service.ANALYSIS)
    """Address of analysis on this node."""
    consensus_endpoint: HostPort = local_endpoint(Service.CONSENSUS)
    """Address of consensus on this node. It must be on the same host, because lease times use the host's clock."""
    gateway_endpoint: OptionalHostPort = local_endpoint(Service.GATEWAY)
    """Address of the gateway on this node, whose health then counts for the verdict. Empty: the node has none."""
    stream_silence: Duration = timedelta(seconds=5)
    """A stream without messages for this long is considered dead; the other services send at least one per second."""

    policy: Mode = Mode.ACT
    """`observe` and `advise`: never change a server, not even on request. `act`: recover automatically and on request,
    if the cluster's policy also allows it. A policy can restrict this setting, never extend it."""
    drain_timeout: Duration = timedelta(seconds=10)
    """In a failover: longest time without progress while the chosen replica applies its relay log. In a switchover: the
    longest wait in total."""
    fence_timeout: Duration = timedelta(milliseconds=100)
    """Longest wait for a failed primary to respond when it is fenced; a hung one delays the failover by this."""
    connect_timeout: Duration = timedelta(seconds=1)
    """Longest time to connect to a replica."""
    freeze_timeout: Duration = timedelta(seconds=1)
    """Longest wait until the received position of a replica no longer changes, and until a MariaDB replica has applied
    its relay log. The time that its threads need to stop does not count."""
    statement_timeout: Duration = timedelta(seconds=5)
    """Longest time for any other statement that changes a server. At most half of the shortest hold that covers it."""
    connect_wait: Duration = timedelta(seconds=3)
    """Longest time for a re-pointed replica to connect to the new primary."""
    block_wait: Duration = timedelta(seconds=1)
    """How long a switchover waits for statements and locks that keep the primary from becoming read-only; then their
    sessions are killed. Whole seconds, because servers use this unit."""
    lag_at_block: Duration = timedelta(milliseconds=100)
    """A switchover blocks writes only if its target applies the primary's current transactions within this time."""
    write_block: Duration = timedelta(seconds=5)
    """Longest time that writes stay blocked for the target to catch up; then the old primary is writable again."""
    long_transaction: Duration = timedelta(seconds=10)
    """A switchover is refused while a transaction with changes is older than this: its rollback may take as long."""

    hooks_file: Path | None = None
    """File with the hooks of recoveries: a `HookConfiguration` in protobuf JSON. What a hook runs or calls is read
    at each call, the rest at startup. None: no hooks."""

    key_value_stores: tuple[StoreUrl, ...] = ()
    """Key-value stores in which the primaries are published, as a JSON list: `consul://host:port`, `etcd://host:port`,
    `zookeeper://host:port,host:port`; `consul+tls` and `etcd+tls` use TLS."""
    key_value_prefix: KeyPrefix = "mysql/master"
    """First part of all keys in the stores, followed by the alias of a cluster."""
    key_value_interval: Duration = timedelta(seconds=10)
    """Interval at which stores are compared with the directory, and corrected, if nothing has changed."""
    key_value_timeout: Duration = timedelta(seconds=2)
    """Longest time for one call to a store."""
    key_value_ca_file: Path | None = None
    """CA certificates for stores with TLS, PEM; None: those of the system."""
    consul_token_file: Path | None = None
    """File with the ACL token for Consul; None: no token."""
    etcd_user: str = ""
    """User for etcd; empty: no authentication."""
    etcd_password_file: Path | None = None
    """File with the password of `etcd_user`."""

    proxysql_servers: tuple[HostPort, ...] = ()
    """Admin interfaces of ProxySQL servers, as a JSON list of `host:port`."""
    proxysql_hostgroups: tuple[WriterGroup, ...] = ()
    """Writer hostgroups of clusters in them, as a JSON list: `["shop=10"]`."""
    proxysql_user: str = "admin"
    """User of the admin interfaces."""
    proxysql_password_file: Path | None = None
    """File with the password of `proxysql_user`; None: `admin`, which ProxySQL accepts from its own host only."""

    notify_file: Path | None = None
    """File with the targets of messages about recoveries, one per line: an Apprise URL such as `slack://…`, after the
    filters `severity=` and `cluster=`, if any. It contains secrets. None: no messages."""
    link_url: str = ""
    """URL of a page about a recovery, for messages, with `{recovery_id}` or `{trace_id}`; empty = none."""

    export_dir: Path = derived(lambda values: values["data_dir"] / "exports")
    """Directory for exports of errant transactions, created when needed. After a rebuild it has their only copy."""

    audit_file: Path | None = None
    """File to which steps interrupted by a lost lease are appended, in addition to the log. None: the log only."""

    server_threads: Annotated[int, Field(ge=1)] = 16
    """Number of threads for connections to replicas and new primaries."""
    fence_threads: Annotated[int, Field(ge=1)] = 4
    """Number of threads for connections to failed primaries; the others never wait for a hung one."""

    @model_validator(mode="after")
    def _check_durations(self) -> Self:
        times = (
            "drain_timeout",
            "fence_timeout",
            "connect_timeout",
            "freeze_timeout",
            "statement_timeout",
            "block_wait",
            "lag_at_block",
            "write_block",
        )
        for name in (*times, "key_value_interval", "key_value_timeout"):
            if getattr(self, name) <= timedelta():
                raise ValueError(f"{name} must be longer than 0")
        if self.statement_timeout > timedelta(seconds=5) or self.freeze_timeout > timedelta(seconds=2):
            raise ValueError("statement_timeout is at most 5s and freeze_timeout at most 2s, to fit the holds")
        if self.block_wait not in (timedelta(seconds=1), timedelta(seconds=2)):
            raise ValueError("block_wait is 1s or 2s: whole seconds that fit the hold of its step")
        return self
