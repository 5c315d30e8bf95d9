"""What holds for the repository as a whole."""

import ast
import re
import subprocess
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest
import yaml
from primacy.consensus.v1 import primary_pb2
from primacy.recovery.v1 import replica_pb2

from tests.contract.tools import ROOT

GENERATED = re.compile(r"_pb2(_grpc)?\.pyi?$")

# Statements that change a MySQL server: what it stores of itself, how it replicates, who is connected.
CHANGING = re.compile(
    r"^\s*("
    r"(SET\s+(GLOBAL|PERSIST|PERSIST_ONLY|@@GLOBAL)\b)"
    r"|((START|STOP|RESET)\s+(ALL\s+)?(SLAVES?|REPLICA|MASTER|BINARY|GROUP_REPLICATION)\b)"
    r"|(CHANGE\s+(MASTER|REPLICATION)\b)"
    r"|(KILL\s)"
    r"|(PURGE\s)"
    r"|(FLUSH\s)"
    r"|((INSTALL|UNINSTALL)\s+(PLUGIN|COMPONENT|SONAME)\b)"
    r"|((GRANT|REVOKE)\s.*\bON\b)"
    r"|((CREATE|ALTER|DROP|RENAME)\s+(USER|ROLE|SERVER|INSTANCE)\b)"
    r"|(SHUTDOWN\s*;?\s*$)"
    r"|(CLONE\s+INSTANCE\b)"
    r"|(LOCK\s+INSTANCE\b)"
    r")",
    re.IGNORECASE,
)
SQL = re.compile(
    r"\b(SELECT|SET|SHOW|CHANGE|START|STOP|RESET|KILL|GRANT|CREATE|ALTER|DROP|CLONE|PURGE|WHERE|CHANNEL)\b"
)
IN_QUOTES = re.compile(r"""(['"`])[^'"`\s]*\{\}[^'"`\s]*\1""")
ALLOWED = ("services/recovery/", "services/shared/mysql/")
OWN_DATABASE = (
    "services/consensus/store/backend_mysql.py"  # Ends its own lost session of its own store; no managed server.
)

# What people are told to run; it is pure.
ADVICE = ("services/analysis/core/checks/", "services/shared/advice/")


def tracked(*patterns: str) -> list[str]:
    """Return the paths git tracks, from the root of the repository."""
    command = ["git", "-C", str(ROOT), "ls-files", "--", *patterns]
    listed = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
    if listed.returncode != 0:
        pytest.skip(f"this is no git checkout: {listed.stderr.strip()}")
    return listed.stdout.splitlines()


def unquoted(source: str) -> list[str]:
    """Return the SQL in a module in which a value stands between quotes of the text: it could end them."""
    if not SQL.search(source):
        return []
    texts = (node.values for node in ast.walk(ast.parse(source)) if isinstance(node, ast.JoinedStr))
    joined = ("".join(str(part.value) if isinstance(part, ast.Constant) else "{}" for part in parts) for parts in texts)
    return [text for text in joined if SQL.search(text) and IN_QUOTES.search(text)]


def test_no_value_stands_between_quotes_in_sql() -> None:
    assert unquoted("f\"STOP REPLICA FOR CHANNEL '{name}'\"") == ["STOP REPLICA FOR CHANNEL '{}'"]
    assert unquoted('f"STOP REPLICA FOR CHANNEL {literal(name)}"') == []
    found = {path: unquoted((ROOT / path).read_text(encoding="utf-8")) for path in tracked("services/*.py")}
    assert {path: texts for path, texts in found.items() if texts} == {}, "use `literal` or `identifier` of `dialect`"


def test_no_generated_stub_is_tracked() -> None:
    assert [path for path in tracked() if GENERATED.search(path)] == []


def texts(path: Path) -> Iterator[tuple[int, str]]:
    """Yield the string constants of a module that are no docstrings, with their lines; of an f-string the parts."""
    tree = ast.parse(path.read_text(encoding="utf-8"))
    docstrings = {
        id(node.value) for node in ast.walk(tree) if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
    }
    for node in ast.walk(tree):
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and id(node) not in docstrings:
            yield node.lineno, node.value


@cache
def changing_statements() -> tuple[tuple[str, str], ...]:
    """Return where the product has statements that change a server: `path:line`, and the text."""
    return tuple(
        (f"{path.relative_to(ROOT)}:{line}", text)
        for path in sorted((ROOT / "services").rglob("*.py"))
        for line, text in texts(path)
        if CHANGING.match(text)
    )


