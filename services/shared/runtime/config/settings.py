"""Settings: one immutable class per service, read in `__main__`; `sources` lists the sources."""

import logging
import os
import ssl
from collections.abc import Callable, Mapping
from datetime import timedelta
from importlib.metadata import entry_points
from pathlib import Path
from typing import Annotated, Any, ClassVar, Final, Self, TextIO

from pydantic import AfterValidator, BeforeValidator, Field, PlainValidator, model_validator
from pydantic_settings import BaseSettings, NoDecode, PydanticBaseSettingsSource, SettingsConfigDict

from services.shared.runtime.config.common import (
    check_tls_files,
    parse_audit_target,
    parse_exporter,
    parse_log_level,
    parse_metrics_exporter,
)
from services.shared.runtime.config.configuration import Internal, ModelSources, read_settings
from services.shared.runtime.config.nodes import DEFAULT_ADDRESS, NodeAddress, Service
from services.shared.runtime.config.sources import InvalidSettings
from services.shared.runtime.config.values import (
    is_loopback,
    parse_duration,
    parse_host_port,
    parse_size,
    split_list,
)
from services.shared.runtime.grpc_options import connection_options
from services.shared.runtime.logs import start_logging
from services.shared.runtime.own_address import RESOLVER
from services.shared.runtime.process import raise_file_limit
from services.shared.runtime.tls_socket import TlsSocket


def load_exporter(group: str, name: str) -> Any:
    """Create the exporter with a name from one of these groups; raise `ValueError` if it is not installed."""
    (entry_point,) = entry_points(group=group, name=name)
    return entry_point.load()(**({"channel_options": connection_options()} if name == "otlp_proto_grpc" else {}))


PRIVATE: Final = 0o077
"""File mode mask of the services: stores and their copies are accessible only to their owner."""

Duration = Annotated[timedelta, BeforeValidator(parse_duration)]


def _check_positive(span: timedelta) -> timedelta:
    if span <= timedelta():
        raise ValueError("must be longer than 0")
    return span


PositiveDuration = Annotated[Duration, AfterValidator(_check_positive)]
Size = Annotated[int, BeforeValidator(parse_size)]
HostPort = Annotated[str, BeforeValidator(parse_host_port)]
COMMAS: Final = BeforeValidator(split_list)
"""Marks a list whose items may also be separated by commas."""


def parse_optional_host_port(value: object) -> str:
    """Validate `host:port` like `parse_host_port`, or raise `ValueError`; empty = none."""
    return parse_host_port(value) if value else ""


OptionalHostPort = Annotated[str, BeforeValidator(parse_optional_host_port)]
AuditTarget = Annotated[str, BeforeValidator(parse_audit_target)]
Exporter = Annotated[str, BeforeValidator(parse_exporter)]
MetricsExporter = Annotated[str, BeforeValidator(parse_metrics_exporter)]
LogLevel = Annotated[str, BeforeValidator(parse_log_level)]
Address = Annotated[NodeAddress, NoDecode, PlainValidator(lambda value: NodeAddress.parse(str(value)))]
_METRICS_OFFSET: Final = 100


def derived(compute: Callable[[dict[str, Any]], Any]) -> Any:
    """Declare a field whose default is computed from the values of the fields before it, by name."""
    return Field(default_factory=compute)


def listener(service: Service) -> Any:
    """Declare a field with the address at which a service listens."""
    return derived(lambda values: values["address"].bound(values["bind"]).endpoint(service))


def metrics_endpoint(address: NodeAddress, service: Service) -> str:
    """Return where a service of a node serves its metrics: without TLS, and so only on loopback."""
    return NodeAddress("127.0.0.1", address.base_port + _METRICS_OFFSET).endpoint(service)


def metrics_listener(service: Service) -> Any:
    """Declare a field with `metrics_endpoint`, or empty if `metrics` is off."""
    return derived(lambda values: metrics_endpoint(values["address"], service) if values["metrics"] else "")


def local_endpoint(service: Service) -> Any:
    """Declare a field with the address at which the other services of this node call a service."""
    return derived(lambda values: values["address"].local(values["bind"]).endpoint(service))


