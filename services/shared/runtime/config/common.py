"""Validates the settings that all services have."""

import logging
import os
from pathlib import Path
from typing import Final
lazy from importlib.metadata import entry_points

from services.shared.runtime.config.values import parse_host_port
from services.shared.wording import without_url_secrets

EXPORTERS: Final = "opentelemetry_traces_exporter"
"""Entry point group of OpenTelemetry's span exporters."""
METRICS_EXPORTERS: Final = "opentelemetry_metrics_exporter"
"""Entry point group of OpenTelemetry's metrics exporters."""


def parse_audit_target(value: object) -> str:
    """Return where records of calls go: a file, `syslog`, `syslog:HOST:PORT` or nothing; may raise `ValueError`."""
    target = str(value)
    if target.startswith("syslog:"):
        parse_host_port(target.removeprefix("syslog:"))
    elif target not in ("", "syslog") and not os.access(Path(target).parent, os.W_OK | os.X_OK):
        raise ValueError(f"cannot create a file in {Path(target).parent}")
    return target


def parse_exporter(value: object) -> str:
    """Return the name of a span exporter, empty = none; raise `ValueError` if it is not installed."""
    return _installed("spans", entry_points(group=EXPORTERS).names, value) if value else ""


def parse_graphite_url(text: str) -> tuple[str, str] | None:
    """Return `host:port` and the prefix of `graphite://HOST:PORT[/PREFIX]`; None for a text without that scheme.

    Raises:
        ValueError: The address or the prefix is malformed.
    """
    if not text.startswith("graphite://"):
        return None
    address, _, prefix = text.removeprefix("graphite://").partition("/")
    if not all(part.isascii() and part.replace("-", "_").isidentifier() for part in prefix.split(".") if prefix):
        raise ValueError(f"the prefix {prefix!r} must consist of names, separated by dots")
    return parse_host_port(address), prefix or "primacy"


def parse_metrics_exporter(value: object) -> str:
    """Check that a metrics exporter is installed, like `parse_exporter`, or is a valid URL of Graphite."""
    if parse_graphite_url(str(value)):
        return str(value)
    # Prometheus reads metrics itself (`metrics`): the exporter with its name sends nothing.
    return _installed("metrics", entry_points(group=METRICS_EXPORTERS).names - {"prometheus"}, value) if value else ""


def _installed(what: str, installed: set[str], value: object) -> str:
    if str(value) not in installed:
        name = without_url_secrets(str(value))  # The address of a collector may have been put here.
        raise ValueError(f"unknown exporter {name!r} for {what}; installed: {', '.join(sorted(installed))}")
    return str(value)


def parse_log_level(value: object) -> str:
    """Return the name of a log level in capitals, or raise `ValueError`."""
    level = str(value).upper()
    if level not in logging.getLevelNamesMapping():
        raise ValueError(f"{value!r} is not a log level")
    return level


def check_tls_files(*files: Path | None) -> None:
    """Raise `ValueError` unless all of the TLS files are set and readable, or none is set."""
    if any(files) and not all(files):
        raise ValueError("set all of tls.cert_file, tls.key_file and tls.ca_file, or none")
    for path in filter(None, files):
        if not os.access(path, os.R_OK):
            raise ValueError(f"cannot read {path}")
