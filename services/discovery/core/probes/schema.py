"""The statements that read the schema of a server, and the parsers of their rows. Pure.

A server can have a hundred thousand columns and indexes. So it first returns only a checksum for each *bucket* of
tables and routines, and then the objects of those buckets in which two servers differ.
"""

import enum
import hashlib
import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping
from copy import replace
from dataclasses import dataclass
from functools import lru_cache
from typing import Final, NamedTuple

from services.discovery.core.probes.replica_reports import Rows
from services.shared.mysql.dialect import SYSTEM_DATABASES, Dialect
from services.shared.mysql.privileges import Task, grants_of, missing_privileges, show_own_grants

_BUCKET_COUNT: Final = 64
_TABLE_ID: Final = "CRC32(CONCAT(TABLE_SCHEMA, '.', TABLE_NAME))"
_MAX_BATCH_ROWS: Final = 10_000
"""The number of schema rows to fetch per statement: half of discovery's limit for one result set."""
_VERSION_DEPENDENT_TEXT: Final = re.compile(
    r"(?:(?<=int)|(?<=year))\(\d+\)(?!.*zerofill)|(?<=utf8)mb3|DEFAULT_GENERATED ?| /\* mariadb-5\.3 \*/"
)
"""Matches the parts of a column type that depend only on the server version, such as the width in `int(11)`."""
_DUMP_DEPENDENT_TEXT: Final = re.compile(
    r"""(?:\b_[a-z0-9]+)?('(?:[^'\\]|\\.)*+'?|"(?:[^"\\]|\\.)*+"?|`[^`]*+`?)"""
    r"|/\*.*?(?:\*/|\Z)|(?:--(?=\s)|\#)[^\n]*|NO_AUTO_CREATE_USER,?|\s+",
    re.DOTALL,
)
"""Matches what a dump and restore may change in SQL code: comments, spaces and the character sets of literals.

Group 1 captures quoted text, which is kept.
"""
_CONVERSION: Final = re.compile(r"convert\(| using \w+\)")
"""Matches the `CONVERT(... USING ...)` that a server adds to stored expressions for some session character sets."""


class Kind(enum.Enum):
    """A kind of schema object. The value is its name in messages."""

    DATABASE = "database"
    TABLE = "table"
    VIEW = "view"
    PROCEDURE = "procedure"
    FUNCTION = "function"
    PACKAGE = "package"
    EVENT = "event"
    LOADABLE_FUNCTION = "loadable function"
    TIME_ZONES = "content of"
    COLUMN = "column"
    UNIQUE_KEY = "unique key"
    INDEX = "index"
    FOREIGN_KEY = "foreign key"
    CHECK = "check constraint"
    PARTITION = "partition"
    TRIGGER = "trigger"


class ObjectName(NamedTuple):
    """The name of a schema object. For a column, index or trigger, `name` is its table and `part` is its own name."""

    kind: Kind
    database: str
    name: str
    part: str = ""

    def __str__(self) -> str:
        qualified = ".".join(filter(None, (self.database, self.name)))
        return f"{self.kind.value} {self.part} of {qualified}" if self.part else f"{self.kind.value} {qualified}"


class Definition(NamedTuple):
    """Digests of the definition of a schema object, ignoring what a dump and a restore change.

    Attributes:
        structure: Digest of the properties that all versions report in the same way, such as column types.
        code: Digest of bodies, defaults and other SQL text, which can be compared only within one release series.
        position: Position of a column in its table, from 1; otherwise 0.
    """

    structure: str
    code: str = ""
    position: int = 0


@dataclass(frozen=True, slots=True)
class SchemaSummary:
    """The checksums of a server's schema, one per bucket of objects, as read by `select_summary`.

    Attributes:
        gtid_set: The server's executed GTID set before the schema was read.
        checksums, row_counts: The values by bucket number. Empty buckets are left out.
        definers: For each account (`user@host`) with whose privileges objects run, the name of one such object.
        missing_privileges: The privileges that discovery's account lacks, so that the server silently omits objects or
            their code.
    """

    gtid_set: str
    checksums: Mapping[int, int]
    row_counts: Mapping[int, int]
    definers: Mapping[str, str]
    missing_privileges: frozenset[str] = frozenset()

    def find_differing_buckets(self, other: SchemaSummary) -> set[int]:
        """Return the buckets whose checksums differ, or that only one of the two servers has."""
        return {bucket for bucket, _ in self.checksums.items() ^ other.checksums.items()}


@dataclass(frozen=True, slots=True)
class SchemaObjects:
    """The definitions of schema objects read from a server, grouped by hash bucket, and its GTID set afterwards."""

    gtid_set: str
    buckets: Mapping[int, Mapping[ObjectName, Definition]]

    def collect_objects(self, buckets: Collection[int]) -> dict[ObjectName, Definition]:
        return {name: definition for bucket in buckets for name, definition in self.buckets.get(bucket, {}).items()}


