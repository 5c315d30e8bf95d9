"""Plants a fault in one function of the product, or only watches whether it would change anything there.

A round in which a mutant never computes anything else than the original is the same round with and without it. So one
campaign without faults shows, for all mutants at once, which seeds are worth a replay.
"""

import annotationlib
import ast
import builtins
import enum
import inspect
import itertools
import pkgutil
import sys
import textwrap
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from types import CodeType, FrameType, FunctionType
from typing import Any, Final

from tests.simulation.scenario import Family, Scenario

_WATCH: Final = "_mutation_watch"
"""The global name under which a watched function finds the `Watch`."""
_MUTABLE: Final = ("Run", "Decision")
"""The parameters that functions of a core change."""
_BLOCKS: Final = (ast.FunctionDef, ast.AsyncFunctionDef, ast.If, ast.For, ast.While, ast.With, ast.match_case)
_EFFECTS: Final = (ast.Await, ast.Yield, ast.YieldFrom, ast.NamedExpr)


@dataclass(frozen=True, slots=True)
class Mutant:
    """A fault of the product.

    Attributes:
        function: Where it is, as `module:name`.
        anchor: Text that occurs once in that function, and that `replacement` replaces.
        family: That of its seeds; None = all in turn.
        may_occur_in: Returns whether a scenario has the flavor, settings and actions that a rare fault needs.
    """

    name: str
    function: str
    anchor: str
    replacement: str
    family: Family | None = None
    may_occur_in: Callable[[Scenario], bool] = lambda _: True

    @property
    def target(self) -> Any:
        return _function_of(pkgutil.resolve_name(self.function))

    def tree(self, *, is_mutated: bool) -> ast.Module:
        """Return the definition of its function; raise `LookupError` if the anchor does not fit."""
        lines, _ = inspect.getsourcelines(self.target)
        source = textwrap.dedent("".join(lines))
        if source.count(self.anchor) != 1:
            raise LookupError(f"{self.function} has `{self.anchor}` {source.count(self.anchor)} times")
        return ast.parse(source.replace(self.anchor, self.replacement) if is_mutated else source)

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Give the product this fault for the length of a block."""
        with _replaced(self.target, _compiled(self.tree(is_mutated=True))):
            yield


class Reach(enum.IntEnum):
    """Where a mutant has computed something else; the higher, the likelier it does harm."""

    VERDICT = enum.auto()
    DRY_RUN = enum.auto()
    ACTION = enum.auto()


class Watch:
    """Compares mutants with the product while that runs unchanged.

    A pure function is called again as each of its mutants. In any other, the changed expression is evaluated both ways
    if it has no effects; otherwise a mutant counts as different wherever its change is reached.

    Attributes:
        reaches: By the name of each mutant that has differed.
    """

    def __init__(self, mutants: Iterable[Mutant]) -> None:
        self.reaches: dict[str, Reach] = {}
        self._is_comparing = False
        self._variants: dict[int, tuple[Any, dict[str, Any]]] = {}
        by_function = defaultdict[Any, list[Mutant]](list)
        for mutant in mutants:
            by_function[mutant.target].append(mutant)
        self._codes = {
            function: self._twice(function, own) if _is_pure(function, own[0]) else _compiled(_with_probes(own))
            for function, own in by_function.items()
        }

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Watch for the length of a block, beginning without results."""
        self.reaches = {}
        with ExitStack() as stack:
            for function, code in self._codes.items():
                function.__globals__[_WATCH] = self
                stack.callback(function.__globals__.pop, _WATCH, None)
                stack.enter_context(_replaced(function, code))
            yield

    def _twice(self, function: Any, mutants: Sequence[Mutant]) -> CodeType:
        variants = {mutant.name: _like(function, _compiled(mutant.tree(is_mutated=True))) for mutant in mutants}
        self._variants[number := len(self._variants)] = _like(function, function.__code__), variants
        result = f"{_WATCH}.call({number}, values, named)"
        if inspect.isgeneratorfunction(function):  # Python accepts only code of the same kind.
            result = f"(yield from {result})"
        return _compiled(ast.parse(f"def call(*values, **named): return {result}"))

    def call(self, number: int, values: Sequence[Any], named: dict[str, Any]) -> Any:
        """Return the result of a pure function, after a comparison with its mutants."""
        original, variants = self._variants[number]
        undecided = [name for name in variants if self.reaches.get(name) is not Reach.ACTION]
        if self._is_comparing or not undecided:
            return original(*values, **named)
        stored = {place: list(value) for place, value in enumerate(values) if isinstance(value, Iterator)}

        def run(function: Any) -> Any:
            return function(*(iter(stored[n]) if n in stored else value for n, value in enumerate(values)), **named)

        expected = self._outcome(lambda: run(original))
        for name in undecided:
            if self._outcome(lambda: run(variants[name])) != expected:  # noqa: B023  It is called at once.
                self.reached(name)
        return run(original)

    def compare(self, name: str, original: Callable[[], object], mutated: Callable[[], object]) -> None:
        if not self._is_comparing and self._outcome(original) != self._outcome(mutated):
            self.reached(name)

    def reached(self, name: str) -> None:
        frame: FrameType | None = sys._getframe()
        reach = Reach.ACTION
        while frame is not None:
            module = frame.f_globals.get("__name__", "")
            reach = min(
                reach, Reach.VERDICT if ".health" in module else Reach.DRY_RUN if "dry_run" in module else reach
            )
            frame = frame.f_back
        self.reaches[name] = max(reach, self.reaches.get(name, reach))

    def _outcome(self, compute: Callable[[], object]) -> object:
        self._is_comparing = True
        try:
            result = compute()
            return list(result) if isinstance(result, Iterator) else result
        except Exception as error:  # noqa: BLE001  It is a result like any other.
            return type(error), str(error)
        finally:
            self._is_comparing = False


