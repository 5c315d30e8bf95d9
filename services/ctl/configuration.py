"""The settings of a whole node: their mistakes, their values and where each comes from."""

import os
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from datetime import timedelta
from enum import Enum
from pathlib import Path
from typing import Any, Final

from pydantic.fields import FieldInfo

from services.analysis.settings import AnalysisSettings
from services.consensus.settings import ConsensusSettings
from services.ctl.settings import CtlSettings
from services.discovery.settings import DiscoverySettings
from services.gateway.settings import GatewaySettings
from services.recovery.core.model.hooks import RunProgram
from services.recovery.settings import RecoverySettings
from services.shared.runtime.config.configuration import HIDDEN, ModelSources, read_settings, service_of, setting_keys
from services.shared.runtime.config.nodes import NodeAddress
from services.shared.runtime.config.settings import ServiceSettings
from services.shared.runtime.config.sources import ConfigError, Given, InvalidSettings, find_misnamed_drop_ins
from services.shared.runtime.config.values import config_path
from services.shared.runtime.programs import find_missing_program

KINDS: Final[tuple[type[ServiceSettings], ...]] = (
    DiscoverySettings,
    AnalysisSettings,
    RecoverySettings,
    ConsensusSettings,
    GatewaySettings,
    CtlSettings,
)
SETTINGS: Final[Mapping[str, FieldInfo]] = {
    key: kind.model_fields[name] for kind in KINDS for name, key in setting_keys(kind).items()
}
"""All settings, by key."""
_WRITTEN_FILES: Final = ("acknowledged_file",)


def configured_mode(environ: Mapping[str, str]) -> str:
    """Return `recovery.policy` as the file or a variable sets it; "" if neither does, or the file cannot be parsed."""
    try:
        given = ModelSources(RecoverySettings, environ).given.get("policy")
    except InvalidSettings:  # The services report that when they start.
        return ""
    return "" if given is None else str(given.value)


def mistakes(environ: Mapping[str, str]) -> list[ConfigError]:
    """Return what would stop a service from starting, and the files that would be skipped; each mistake once."""
    found: dict[tuple[str, str], ConfigError] = {}
    for kind in KINDS:
        try:
            for mistake in _mistakes_of(kind, environ):
                found.setdefault((mistake.place, mistake.key or mistake.problem), mistake)
        except InvalidSettings as unreadable:
            return list(unreadable.mistakes)
    if path := config_path(environ):
        found |= {(mistake.place, ""): mistake for mistake in find_misnamed_drop_ins(path)}
    return sorted(found.values(), key=lambda mistake: (len(mistake.place), mistake.place))


def _mistakes_of(kind: type[ServiceSettings], environ: Mapping[str, str]) -> Iterator[ConfigError]:
    sources = ModelSources(kind, environ)
    given = sources.given
    yield from sources.find_unusable_files()
    for name, file in given.items():
        if name.endswith("_file") and name not in _WRITTEN_FILES and not os.access(str(file.value), os.R_OK):
            yield ConfigError(file.place, file.key, f"cannot read {file.value}")
    try:
        settings = read_settings(kind, environ, others=SETTINGS)
    except InvalidSettings as invalid:
        known = {f"cannot read {file.value}" for file in given.values()}
        yield from (mistake for mistake in invalid.mistakes if mistake.problem not in known)
        return
    if kind is not CtlSettings and (problem := settings.listener_problem(str(settings.address.bound(settings.bind)))):
        cause = given.get("tls_cert_file") or given.get("bind") or given["address"]
        yield ConfigError(cause.place, cause.key, problem)


def list_missing_programs(environ: Mapping[str, str]) -> list[str]:
    """Return a sentence for each hook whose program is missing on this host. That does not stop a service."""
    try:
        hooks = read_settings(RecoverySettings, environ).hooks.hooks
    except InvalidSettings:  # `mistakes` reports that.
        return []
    return [
        f"hook {hook.subject}: {missing} is missing or not executable; install it, or remove the hook"
        for hook in hooks
        if isinstance(hook.action, RunProgram)
        and (missing := find_missing_program(hook.action.argv, hook.action.environment.get("PATH")))
    ]


@dataclass(frozen=True, slots=True)
class Value:
    """The value of a setting, as TOML has it; `origin` is `FILE:LINE`, the name of a variable, or `default`."""

    key: str
    value: Any
    origin: str


def values(environ: Mapping[str, str]) -> list[Value]:
    """Return all settings, without secrets; one that differs between services is listed as `SERVICE.KEY` for each.

    Raises:
        InvalidSettings: The file cannot be parsed.
    """
    by_key: dict[str, dict[str, Given | None]] = {key: {} for key in SETTINGS}
    for kind in KINDS:
        given = ModelSources(kind, environ).given
        for name, key in setting_keys(kind).items():
            by_key[key][service_of(kind)] = given.get(name)
    listed = []
    for key, by_service in by_key.items():
        origins = list(by_service.values())
        usual = max(origins, key=origins.count)
        listed.append(_value(key, SETTINGS[key], usual))
        listed += [
            _value(f"{service}.{key}", SETTINGS[key], own) for service, own in by_service.items() if own != usual
        ]
    return listed


def _value(key: str, field: FieldInfo, given: Given | None) -> Value:
    if given is None:
        return Value(key, default_of(field), "default")
    return Value(key, _plain(given.value) if field.repr else HIDDEN, given.place)


def default_of(field: FieldInfo) -> Any:
    """Return the default of a setting as TOML has it; None = it has no value."""
    return None if field.default_factory is not None or not field.repr else _plain(field.default)


def _plain(value: Any) -> Any:
    match value:
        case Enum():
            return value.value
        case timedelta():
            return f"{value.total_seconds():g}s"
        case Path() | NodeAddress():
            return str(value)
        case tuple():
            return list(value)
    return value