@dataclass(frozen=True, slots=True)
class _ObjectQuery:
    """How to read one kind of schema object: a system table, and SQL expressions for its name and definition."""

    table: str
    kind: str
    database: str = "TABLE_SCHEMA"
    name: str = "TABLE_NAME"
    part: str = "''"
    structure: tuple[str, ...] = ()
    code: tuple[str, ...] = ()
    position: str = "0"
    definer: str = "''"
    condition: str = "TRUE"

    @property
    def bucket(self) -> str:
        return f"CRC32({_concat_sql(self.database, self.name)}) % {_BUCKET_COUNT}"

    @property
    def rows(self) -> str:
        table = self.table if "." in self.table else f"information_schema.{self.table}"
        return f"FROM {table} WHERE {self.database} NOT IN {SYSTEM_DATABASES} AND {self.condition}"


def _concat_sql(*expressions: str, separator: str = "\\n") -> str:
    """Return SQL that concatenates expressions in one collation, because the system tables' collations do not mix."""
    texts = (f"IFNULL(CONVERT({sql} USING utf8mb4) COLLATE utf8mb4_bin, 'NULL')" for sql in expressions or ("''",))
    return f"CONCAT_WS('{separator}', {', '.join(texts)})"


def build_session_setup(dialect: Dialect) -> tuple[str, ...]:
    """Return the statements that a session must run before the statements of `select_summary` or `select_objects`.

    MariaDB opens a table to list its keys, and the tables of a view to list its columns. The first opening of a MEMORY
    table after a start logs a TRUNCATE, which is an errant transaction on a replica. So the names to skip are stored in
    variables: unlike a subquery, a condition on a variable is evaluated before a table is opened.
    """
    tables, views = f"IF(ENGINE = 'MEMORY', {_TABLE_ID}, NULL)", f"IF(TABLE_TYPE = 'VIEW', {_TABLE_ID}, NULL)"
    select = (
        f"SELECT @memory_tables := IFNULL(GROUP_CONCAT({tables}), '') AS memory_tables,"
        f" @memory_views := IF(COUNT({tables}), IFNULL(GROUP_CONCAT({views}), ''), '') AS memory_views"
        f" {_ObjectQuery('TABLES', '').rows}"
    )
    return (select,) if dialect.mariadb else ()


def _without_memory_tables(query: _ObjectQuery) -> _ObjectQuery:
    """Return a query that opens no MEMORY table on MariaDB; see `build_session_setup`."""
    if query.table == "TABLES":
        return query
    skipped = "@memory_views" if query.table == "COLUMNS" else "@memory_tables"
    table_id = _TABLE_ID.replace("TABLE_SCHEMA", query.database)
    return replace(query, condition=f"{query.condition} AND NOT FIND_IN_SET({table_id}, {skipped})")


def _list_queries(dialect: Dialect) -> Iterator[_ObjectQuery]:
    yield _ObjectQuery("SCHEMATA", "'database'", "SCHEMA_NAME", "''", structure=("DEFAULT_COLLATION_NAME",))
    table_queries = _list_table_queries(dialect)
    yield from map(_without_memory_tables, table_queries) if dialect.mariadb else table_queries
    yield from _list_stored_code_queries()
    yield _ObjectQuery("mysql.func", "'loadable function'", "''", "name")
    zones = "(SELECT 1 FROM mysql.time_zone_name LIMIT 1) AS zones"  # Without them, CONVERT_TZ returns NULL.
    yield _ObjectQuery(zones, "'content of'", "''", "'mysql.time_zone_name'")


