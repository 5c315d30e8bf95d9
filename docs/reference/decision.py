"""Writes the tables of `decide` into `docs/concepts/roles.md`, so that the page cannot differ from the code."""

from __future__ import annotations

import ast
import inspect
import itertools
import re
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from types import ModuleType
from typing import Any, Final

from services.recovery.core.cluster import classify
from services.recovery.core.cluster.classify import State
from services.recovery.core.decision import decide
from services.shared.topology.role import Role

ROLES_PAGE: Final = Path(__file__).parents[1] / "concepts" / "roles.md"
_GENERATED: Final = re.compile(r"(?<=<!-- From decide.py: `make docs` -->\n).*(?=<!-- End of decide.py -->)", re.DOTALL)
_TITLES: Final = {
    "PUBLICATIONS": "Publications",
    "NOTES": "Notes",
    "WRITERS": "Other writers",
    "OF_PRIMARY": "The primary",
    "REPAIRS": "Repairs",
}
_SETS: Final[dict[frozenset[Role | State], str]] = {
    frozenset(decide.OTHERS): "any but `primary`",
    frozenset(decide.ANY): "any",
    frozenset(decide.RESPONDS): "responds",
}


def with_current_decision(page: str) -> str:
    """Return the page with the tables of the code."""
    return _GENERATED.sub(lambda _: "\n".join(("", *_lines(), "", "")), page)


def _lines() -> Iterator[str]:
    texts = _attribute_docs(classify) | _attribute_docs(decide)
    yield "| state | meaning |\n|---|---|"
    yield from (f"| {state.value} | {texts[state.name]} |" for state in State)
    terms: dict[str, Callable[..., Any]] = {}
    for name, title in _TITLES.items():
        yield f"\n### {title}\n\n{texts[name]}\n\n| role | state | condition | decision |\n|---|---|---|---|"
        for rule in getattr(decide, name):
            functions = [*rule.conditions, *filter(callable, [rule.effect])]
            terms |= {_words(function): function for function in functions}
            conditions = ", ".join(map(_words, rule.conditions))
            yield f"| {_named(rule.roles)} | {_named(rule.states)} | {conditions} | {_effect(rule.effect)} |"
    yield "\n### Terms\n\n| term | meaning |\n|---|---|"
    yield from (f"| {term} | {inspect.getdoc(function)} |" for term, function in sorted(terms.items()))


def _named(values: Sequence[Role | State]) -> str:
    names = (f"`{value.value}`" if isinstance(value, Role) else value.value for value in values)
    return _SETS.get(frozenset(values)) or ", ".join(names)


def _effect(effect: Role | Callable[..., Any] | None) -> str:
    if effect is None:
        return "publish"
    return f"note `{effect.value}`" if isinstance(effect, Role) else _words(effect)


def _words(function: Callable[..., Any]) -> str:
    return function.__name__.replace("_", " ")


def _attribute_docs(module: ModuleType) -> dict[str, str]:
    """Return the string that follows each assignment in a module or in its classes, by the assigned name."""
    texts = {}
    for scope in ast.walk(ast.parse(inspect.getsource(module))):
        statements = scope.body if isinstance(scope, ast.Module | ast.ClassDef) else []
        for statement, after in itertools.pairwise(statements):
            match statement, after:
                case (
                    ast.Assign(targets=[ast.Name(name)]) | ast.AnnAssign(target=ast.Name(name)),
                    ast.Expr(ast.Constant(str(text))),
                ):
                    texts[name] = text
    return texts
