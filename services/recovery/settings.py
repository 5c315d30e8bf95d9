"""Settings of recovery, with units, defaults and reasons."""

from datetime import timedelta
from pathlib import Path
from typing import Annotated, ClassVar, Self

from pydantic import AfterValidator, BeforeValidator, Field, PlainValidator, model_validator
from pydantic_settings import SettingsConfigDict

from services.recovery.core.model.hooks import NO_HOOKS, Hooks
from services.recovery.core.model.recovery import DEFAULT_APPLY_TIMEOUT
from services.recovery.integrations.hooks.configuration_file import read_hooks
from services.recovery.integrations.notifications.targets import Target
from services.recovery.integrations.proxysql.rows import ClusterHostgroups, ServerAddress, require_distinct
from services.recovery.integrations.publish.key_value_entries import StoreAddress
from services.shared.mysql.access import MysqlAccess
from services.shared.registry.policy import Mode
from services.shared.runtime.config.configuration import Internal
from services.shared.runtime.config.nodes import Service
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
Hostgroups = Annotated[ClusterHostgroups, BeforeValidator(lambda value: ClusterHostgroups.parse(str(value)))]
Address = Annotated[ServerAddress, BeforeValidator(lambda value: ServerAddress.parse(str(value)))]
HookTables = Annotated[Hooks, PlainValidator(lambda value: value if value is NO_HOOKS else read_hooks(value))]
NotifyTarget = Annotated[Target, PlainValidator(lambda value: Target.parse(str(value)))]
KeyPrefix = Annotated[str, BeforeValidator(parse_key_prefix)]


class RecoverySettings(MysqlAccess):
    """The settings of recovery."""

    model_config = SettingsConfigDict(frozen=True, extra="forbid", env_prefix="PRIMACY_RECOVERY_")

    policy: Mode = Mode.ACT
    """`observe` and `advise`: never change a server, not even on request. `act`: recover automatically and on request,
    if the cluster's policy also allows it. A policy can restrict this setting, never extend it."""
    managed_accounts: Annotated[tuple[str, ...], COMMAS] = ()
    """Users among those of `[mysql]` that the leader creates for the address of each new node or server, and drops for
    that of a removed one. `primacy init` lists those that it creates without `--account-host`."""
    apply_timeout: PositiveDuration = DEFAULT_APPLY_TIMEOUT
    """In a failover: longest time without progress while the chosen replica applies its relay log. In a switchover: the
    longest wait in total."""
    write_block: PositiveDuration = timedelta(seconds=5)
    """Longest time that writes stay blocked for the target to catch up; then the old primary is writable again."""

    hooks: HookTables = Field(default=NO_HOOKS, repr=False)
    """The hooks of recoveries, as tables such as `[[hooks.pre_failover]]`. What a hook runs or calls is read at each
    call, the rest at the start."""

    key_value_stores: tuple[StoreUrl, ...] = ()
    """Key-value stores in which the primaries are published: `consul://host:port`, `etcd://host:port`,
    `zookeeper://host:port,host:port`; `consul+tls` and `etcd+tls` use TLS."""
    key_value_site_stores: tuple[StoreUrl, ...] = ()
    """Like `key_value_stores`, for stores that only the nodes of this site write. While the site is cut off, the
    primary is withdrawn from them by the same rule as from HAProxy."""
    key_value_prefix: KeyPrefix = "mysql/master"
    """First part of all keys in the stores, followed by the alias of a cluster."""
    key_value_ca_file: Path | None = None
    """CA certificates for stores with TLS, PEM; unset: those of the system."""
    key_value_cert_file: Path | None = None
    """Client certificate for stores with TLS, PEM; unset: none. A renewed one is used without a restart."""
    key_value_key_file: Path | None = None
    """Private key of `key_value_cert_file`, PEM, not encrypted."""
    consul_token_file: Path | None = None
    """File with the ACL token for Consul; unset: no token."""
    etcd_user: str = ""
    """User for etcd; empty: no authentication."""
    etcd_password_file: Path | None = None
    """File with the password of `etcd_user`."""
    zookeeper_user: str = ""
    """User for ZooKeeper, of the scheme `digest`; empty: no authentication. Only this user may change the keys that
    primacy then creates; all may read them."""
    zookeeper_password_file: Path | None = None
    """File with the password of `zookeeper_user`."""

    proxysql_servers: Annotated[tuple[HostPort, ...], COMMAS] = ()
    """Admin interfaces of ProxySQL servers, each as `host:port`."""
    proxysql_hostgroups: Annotated[tuple[Hostgroups, ...], COMMAS, AfterValidator(require_distinct)] = ()
    """The writer hostgroup of each cluster in them, and its reader hostgroup if it has one: `["shop=10/20"]`."""
    proxysql_addresses: Annotated[tuple[Address, ...], COMMAS] = ()
    """The address of each server that ProxySQL reaches through another network: `["db1:3306=10.0.5.1:3306"]`."""
    proxysql_user: str = "admin"
    """User of the admin interfaces."""
    proxysql_password_file: Path | None = None
    """File with the password of `proxysql_user`; unset: `admin`, which ProxySQL accepts from its own host only."""

    notify: tuple[NotifyTarget, ...] = Field(default=(), repr=False)
    """Targets of messages about recoveries: each an Apprise URL such as `slack://…`, after the filters `severity=`,
    `cluster=` and `label=`, if any. Changes apply without a restart."""
    link_url: str = ""
    """URL of a page about a recovery, for messages, with `{recovery_id}` or `{trace_id}`; empty = none."""

    # Not settings: derived from the address of the node, or constants for which tests pass other values.
    metrics_listen: Internal[OptionalHostPort] = metrics_listener(Service.RECOVERY)
    listen: Internal[HostPort] = listener(Service.RECOVERY)
    """Address of the API; port 0 uses any free port."""
    discovery_endpoint: Internal[HostPort] = local_endpoint(Service.DISCOVERY)
    """Address of discovery on this node."""
    analysis_endpoint: Internal[HostPort] = local_endpoint(Service.ANALYSIS)
    """Address of analysis on this node."""
    consensus_endpoint: Internal[HostPort] = local_endpoint(Service.CONSENSUS)
    """Address of consensus on this node. It must be on the same host, because lease times use the host's clock."""
    gateway_endpoint: Internal[OptionalHostPort] = local_endpoint(Service.GATEWAY)
    """Address of the gateway on this node, whose health then counts for the verdict. Empty: the node has none."""
    key_value_interval: Internal[Duration] = timedelta(seconds=10)
    """Interval at which stores are compared with the directory, and corrected, if nothing has changed."""

    # Constants.
    stream_silence: ClassVar[timedelta] = timedelta(seconds=5)
    """A stream without messages for this long is considered dead; the other services send at least one per second."""
    connect_timeout: ClassVar[timedelta] = timedelta(seconds=1)
    """Longest time to connect to a replica."""
    key_value_timeout: ClassVar[timedelta] = timedelta(seconds=2)
    """Longest time for one call to a store."""

    @model_validator(mode="after")
    def _check_store_access(self) -> Self:
        if (self.key_value_cert_file is None) is not (self.key_value_key_file is None):
            raise ValueError("key_value_cert_file and key_value_key_file must be set together")
        if bool(self.zookeeper_user) is (self.zookeeper_password_file is None):
            raise ValueError("zookeeper_user and zookeeper_password_file must be set together")
        return self

    @property
    def export_dir(self) -> Path:
        """Directory for exports of errant transactions. After a rebuild it has their only copy."""
        return self.data_dir / "exports"
