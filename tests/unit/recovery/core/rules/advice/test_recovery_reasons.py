"""A reason states a fact. It may be shown anywhere and at any later time, where a command in it would be refused."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

SERVICES = Path(__file__).parents[6] / "services"
_COMMAND = re.compile(r"`primacy\b")
_NO_REASONS = {
    "recovery/core/model/servers/agents.py": "the outcome of a rewind names its export",
    "recovery/core/model/servers/option_files.py": "the command of the advice to restart servers",
    "recovery/execute/upstream.py": "the advice for a password",
    "recovery/health/agents.py": "advice",
    "recovery/health/group.py": "advice",
    "recovery/health/reach.py": "advice",
    "recovery/health/readiness.py": "advice",
    "recovery/health/routers.py": "advice",
    "recovery/health/sentences.py": "sentences of the story that only name a command",
    "analysis/core/checks/model.py": "remedies of a preflight",
    "analysis/core/checks/servers.py": "remedies of a preflight",
    "analysis/core/checks/upstreams.py": "advice",
}


def _texts(node: ast.AST) -> Iterator[ast.Constant]:
    """Yield the strings in code, apart from docstrings and work by hand."""
    match node:
        case ast.Expr(ast.Constant()) | ast.Call(ast.Name("by_hand" | "ByHand")):
            return
        case ast.Constant(str()):
            yield node
    for child in ast.iter_child_nodes(node):
        yield from _texts(child)


@pytest.mark.parametrize(
    "package", ["recovery/core", "recovery/controller", "recovery/execute", "recovery/health", "analysis/core"]
)
def test_no_reason_has_a_command(package: str) -> None:
    sources = {str(path.relative_to(SERVICES)): path.read_text() for path in (SERVICES / package).rglob("*.py")}
    assert sources
    assert not [
        f"{name}:{text.lineno}"
        for name, source in sources.items()
        if name not in _NO_REASONS and _COMMAND.search(source)
        for text in _texts(ast.parse(source))
        if _COMMAND.search(str(text.value))
    ]