def test_only_recovery_and_the_shared_dialects_know_statements_that_change_a_server() -> None:
    elsewhere = [found for found in changing_statements() if not found[0].startswith((*ALLOWED, *ADVICE))]
    exceptions = [(OWN_DATABASE, "KILL %s")]
    assert [(where.partition(":")[0], statement) for where, statement in elsewhere] == exceptions


@pytest.mark.parametrize("folder", ALLOWED)
def test_those_two_do_know_such_statements(folder: str) -> None:
    # Else the test above could not fail.
    assert [found for found in changing_statements() if found[0].startswith(folder)]


@pytest.mark.parametrize(
    "statement",
    [
        "STOP REPLICA",
        "STOP SLAVE IO_THREAD",
        "stop all slaves",
        "RESET REPLICA ALL",
        "RESET BINARY LOGS AND GTIDS",
        "CHANGE REPLICATION SOURCE TO",
        "CHANGE MASTER TO",
        "SET GLOBAL read_only = 0",
        "SET PERSIST super_read_only = ON",
        "SET @@GLOBAL.read_only = 0",
        "KILL 12",
        "PURGE BINARY LOGS",
        "GRANT ALL ON *.* TO x",
        "INSTALL PLUGIN x",
    ],
)
def test_a_changing_statement_is_recognized(statement: str) -> None:
    assert CHANGING.match(statement)


@pytest.mark.parametrize(
    "statement",
    [
        "SELECT @@global.read_only",
        "SHOW REPLICA STATUS",
        "SET SESSION lock_wait_timeout = 1",
        "START TRANSACTION",
        "START",
        "stopped",
    ],
)
def test_other_text_is_not(statement: str) -> None:
    assert CHANGING.match(statement) is None


@pytest.mark.parametrize("service", ["discovery", "analysis", "consensus", "ctl"])
def test_only_recovery_imports_the_statements_that_change_a_server(service: str) -> None:
    # `primacy node config` checks recovery's settings and hooks, which contain no statement.
    # `primacy apply --check` compares a fleet file; test_ctl_fleet_check.py shows that this loads none either.
    allowed = r"\.settings |\.core\.model\.hooks |\.jobs\.fleet\.(declared|difference) "
    imports = re.compile(rf"^\s*(from|import) services\.recovery\b(?!{allowed})", re.MULTILINE)
    files = (ROOT / "services" / service).rglob("*.py")
    assert [path for path in files if imports.search(path.read_text(encoding="utf-8"))] == []


@pytest.mark.parametrize(("file", "stubs"), [("consensusv1/primary", primary_pb2), ("recoveryv1/replica", replica_pb2)])
def test_the_tracked_go_messages_have_the_fields_of_the_contract(file, stubs) -> None:
    go = (ROOT / f"clients/go/internal/{file}.pb.go").read_text(encoding="utf-8")
    assert stubs.DESCRIPTOR.package not in go, "a program that also has stubs of the API would panic"
    messages = stubs.DESCRIPTOR.message_types_by_name.values()
    fields = [(str(field.number), field.name) for message in messages for field in message.fields]
    generated = re.findall(r'`protobuf:"\w+,(\d+),\w+,name=(\w+)', go)
    assert sorted(generated) == sorted(fields), "run clients/go/generate.sh"


def test_each_proto_has_the_go_package_of_its_folder() -> None:
    """Go programs import these paths, and `make breaking` does not check those of new files."""
    for file in (ROOT / "protos").rglob("*.proto"):
        _, service, version = file.parent.relative_to(ROOT / "protos").parts
        option = f'option go_package = "primacy/{service}/{version};{service}{version}";'
        assert option in file.read_text(encoding="utf-8").splitlines(), f"{file} lacks: {option}"


def test_the_package_has_the_examples_to_which_its_pages_link() -> None:
    contents = yaml.safe_load((ROOT / "deploy/linux/nfpm.yaml").read_text(encoding="utf-8"))["contents"]
    packaged = [entry["src"] for entry in contents if entry["dst"] == f"/usr/share/doc/primacy/{entry.get('src')}"]
    pages = "".join((ROOT / page).read_text(encoding="utf-8") for page in tracked("docs/*/*.md"))
    linked = set(re.findall(r"\]\(\.\./\.\./((?:examples|compose)/[^)]+\.\w+)\)", pages))
    assert "examples/ansible/patch.yml" in linked
    assert [file for file in linked if not file.startswith(tuple(packaged))] == []
