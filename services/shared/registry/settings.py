"""The names and valid values of the settings in the registry. Pure.

Settings with unknown names are refused when they are written: `recoverys off` would leave automatic recoveries enabled.
"""

import difflib
import json
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Final

from services.shared.runtime.config.patterns import compile_host_regex, parse_host_patterns
from services.shared.runtime.config.values import parse_duration, split_list

ANALYSIS: Final = "analysis."
"""Prefix of the limits of analysis."""
AUDIT_KEEP: Final = "audit.keep"
"""How long the group keeps records of the audit log; at least a day, so that a call that shortens it stays recorded."""
DEFAULT_AUDIT_KEEP: Final = timedelta(days=90)
MAX_LAG: Final = timedelta(days=1)
"""A replica that lags more than a day counts as lagging in any case."""


def _one_of(*words: str) -> Callable[[str], str]:
    def parse(text: str) -> str:
        if text not in words:
            raise ValueError(f"{text!r} is not one of {', '.join(words)}")
        return text

    return parse


def _matching(pattern: str, expected: str) -> Callable[[str], str]:
    def parse(text: str) -> str:
        if re.fullmatch(pattern, text) is None:
            raise ValueError(f"{text!r} is not {expected}")
        return text

    return parse


def _switch(text: str) -> bool:
    words = {"true": True, "on": True, "false": False, "off": False}
    if text.lower() not in words:
        raise ValueError(f"{text!r} is not true or false")
    return words[text.lower()]


def _span_between(shortest: str, longest: str) -> Callable[[str], timedelta]:
    def parse(text: str) -> timedelta:
        if not parse_duration(shortest) <= (span := parse_duration(text)) <= parse_duration(longest):
            raise ValueError(f"{text!r} is not between {shortest} and {longest}")
        return span

    return parse


_span: Final = _span_between("1us", f"{MAX_LAG.days}d")


def _patterns(text: str) -> tuple[str, ...]:
    """Parse a list in JSON, or one with commas. `setting_refusal` checks more, which a stored value need not meet."""
    patterns = json.loads(text) if re.match(r'\s*\[\s*["\]]', text) else split_list(text)
    if not all(isinstance(pattern, str) for pattern in patterns):
        raise ValueError(f"{text!r} is not a JSON list of regular expressions")
    for pattern in patterns:
        compile_host_regex(pattern)
    return tuple(patterns)


KNOWN: Final[Mapping[str, Callable[[str], Any]]] = {
    "recoveries": _one_of("on", "off"),
    "brake.recoveries": _matching(
        r"\d{1,4}|(\d\d?|100)%", "a number of recoveries, 0 for no limit, or a share of the clusters such as 40%"
    ),
    "brake.period": _span_between("1s", "99999999d"),
    AUDIT_KEEP: _span_between("1d", "3650d"),
    f"{ANALYSIS}reasonable_replication_lag": _span,
    f"{ANALYSIS}reasonable_locked_semi_sync": _span,
    f"{ANALYSIS}reduce_analysis_count": _switch,
    f"{ANALYSIS}recovery_ignore_hostname_filters": _patterns,
}
"""Parser of each setting; raises `ValueError` for an invalid value."""


@dataclass(frozen=True, slots=True)
class SettingRefusal:
    """Why a setting (or, with `about_name`, its name) is invalid, as part of a sentence."""

    about_name: bool
    reason: str


def setting_refusal(name: str, value: str) -> SettingRefusal | None:
    """Return why a setting is invalid; None = it is valid."""
    parse = KNOWN.get(name)
    if parse is None:
        nearest = difflib.get_close_matches(name, KNOWN, n=1, cutoff=0.5)
        hint = f"did you mean {nearest[0]}" if nearest else f"known settings: {', '.join(KNOWN)}"
        return SettingRefusal(about_name=True, reason=f"unknown setting {name!r}; {hint}")
    try:
        parsed = parse(value)
        if parse is _patterns:
            parse_host_patterns(parsed)
    except ValueError as error:
        return SettingRefusal(about_name=False, reason=f"is invalid for {name}: {error}")
    return None