def _function_of(definition: Any) -> Any:
    return inspect.unwrap(getattr(definition, "fget", None) or getattr(definition, "__func__", definition))


def _compiled(tree: ast.Module) -> CodeType:
    """Return the code of the function that a tree defines."""
    (definition,) = tree.body
    assert isinstance(definition, ast.FunctionDef | ast.AsyncFunctionDef)
    constants = compile(ast.fix_missing_locations(tree), "<mutant>", "exec").co_consts
    return next(code for code in constants if isinstance(code, CodeType) and code.co_name == definition.name)


def _like(function: Any, code: CodeType) -> FunctionType:
    variant = FunctionType(code, function.__globals__, function.__name__, function.__defaults__)
    variant.__kwdefaults__ = function.__kwdefaults__
    return variant


@contextmanager
def _replaced(function: Any, code: CodeType) -> Iterator[None]:
    """Replace the code of a function, which also reaches the modules that have imported its name."""
    original, function.__code__ = function.__code__, code
    try:
        yield
    finally:
        function.__code__ = original


def _is_pure(function: Any, mutant: Mutant) -> bool:
    """Return whether a function is one of a core that changes neither its object nor its arguments."""
    owner = pkgutil.resolve_name(mutant.function.rpartition(".")[0]) if "." in function.__qualname__ else None
    is_frozen = owner is None or getattr(getattr(owner, "__dataclass_params__", None), "frozen", False)
    types = annotationlib.get_annotations(function, format=annotationlib.Format.STRING)
    has_result = not types.pop("return", "None").startswith(("None", "Procedure"))
    return ".core." in function.__module__ and is_frozen and has_result and set(_MUTABLE).isdisjoint(types.values())


def _with_probes(mutants: Sequence[Mutant]) -> ast.Module:
    """Return their function with a call of the watch before the part that each of them changes."""
    tree, probes = mutants[0].tree(is_mutated=False), defaultdict[ast.AST, list[ast.expr]](list)
    for mutant in mutants:
        original, mutated = _difference(tree.body[0], mutant.tree(is_mutated=True).body[0])
        text = f"{_WATCH}.reached({mutant.name!r})"
        if isinstance(mutated, ast.expr) and not (_has_effects(original) or _has_effects(mutated)):
            both = ", ".join(f"lambda: ({ast.unparse(expression)})" for expression in (original, mutated))
            text = f"{_WATCH}.compare({mutant.name!r}, {both})"
        probes[original].append(ast.parse(text, mode="eval").body)

    class Insert(ast.NodeTransformer):
        def visit(self, node: ast.AST) -> Any:
            calls, visited = probes.get(node, []), self.generic_visit(node)
            if not calls:
                return visited
            if isinstance(visited, ast.expr):
                return ast.Subscript(ast.Tuple([*calls, visited], ast.Load()), ast.Constant(-1), ast.Load())
            if isinstance(visited, ast.FunctionDef | ast.AsyncFunctionDef):
                visited.body[:0] = map(ast.Expr, calls)
                return visited
            return [*map(ast.Expr, calls), visited]

    probed: ast.Module = Insert().visit(tree)
    return probed


def _difference(before: ast.AST, after: ast.AST) -> tuple[ast.AST, ast.AST | None]:
    """Return the smallest expression that differs with its replacement, or else the first statement that does."""
    pairs = itertools.zip_longest(ast.iter_child_nodes(before), ast.iter_child_nodes(after))
    changed = [(old, new) for old, new in pairs if old is None or new is None or ast.dump(old) != ast.dump(new)]
    if type(before) is type(after) and changed and None not in changed[0]:
        old, new = changed[0]
        if len(changed) == 1 and not isinstance(old, ast.pattern) and _is_place((inner := _difference(old, new))[0]):
            return inner
        block = [None, *before.body] if isinstance(before, _BLOCKS) and not getattr(before, "orelse", None) else []
        if all(statement in block for statement, _ in changed):
            return old, None
    return before, after if _is_place(before) and _is_place(after) else None


def _is_place(node: ast.AST) -> bool:
    """Return whether a call can be put before a node."""
    is_value = isinstance(node, ast.expr) and not isinstance(node, ast.Starred | ast.Slice | ast.FormattedValue)
    return isinstance(node, ast.stmt) or (is_value and isinstance(getattr(node, "ctx", ast.Load()), ast.Load))


def _has_effects(expression: ast.AST) -> bool:
    for node in ast.walk(expression):
        name = node.func.id if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) else ""
        if isinstance(node, _EFFECTS) or (
            isinstance(node, ast.Call) and (name == "next" or not hasattr(builtins, name))
        ):
            return True
    return False
