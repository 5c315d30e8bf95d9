"""Settings: one immutable class per service, read from the environment once, in `__main__`."""

from __future__ import annotations

import difflib
import logging
import os
import sys
from collections.abc import Mapping
from datetime import timedelta
from importlib.metadata import entry_points
from pathlib import Path
from typing import Annotated, Any, Final, Self, TypeVar

from pydantic import BeforeValidator, Field, ValidationError, field_validator, model_validator
from pydantic.fields import FieldInfo
from pydantic_settings import BaseSettings, EnvSettingsSource, PydanticBaseSettingsSource, SettingsConfigDict

from services.shared.runtime.logs import start_logging
from services.shared.runtime.process import raise_file_limit
from services.shared.runtime.roles import Roles
from services.shared.runtime.values import (
    ALL_SERVICES,
    EXIT_CONFIG,
    is_loopback,
    parse_duration,
    parse_host_port,
    parse_size,
)

EXPORTERS: Final = "opentelemetry_traces_exporter"
"""Entry point group of OpenTelemetry's span exporters."""
METRICS_EXPORTERS: Final = "opentelemetry_metrics_exporter"
"""Entry point group of OpenTelemetry's metrics exporters."""


def load_exporter(group: str, name: str) -> Any:
    """Create the exporter with a name from one of these groups; raise `ValueError` if it is not installed."""
    (entry_point,) = entry_points(group=group, name=name)
    return entry_point.load()()


PRIVATE: Final = 0o077
"""File mode mask of the services: stores and their copies are accessible only to their owner."""

Duration = Annotated[timedelta, BeforeValidator(parse_duration)]
Size = Annotated[int, BeforeValidator(parse_size)]
HostPort = Annotated[str, BeforeValidator(parse_host_port)]


def parse_optional_host_port(value: object) -> str:
    """Validate `host:port` like `parse_host_port`, or raise `ValueError`; empty = none."""
    return parse_host_port(value) if value else ""


OptionalHostPort = Annotated[str, BeforeValidator(parse_optional_host_port)]


def parse_audit_target(value: object) -> str:
    """Return where records of calls go: a file, `syslog`, `syslog:HOST:PORT` or nothing; may raise `ValueError`."""
    target = str(value)
    if target.startswith("syslog:"):
        parse_host_port(target.removeprefix("syslog:"))
    elif target not in ("", "syslog") and not os.access(Path(target).parent, os.W_OK | os.X_OK):
        raise ValueError(f"cannot create a file in {Path(target).parent}")
    return target


AuditTarget = Annotated[str, BeforeValidator(parse_audit_target)]


def parse_exporter(value: object) -> str:
    """Return the name of a span exporter, empty = none; raise `ValueError` if it is not installed."""
    return _installed("spans", entry_points(group=EXPORTERS).names, value)


def parse_metrics_exporter(value: object) -> str:
    """Check that a metrics exporter is installed, like `parse_exporter`."""
    # Prometheus reads metrics itself (`metrics_listen`): the exporter with its name sends nothing.
    return _installed("metrics", entry_points(group=METRICS_EXPORTERS).names - {"prometheus"}, value)


def _installed(what: str, installed: set[str], value: object) -> str:
    if value and value not in installed:
        raise ValueError(f"unknown exporter {value!r} for {what}; installed: {', '.join(sorted(installed))}")
    return str(value)


Exporter = Annotated[str, BeforeValidator(parse_exporter)]
MetricsExporter = Annotated[str, BeforeValidator(parse_metrics_exporter)]


def parse_log_level(value: object) -> str:
    """Return the name of a log level in capitals, or raise `ValueError`."""
    level = str(value).upper()
    if level not in logging.getLevelNamesMapping():
        raise ValueError(f"{value!r} is not a log level")
    return level


LogLevel = Annotated[str, BeforeValidator(parse_log_level)]


class _Environment(EnvSettingsSource):
    """Also accepts comma-separated lists, such as `db1:3306,db2:3306`, in addition to JSON."""

    def decode_complex_value(self, field_name: str, field: FieldInfo, value: Any) -> Any:
        """Return the value of a setting that is not a plain string; invalid values are left to the validation."""
        try:
            return super().decode_complex_value(field_name, field, value)
        except ValueError:
            if field.annotation == tuple[HostPort, ...]:
                return [part.strip() for part in value.split(",")]
            return value  # A pattern may contain a comma.