def _list_table_queries(dialect: Dialect) -> Iterator[_ObjectQuery]:
    is_table = "TABLE_TYPE NOT IN ('VIEW', 'TEMPORARY')"
    yield _ObjectQuery("TABLES", "'table'", structure=("TABLE_TYPE", "ENGINE"), condition=is_table)
    yield _ObjectQuery(
        "COLUMNS",
        "'column'",
        part="COLUMN_NAME",
        structure=("COLUMN_TYPE", "IS_NULLABLE", "COLLATION_NAME", "EXTRA"),
        code=("QUOTE(COLUMN_DEFAULT)", "GENERATION_EXPRESSION"),
        position="ORDINAL_POSITION",
    )
    yield _ObjectQuery(
        "STATISTICS",
        "IF(NON_UNIQUE, 'index', 'unique key')",
        part="INDEX_NAME",
        structure=("SEQ_IN_INDEX", "COLUMN_NAME", "SUB_PART", "INDEX_TYPE = 'FULLTEXT'"),
        code=("EXPRESSION", "IS_VISIBLE") if dialect.has_check_constraints and not dialect.mariadb else (),
        condition="NOT COLUMN_NAME <=> 'row_end'",  # Only some versions of MariaDB list this hidden column.
    )
    yield _ObjectQuery(
        "KEY_COLUMN_USAGE",
        "'foreign key'",
        part="CONSTRAINT_NAME",
        structure=("COLUMN_NAME", "REFERENCED_TABLE_SCHEMA", "REFERENCED_TABLE_NAME", "REFERENCED_COLUMN_NAME"),
        condition="REFERENCED_TABLE_NAME IS NOT NULL",
    )
    actions = tuple(f"REPLACE({rule}, 'NO ACTION', 'RESTRICT')" for rule in ("UPDATE_RULE", "DELETE_RULE"))
    yield _ObjectQuery(
        "REFERENTIAL_CONSTRAINTS", "'foreign key'", "CONSTRAINT_SCHEMA", part="CONSTRAINT_NAME", code=actions
    )
    if dialect.has_check_constraints:
        with_table = (  # DISTINCT materializes it. Otherwise MySQL reads all tables of a database for each constraint.
            "information_schema.CHECK_CONSTRAINTS NATURAL JOIN (SELECT DISTINCT CONSTRAINT_SCHEMA, CONSTRAINT_NAME,"
            " TABLE_NAME, ENFORCED FROM information_schema.TABLE_CONSTRAINTS WHERE CONSTRAINT_TYPE = 'CHECK') AS owners"
        )
        yield _ObjectQuery(
            "CHECK_CONSTRAINTS" if dialect.mariadb else with_table,
            "'check constraint'",
            "CONSTRAINT_SCHEMA",
            # MariaDB keeps the name of a column's constraint when the column is renamed, but a dump does not.
            part="CHECK_CLAUSE" if dialect.mariadb else "CONSTRAINT_NAME",
            code=() if dialect.mariadb else ("ENFORCED", "CHECK_CLAUSE"),
        )
    yield _ObjectQuery(
        "PARTITIONS",
        "'partition'",
        part="PARTITION_NAME",
        code=("PARTITION_METHOD", "REPLACE(PARTITION_EXPRESSION, '`', '')", "PARTITION_DESCRIPTION"),
        condition="PARTITION_NAME IS NOT NULL",
    )


def _list_stored_code_queries() -> Iterator[_ObjectQuery]:
    definer, routine = "IF(SECURITY_TYPE = 'DEFINER', DEFINER, '')", "LOWER(SUBSTRING_INDEX(ROUTINE_TYPE, ' ', 1))"
    yield _ObjectQuery(
        "VIEWS", "'view'", structure=("CHECK_OPTION", "SECURITY_TYPE"), code=("VIEW_DEFINITION",), definer=definer
    )
    yield _ObjectQuery(
        "ROUTINES",
        routine,
        "ROUTINE_SCHEMA",
        "ROUTINE_NAME",
        structure=("SECURITY_TYPE",),
        code=("SQL_MODE", "ROUTINE_DEFINITION"),
        definer=definer,
    )
    signature = ("ORDINAL_POSITION", "PARAMETER_MODE", "PARAMETER_NAME", "DTD_IDENTIFIER")
    yield _ObjectQuery("PARAMETERS", routine, "SPECIFIC_SCHEMA", "SPECIFIC_NAME", structure=signature)
    yield _ObjectQuery(
        "TRIGGERS",
        "'trigger'",
        "EVENT_OBJECT_SCHEMA",
        "EVENT_OBJECT_TABLE",
        "TRIGGER_NAME",
        structure=("ACTION_TIMING", "EVENT_MANIPULATION", "ACTION_ORDER"),
        code=("SQL_MODE", "ACTION_STATEMENT"),
        definer="DEFINER",
    )
    yield _ObjectQuery(
        "EVENTS",
        "'event'",
        "EVENT_SCHEMA",
        "EVENT_NAME",
        structure=("INTERVAL_VALUE", "INTERVAL_FIELD"),
        code=("EVENT_DEFINITION",),
        definer="DEFINER",
    )


def _select_position(dialect: Dialect) -> str:
    return f"SELECT @@GLOBAL.{'gtid_current_pos' if dialect.mariadb else 'gtid_executed'} AS position"


@lru_cache(maxsize=16)
def select_summary(dialect: Dialect) -> tuple[str, ...]:
    """Return the statements that read the GTID position, the schema checksums and the grants, for `parse_summary`."""

    def select(query: _ObjectQuery) -> str:
        name = _concat_sql(query.database, query.name, separator=".")
        row = _concat_sql(query.kind, name, query.part, query.position, *query.structure, *query.code)
        return (
            f"SELECT {query.bucket} AS bucket, {_concat_sql(query.definer)} AS account, COUNT(*) AS n,"
            f" SUM(CRC32(CRC32({row}))) AS crc, MIN({name}) AS example {query.rows} GROUP BY 1, 2"
        )

    return _select_position(dialect), " UNION ALL ".join(map(select, _list_queries(dialect))), *show_own_grants(dialect)


