"""Lists the lines that interpret a raw reading outside its home: `python -m tests.ci.raw_readings [PATH...]`.

Such a line derives a fact again, and the copies drift apart. Ask `Instance`, `ReplicationChannel` or `Traits` instead.
"""

import ast
import re
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]
HOMES = ("services/shared/topology", "services/shared/mysql", "services/discovery", "services/recovery/execute/mysql")
RAW_FIELDS = {"last_check_valid", "io_state", "sql_state", "query_lag", "log_bin", "log_replica_updates"}
FLAVOR = re.compile(r"\bFlavor\.[A-Z]|\bFLAVOR_M|\.flavor$")
"""A flavor may be passed on, as to the parser of GTIDs, but not compared."""
OTHER_LAGS = {"self", "limits", "context", "AnalysisLimits()", "standby", "peer", "status"}
"""What has a `lag` and is no channel."""
SAFETY = "services/recovery/core/safety"
GTID_TEXT = re.compile(r"\.(\w*gtid_set|binlog_state|replica_position)\b|\bnewest_by_server\b")
"""The safety rules compute only with typed sets, in which unknown differs from empty."""


def is_raw(node):
    match node:
        case ast.Attribute(attr="lag", value=owner):
            return ast.unparse(owner).rpartition(".")[2] not in OTHER_LAGS
        case ast.Attribute(attr=name, ctx=ast.Load()):
            return name in RAW_FIELDS
        case ast.Compare(comparators=[ast.Constant(value=None)]):
            return False
        case ast.Compare(left=left, comparators=others):
            return any(FLAVOR.search(ast.unparse(operand)) for operand in (left, *others))
        case ast.MatchValue(value=value):
            return bool(FLAVOR.search(ast.unparse(value)))
    return False


def find_raw_lines(source):
    """Return the numbers of the lines that interpret a raw reading."""
    if not re.search("|".join(("lag", "flavor", *RAW_FIELDS)), source, re.IGNORECASE):
        return []
    return sorted({node.lineno for node in ast.walk(ast.parse(source)) if is_raw(node)})


def list_violations(paths=(ROOT / "services",)):
    for file in sorted(file for path in paths for file in (path.rglob("*.py") if path.is_dir() else [path])):
        name = file.resolve().relative_to(ROOT)
        if not any(name.is_relative_to(home) for home in HOMES):
            source = file.read_text()
            numbers = find_raw_lines(source)
            if name.is_relative_to(SAFETY):
                numbers += [number for number, line in enumerate(source.splitlines(), 1) if GTID_TEXT.search(line)]
            for number in numbers:
                yield f"{name}:{number}: {source.splitlines()[number - 1].strip()}"


if __name__ == "__main__":
    if violations := list(list_violations([Path(path) for path in sys.argv[1:]] or [ROOT / "services"])):
        print(*violations, sep="\n")
        sys.exit(f"{len(violations)} lines interpret raw readings; ask services/shared/topology")