class ServiceSettings(BaseSettings):
    """Settings that all services have. Subclasses set `env_prefix` and add their own."""

    model_config = SettingsConfigDict(frozen=True, extra="forbid")

    node: str = "node1"
    """Name of this node, for people and logs."""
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
    roles_file: Path | None = None
    """JSON file with the roles of callers, needed with TLS: `docs/how-to/security.md`. None: no caller has one."""
    audit_log: AuditTarget = ""
    """File that gets a line for each call that changes something; `syslog` or `syslog:HOST:PORT` = syslog. Empty: none.
    Every call is in the log of the service and in the group's audit log as well."""

    metrics_listen: OptionalHostPort = ""
    """Address at which Prometheus reads metrics, such as `127.0.0.1:14057`; empty = none."""
    metrics_plaintext: bool = False
    """Allow other hosts to read the metrics without TLS: they contain the names and the state of servers."""
    metrics_exporter: MetricsExporter = ""
    """Name of an OpenTelemetry exporter for metrics (`otlp_proto_grpc`, `console`), which reads its own settings,
    such as `OTEL_EXPORTER_OTLP_ENDPOINT`; empty = none."""
    metrics_interval: Duration = Field(default=timedelta(seconds=10), gt=timedelta(0))
    """Interval between exports."""
    spans_exporter: Exporter = ""
    """Name of an installed OpenTelemetry exporter for the spans of traced calls (`otlp_proto_grpc`, `console`),
    which reads its own settings; empty = none."""
    spans_of_reads: float = Field(default=0.01, ge=0, le=1)
    """Share of the calls that only read and begin a trace, 0 to 1. Changes and recoveries always do."""
    trace_url: str = ""
    """URL of a trace, with `{trace_id}`, in the viewer: the command line, the console and messages link to it. Empty:
    they only name it."""

    @classmethod
    def settings_customise_sources(
        cls,
        settings_cls: type[BaseSettings],
        init_settings: PydanticBaseSettingsSource,
        env_settings: PydanticBaseSettingsSource,
        dotenv_settings: PydanticBaseSettingsSource,
        file_secret_settings: PydanticBaseSettingsSource,
    ) -> tuple[PydanticBaseSettingsSource, ...]:
        """Read only the environment: variables of the service first, then those of all services."""
        return init_settings, _Environment(settings_cls), _Environment(settings_cls, env_prefix=ALL_SERVICES)

    @model_validator(mode="after")
    def _check_tls(self) -> Self:
        parts = (self.tls_cert_file, self.tls_key_file, self.tls_ca_file)
        if any(parts) and not all(parts):
            raise ValueError("set all of tls_cert_file, tls_key_file and tls_ca_file, or none")
        for path in filter(None, parts):
            if not os.access(path, os.R_OK):
                raise ValueError(f"cannot read {path}")
        return self

    @model_validator(mode="after")
    def _metrics_are_for_this_machine(self) -> Self:
        open_to_all = self.metrics_plaintext or self.allow_plaintext
        if self.metrics_listen and not is_loopback(self.metrics_listen) and not open_to_all:
            raise ValueError(
                f"metrics_listen: every host that can reach {self.metrics_listen} could read the metrics; "
                "set metrics_plaintext to allow this"
            )
        return self

    @field_validator("roles_file")
    @classmethod
    def _file_has_roles(cls, path: Path | None) -> Path | None:
        if path is not None:
            try:
                Roles.parse(path.read_text(encoding="utf-8"))
            except OSError as error:
                raise ValueError(f"cannot read {path}: {error.strerror}") from None
            except ValueError as error:
                raise ValueError(f"{path}: {error}") from None
        return path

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
        if self.tls_enabled and self.roles_file is None:
            return (
                "with TLS roles_file is needed: no certificate has a role without it, that of a node neither; "
                '`primacy certs` makes one, such as {"node": ["node1", "node2", "node3"], "admin": ["ann"]}'
            )
        if not self.tls_enabled and not is_loopback(host_port) and not self.allow_plaintext:
            return (
                f"{host_port} is reachable from other machines: set tls_cert_file, tls_key_file and tls_ca_file, "
                "or set allow_plaintext when this is a staging network"
            )
        return ""


_NOT_JSON: Final = {"tuple_type": 'is not a JSON list, such as ["a", "b"]'}

SettingsT = TypeVar("SettingsT", bound=ServiceSettings)


def unknown_variables(kind: type[ServiceSettings], environ: Mapping[str, str]) -> list[str]:
    """Return the variables for the service, or for all, that match no setting, sorted: most likely misspelt."""
    prefixes: dict[str, type[ServiceSettings]] = {
        str(kind.model_config.get("env_prefix", "")): kind,
        ALL_SERVICES: ServiceSettings,
    }
    known = {f"{prefix}{name}".upper() for prefix, of in prefixes.items() for name in of.model_fields}
    return sorted(name for name in environ if name.upper().startswith(tuple(prefixes)) and name.upper() not in known)


def load_settings(kind: type[SettingsT], environ: Mapping[str, str]) -> SettingsT:
    """Read settings from the environment; for an invalid one, print its name and exit with code 78."""
    unknown = unknown_variables(kind, environ)
    if unknown:
        known = [f"{kind.model_config.get('env_prefix', '')}{name}".upper() for name in kind.model_fields]
        likely = {near for name in unknown for near in difflib.get_close_matches(name.upper(), known, 1)}
        meant = f"did you mean {', '.join(sorted(likely))}? " if likely else ""
        sys.stderr.write(f"unknown settings: {', '.join(unknown)}; {meant}see {kind.__module__.replace('.', '/')}.py\n")
        sys.exit(EXIT_CONFIG)
    try:
        return kind()
    except ValidationError as error:
        prefix = str(kind.model_config.get("env_prefix", ""))
        for problem in error.errors(include_url=False, include_input=False, include_context=False):
            name = prefix + "_".join(str(part) for part in problem["loc"]).upper()
            sys.stderr.write(f"setting {name}: {_NOT_JSON.get(problem['type'], problem['msg'])}\n")
        sys.exit(EXIT_CONFIG)


def start_service(kind: type[SettingsT], service: str) -> SettingsT:
    """Prepare this process for a service, and return its settings; exit with code 78 if one is invalid."""
    os.umask(PRIVATE)
    raise_file_limit()
    settings = load_settings(kind, os.environ)
    start_logging(service, settings.node, settings.log_level)
    for library in ("alembic", "uvicorn"):  # They log each of their steps.
        logging.getLogger(library).setLevel(logging.WARNING)
    return settings