def parse_summary(dialect: Dialect, position_rows: Rows, checksum_rows: Rows, *grant_rows: Rows) -> SchemaSummary:
    """Parse a server's schema checksums, GTID position and missing privileges from the rows of `select_summary`.

    Malformed rows raise `LookupError`, `TypeError` or `ValueError`.
    """
    checksums, row_counts = Counter[int](), Counter[int]()
    for group in checksum_rows:
        checksums[int(group["bucket"])] += int(group["crc"])
        row_counts[int(group["bucket"])] += int(group["n"])
    definers = {str(group["account"]): str(group["example"]) for group in checksum_rows if group["account"]}
    missing = missing_privileges(grants_of(grant_rows), [Task.PROBE, Task.LIST_EVENTS, Task.COMPARE_SCHEMA], dialect)
    return SchemaSummary(_parse_gtid_set(position_rows), checksums, row_counts, definers, frozenset(missing))


def select_objects(dialect: Dialect, row_counts: Mapping[int, int]) -> list[str]:
    """Return the SQL that reads the definitions of the schema objects in some hash buckets, then the GTID position.

    Objects are assigned to buckets by a hash of their name. `row_counts` has the expected number of rows of each bucket
    to read, so that large reads can be split.
    """

    def select(query: _ObjectQuery, buckets: Collection[int]) -> str:
        return (
            f"SELECT {query.bucket} AS bucket, {_concat_sql(query.kind)} AS kind, {_concat_sql(query.database)} AS db,"
            f" {_concat_sql(query.name)} AS name, {_concat_sql(query.part)} AS part, {query.position} AS position,"
            f" {_concat_sql(*query.structure)} AS structure, {_concat_sql(*query.code)} AS code"
            f" {query.rows} AND {query.bucket} IN ({', '.join(map(str, buckets))})"
        )

    batches, total = defaultdict[int, list[int]](list), 0
    for bucket, row_count in sorted(row_counts.items()):
        # The running total starts a new batch after about `_MAX_BATCH_ROWS` rows. A bucket is never split.
        batches[(total := total + row_count) // _MAX_BATCH_ROWS].append(bucket)
    unions = (
        " UNION ALL ".join(select(query, batch) for query in _list_queries(dialect)) for batch in batches.values()
    )
    return [*unions, _select_position(dialect)]


def parse_objects(*results: Rows) -> SchemaObjects:
    """Parse schema objects from query results; malformed rows raise `LookupError`, `TypeError` or `ValueError`."""
    *batches, position_rows = results
    # An object can have several rows, such as one for each column of an index.
    rows_by_object = defaultdict[tuple[int, ObjectName], list[tuple[str, str, int]]](list)
    for row in (row for batch in batches for row in batch):
        name = ObjectName(Kind(row["kind"]), str(row["db"]), str(row["name"]), str(row["part"]))
        structure, code = (
            _VERSION_DEPENDENT_TEXT.sub("", str(row["structure"])),
            _normalize_code(name.kind, str(row["code"])),
        )
        rows_by_object[int(row["bucket"]), name].append((structure, code, int(row["position"])))
    buckets = defaultdict[int, dict[ObjectName, Definition]](dict)
    for (bucket, name), rows in rows_by_object.items():
        structures, codes, positions = zip(*rows, strict=True)
        # The types of a view's columns are derived from its query, and from the session that has created it.
        is_view_column = name.part and (bucket, ObjectName(Kind.VIEW, name.database, name.name)) in rows_by_object
        digests = ("", "") if is_view_column else (_compute_digest(structures), _compute_digest(codes))
        buckets[bucket][name] = Definition(*digests, max(positions))
    return SchemaObjects(_parse_gtid_set(position_rows), buckets)


def _normalize_code(kind: Kind, code: str) -> str:
    """Return SQL text without the details that a dump and restore, or the character set of a session, may change."""
    if kind in (Kind.COLUMN, Kind.CHECK, Kind.INDEX, Kind.UNIQUE_KEY, Kind.VIEW):  # The server has printed this text.
        return _CONVERSION.sub("", re.sub(r"\b_[a-z0-9]+(?=\\*')", "", code))
    return _DUMP_DEPENDENT_TEXT.sub(r"\1", code).rstrip(";")


def _compute_digest(texts: Collection[str]) -> str:
    """Return a digest that ignores the order of the texts, or "" if all texts are empty."""
    present = sorted(filter(None, texts))
    return hashlib.blake2s(repr(present).encode(), digest_size=8).hexdigest() if present else ""


def _parse_gtid_set(position_rows: Rows) -> str:
    return "".join(str(position_rows[0]["position"] or "").split())
