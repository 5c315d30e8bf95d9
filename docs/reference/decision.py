"""Writes the rules of the decision into `docs/reference/roles.md`, so that the page cannot differ from the code."""

import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Final

from services.recovery.core.rules.decision.decision import Row
from services.recovery.core.rules.rules import OF_PRIMARY, TABLES, Rule

ROLES_PAGE: Final = Path(__file__).with_name("roles.md")
_GENERATED: Final = re.compile(r"(<!-- From rules.py: `make docs` -->).*?(<!-- End of rules.py -->)", re.DOTALL)
_EVERYDAY: Final = (
    Row.DEAD_PRIMARY,
    Row.RESTARTED_PRIMARY,
    Row.FORMER_PRIMARY_RETURNS,
    Row.FORMER_PRIMARY_CANNOT_REJOIN,
    Row.STOPPED_REPLICA,
    Row.SPLIT_BRAIN,
)
_SPELLINGS: Final = {"sql": "SQL", "semi sync": "semi-sync", "co primary": "co-primary", "read only": "`read_only`"}


def with_current_decision(page: str) -> str:
    """Return the page with its two generated parts: the everyday cases, and the other cases of the primary."""
    rules: dict[Row, Rule[Any]] = {rule.row: rule for table in TABLES for rule in table.rules}
    others = _table(rule for rule in OF_PRIMARY.rules if rule.row not in _EVERYDAY)
    parts = iter((_table(rules[row] for row in _EVERYDAY), others))
    return _GENERATED.sub(lambda marks: "\n".join((marks[1], *next(parts), "", marks[2])), page)


def _table(rules: Iterable[Rule[Any]]) -> Iterator[str]:
    yield "\n| case | what happens |\n| -- | -- |"
    for rule in rules:
        yield f"| {_name(rule.row)} | {rule.sentence} |"


def _name(row: Row) -> str:
    return re.sub("|".join(_SPELLINGS), lambda words: _SPELLINGS[words[0]], row.name.lower().replace("_", " "))
