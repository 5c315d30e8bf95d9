"""The labels of a cluster, such as `team=payments`, and the selection of clusters by them. Pure."""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Final, Self

from services.shared.runtime.errors import InvalidField

_NAME: Final = re.compile(r"[a-z][a-z0-9_-]{0,62}")
_NAME_RULE: Final = "must begin with a small letter, and have at most 63 small letters, digits, `_` and `-`"
_MAX_VALUE: Final = 128
_MAX_LABELS: Final = 32


def parse_labels(texts: Iterable[str]) -> dict[str, str]:
    """Return the values of labels that are stored as `NAME=VALUE`, by name."""
    return {name: value for name, _, value in (text.partition("=") for text in texts)}


def metric_name_of(name: str) -> str:
    return f"label_{name.replace('-', '_')}"


def check_labels(labels: Mapping[str, str]) -> None:
    """Raise `InvalidField` with the name of each invalid label."""
    if len(labels) > _MAX_LABELS:
        raise InvalidField("labels", f"are more than {_MAX_LABELS}")
    violations, by_metric_name = list[tuple[str, str]](), dict[str, str]()
    for name, value in labels.items():
        if not _NAME.fullmatch(name):
            violations.append(("labels", f"the name {name!r} {_NAME_RULE}"))
        elif (twin := by_metric_name.setdefault(metric_name_of(name), name)) != name:
            violations.append((name, f"would have the same name in metrics as {twin}"))
        elif not 0 < len(value) <= _MAX_VALUE or "," in value or not value.isprintable():
            violations.append((name, f"must be one line of at most {_MAX_VALUE} characters, without a comma"))
    if violations:
        raise InvalidField(*violations[0], tuple(violations[1:]))


@dataclass(frozen=True, slots=True)
class LabelSelector:
    """Pairs of a name and a pattern. A cluster needs every name, with a value that one of its patterns matches."""

    terms: tuple[tuple[str, str], ...] = ()

    @classmethod
    def parse(cls, texts: Iterable[str]) -> Self:
        """Parse `NAME` or `NAME=VALUE`, several with commas, or raise `InvalidField`."""
        terms = []
        for term in (term for text in texts for term in text.split(",")):
            name, has_value, pattern = (part.strip().casefold() for part in term.partition("="))
            if not _NAME.fullmatch(name) or (has_value and not pattern) or len(pattern) > _MAX_VALUE:
                raise InvalidField("labels", f"{term[:_MAX_VALUE]!r} is not NAME or NAME=VALUE, such as team=payments")
            terms.append((name, pattern or "*"))
        if len(terms) > _MAX_LABELS:
            raise InvalidField("labels", f"are more than {_MAX_LABELS}")
        return cls(tuple(terms))

    def matches(self, labels: Mapping[str, str]) -> bool:
        matched = {name for name, pattern in self.terms if name in labels and _is_like(labels[name], pattern)}
        return all(name in matched for name, _ in self.terms)


def _is_like(value: str, pattern: str) -> bool:
    return value.casefold() == pattern or fnmatchcase(value.casefold(), pattern)