class ServiceSettings(BaseSettings):
    """Settings that all services have. Subclasses set `env_prefix` and add their own."""

    model_config = SettingsConfigDict(frozen=True, extra="forbid")

    node: str = "node1"
    """Name of this node: in the group, in its certificate, and in logs."""
    site: str = ""
    """Data centre of this node. Used when it creates a group; later, change it with `primacy node update`."""
    address: Address = DEFAULT_ADDRESS
    """`HOST` or `HOST:PORT` at which other nodes and operators reach this node. The services use this port and the five
    after it."""
    bind: str = ""
    """Address of the interface on which the services listen. Empty: all interfaces, unless `address` is loopback."""
    data_dir: Path = Path()
    """Directory of the stores and of exported transactions. Default: `/var/lib/primacy`, or without a file the working
    directory."""
    store_url: str = Field(default="", repr=False)
    """Database of one service, so set it in the table of `consensus`, `discovery` or `analysis`: `sqlite:///FILE` or
    `mysql+pymysql://USER:PASSWORD@HOST:PORT/SCHEMA`. Empty: SQLite in `data_dir`."""
    log_level: LogLevel = "INFO"
    """Log level: DEBUG, INFO, WARNING or ERROR."""
    allow_plaintext: bool = False
    """Allow listeners and connections beyond loopback without TLS: for test environments only."""
    tls_cert_file: Path | None = None
    """Certificate chain of this node, PEM. Required beyond loopback, unless `allow_plaintext` is set."""
    tls_key_file: Path | None = None
    """Private key of the certificate, PEM."""
    tls_ca_file: Path | None = None
    """CA certificates that must have signed the certificates of peers and clients, PEM."""
    tls_node_names: Annotated[tuple[str, ...], COMMAS] = ()
    """For a PKI that cannot put a role into certificates: the names, or patterns, of those that belong to nodes."""
    audit_log: AuditTarget = ""
    """File that gets a line for each call that changes something; `syslog` or `syslog:HOST:PORT` = syslog. Empty: none.
    Every call is in the log of the service and in the group's audit log as well."""

    metrics: bool = False
    """Serve the metrics of all services to Prometheus, at `/metrics` of the gateway. The gateway collects them on
    loopback, at the ports of the services plus 100."""
    metrics_exporter: MetricsExporter = ""
    """Name of an OpenTelemetry exporter for metrics (`otlp_proto_grpc`, `console`), which reads its own settings,
    such as `OTEL_EXPORTER_OTLP_ENDPOINT`; or `graphite://HOST:PORT[/PREFIX]`. Empty = none."""
    spans_exporter: Exporter = ""
    """Name of an installed OpenTelemetry exporter for the spans of traced calls (`otlp_proto_grpc`, `console`),
    which reads its own settings; empty = none."""
    trace_url: str = ""
    """URL of a trace, with `{trace_id}`, in the viewer: the command line, the console and messages link to it. Empty:
    they only name it."""

    metrics_listen: Internal[OptionalHostPort] = ""
    """Address at which this service serves its metrics; empty = none."""
    metrics_interval: Internal[Duration] = timedelta(seconds=10)
    """Interval between exports."""
    spans_of_reads: ClassVar[float] = 0.01
    """Share of the calls that only read and begin a trace. Changes and recoveries always do."""

    @classmethod
    def settings_customise_sources(
        cls,
        settings_cls: type[BaseSettings],
        init_settings: PydanticBaseSettingsSource,
        env_settings: PydanticBaseSettingsSource,
        dotenv_settings: PydanticBaseSettingsSource,
        file_secret_settings: PydanticBaseSettingsSource,
    ) -> tuple[PydanticBaseSettingsSource, ...]:
        """Take only arguments: `read_settings` passes those of the file and the variables, whose places it keeps."""
        return (init_settings,)

    @model_validator(mode="after")
    def _check_tls(self) -> Self:
        check_tls_files(self.tls_cert_file, self.tls_key_file, self.tls_ca_file)
        return self

    def store_of(self, service: Service) -> str:
        """Return the URL of the database of the service that has these settings."""
        return self.store_url or f"sqlite:///{self.data_dir / service.label}.db"

    @property
    def has_metrics(self) -> bool:
        """Whether this service serves or sends metrics."""
        return bool(self.metrics_listen or self.metrics_exporter)

    @property
    def tls_enabled(self) -> bool:
        """Whether listeners and channels use TLS with client certificates."""
        return self.tls_cert_file is not None

    @property
    def tls_files(self) -> tuple[Path, Path, Path]:
        """The files of the authorities, of the key and of the certificate; ask `tls_enabled` first."""
        assert self.tls_ca_file is not None
        assert self.tls_key_file is not None
        assert self.tls_cert_file is not None
        return self.tls_ca_file, self.tls_key_file, self.tls_cert_file

    def listener_problem(self, host_port: str) -> str:
        """Return why nothing may be served at an address with these settings; empty = it may."""
        if not self.tls_enabled and not is_loopback(host_port) and not self.allow_plaintext:
            return (
                f"{host_port} is reachable from other machines: set tls.cert_file, tls.key_file and tls.ca_file, "
                "or set allow_plaintext when this is a staging network"
            )
        return ""


def load_settings[SettingsT: ServiceSettings](
    kind: type[SettingsT], environ: Mapping[str, str], internal: Mapping[str, Any] | None = None
) -> SettingsT:
    """Return `read_settings`; if there are mistakes, print them and exit with code 78."""
    try:
        if mistakes := list(ModelSources(kind, environ).find_unusable_files()):
            raise InvalidSettings(mistakes)
        return read_settings(kind, environ, internal)
    except InvalidSettings as invalid:
        invalid.exit()


def store_directory(service: Service, environ: Mapping[str, str]) -> Path | None:
    """Return the directory of the SQLite store of another service of this node; None: it is not configured, or MySQL.

    Raises:
        InvalidSettings: The file cannot be parsed.
    """

    class OfService(ServiceSettings):
        model_config = SettingsConfigDict(env_prefix=f"PRIMACY_{service.name}_")

    values = {name: str(given.value) for name, given in ModelSources(OfService, environ).given.items()}
    if url := values.get("store_url"):
        return Path(url.partition(":///")[2]).parent if url.startswith("sqlite") else None
    return Path(values["data_dir"]) if "data_dir" in values else None


def start_process(service: str, settings: ServiceSettings, log_stream: TextIO | None = None) -> None:
    """Prepare this process for a service, or for all services of a node if `service` is empty.

    Args:
        log_stream: Receives the logs; None = standard error.
    """
    os.umask(PRIVATE)
    raise_file_limit()
    ssl.SSLContext.sslsocket_class = TlsSocket  # Also for the contexts that libraries create.
    RESOLVER.node_host = settings.address.host
    start_logging(service, settings.node, settings.log_level, log_stream)
    for library in ("alembic", "uvicorn"):  # They log each of their steps.
        logging.getLogger(library).setLevel(logging.WARNING)
