"""SQL statements by flavor and version, as text. Pure.

MySQL renamed its statements in steps (8.0.22 replica, 8.0.23 source, 8.2 binary log status) and dropped the old names
in 8.4; MariaDB keeps the old names. This is the only module that compares versions: all others get statements and
capabilities from a `Dialect`. The version limits were verified on MySQL 5.7.20, 8.0.19 to 8.0.33, 8.2, 8.3, 8.4, 9.0,
9.6 and 9.7.

`Statement` keeps secrets out of every text that is shown or recorded.
"""

import math
import re
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Final, Self

from services.shared.topology.server import Flavor
from services.shared.topology.version import parse_version

_CHANNEL_OPTIONS: Final = {
    "PUBLIC_KEY_PATH": (8, 0, 4),
    "GET_PUBLIC_KEY": (8, 0, 4),
    "COMPRESSION_ALGORITHMS": (8, 0, 18),
    "ZSTD_COMPRESSION_LEVEL": (8, 0, 18),
    "PRIVILEGE_CHECKS_USER": (8, 0, 18),
    "TLS_CIPHERSUITES": (8, 0, 19),
    "REQUIRE_ROW_FORMAT": (8, 0, 19),
    "REQUIRE_TABLE_PRIMARY_KEY_CHECK": (8, 0, 20),
    "NETWORK_NAMESPACE": (8, 0, 22),
    "GTID_ONLY": (8, 0, 27),
}
"""Channel options newer than MySQL 5.7, by name without `SOURCE_`, with the version that introduced them."""
_GENERATES_KEYS: Final = (8, 0, 32)
ACCOUNTS_DATABASE: Final = "primacy_accounts"
"""Has the procedures that keep the addresses of primacy's accounts."""
SYSTEM_DATABASE_NAMES: Final = ("mysql", "sys", "information_schema", "performance_schema", ACCOUNTS_DATABASE)
SYSTEM_DATABASES: Final = str(SYSTEM_DATABASE_NAMES)
"""The databases that do not belong to applications, as the operand of `IN`."""
MASK: Final = "'***'"
"""Placeholder for a secret in a text that is shown."""
_ESCAPES: Final = str.maketrans({"'": "''", "\\": "\\\\", "\0": r"\0", "\n": r"\n", "\r": r"\r", "\t": r"\t"})
_QUOTED: Final = re.compile(r"(?P<keyword>PASSWORD = |IDENTIFIED BY )?(?P<quoted>'(?:[^']|'')*'|`[^`]*`)")


def flavor_of(version: str, version_comment: str) -> Flavor:
    """Return the flavor of a server from its version texts."""
    return Flavor.MARIADB if "mariadb" in f"{version} {version_comment}".lower() else Flavor.MYSQL


def literal(text: str) -> str:
    """Return a string literal for primacy's sessions, whose SQL mode lacks `NO_BACKSLASH_ESCAPES`.

    In that mode it ends at the same place, but a text with a backslash or a line break has another value.
    """
    return f"'{text.translate(_ESCAPES)}'"


def identifier(name: str) -> str:
    """Return the quoted name of a database, table or event."""
    return "`" + name.replace("`", "``") + "`"


def account(name: str) -> str:
    """Return the quoted name of an account, shown by servers as `user@host`."""
    user, _, host = name.rpartition("@")
    return f"{literal(user)}@{literal(host)}"


@dataclass(frozen=True, slots=True)
class Statement:
    """One SQL statement; `text` is for people, logs and records, and has `'***'` for a secret."""

    text: str
    _secret: str | None = field(default=None, repr=False)

    def sql(self) -> str:
        """Return the statement for the server, including the secret: never log it."""
        if (secret := self._secret) is None:
            return self.text

        def filled(match: re.Match[str]) -> str:  # A name that a server reports may contain the mask, too.
            return match["keyword"] + literal(secret) if match["keyword"] and match["quoted"] == MASK else match[0]

        return _QUOTED.sub(filled, self.text)

    @property
    def has_secret(self) -> bool:
        return bool(self._secret) and self.sql() != self.text

    def split_at_secret(self) -> tuple[str, str, str]:
        """Return the text before the literal of the secret, the secret, and the text after it."""
        assert self._secret is not None
        mask = next(match for match in _QUOTED.finditer(self.text) if match["keyword"] and match["quoted"] == MASK)
        return self.text[: mask.start("quoted")], self._secret, self.text[mask.end() :]

    def hidden(self, text: str) -> str:
        """Return a text from elsewhere without the secret, or its start: servers shorten what their errors quote."""
        if not self._secret:
            return text
        forms, shortest = (literal(self._secret)[1:-1], self._secret), min(len(self._secret), 8)
        starts = {form[:length] for form in forms for length in range(shortest, len(form) + 1)}
        return re.sub("|".join(map(re.escape, sorted(starts, key=len, reverse=True))), "***", text)

    def __str__(self) -> str:
        return self.text


@dataclass(frozen=True, slots=True)
class Dialect:
    """The SQL dialect of one server. Create it with `for_server`, or take that of a connection.

    Attributes:
        hides_threads: MySQL runs without the Performance Schema. Its tables of sessions, locks and statements are then
            empty, without an error. So is that of filters. Those of variables and channels work, but name no threads.
    """

    flavor: Flavor
    version: tuple[int, int, int]
    hides_threads: bool = False

    @classmethod
    def for_server(cls, flavor: Flavor, version: str | tuple[int, ...]) -> Self:
        """Return the dialect for a flavor and `@@version`; raise `ValueError` for an invalid version."""
        if isinstance(version, str):
            return cls(flavor, parse_version(version))
        major, minor, patch = (*version, 0, 0, 0)[:3]
        return cls(flavor, (major, minor, patch))

    @property
    def mariadb(self) -> bool:
        return self.flavor is Flavor.MARIADB

    @classmethod
    def of_session(cls, server_version: str) -> Self:
        """Return the dialect for the server version from a handshake; raise `ValueError` for an invalid one."""
        return cls.for_server(flavor_of(server_version, ""), server_version)

    @property
    def version_text(self) -> str:
        """The version as text, for `for_server`."""
        return ".".join(map(str, self.version))

    def _since(self, *version: int) -> bool:
        return not self.mariadb and self.version >= version

    def _before(self, *version: int) -> bool:
        return not self.mariadb and self.version < version

    # Capabilities of the server.

    @property
    def persists_variables(self) -> bool:
        """Whether `SET PERSIST` exists, and the tables that show the origin of a variable's value."""
        return self._since(8, 0)

    @property
    def names_transactions(self) -> bool:
        """Whether the performance schema shows the transactions that a channel is receiving and applying."""
        return self._since(8, 0)

    @property
    def may_hide_metadata_locks(self) -> bool:
        """Whether it is a MySQL server whose instrument for metadata locks is off, at least by default."""
        return self._before(8, 0) or self.hides_threads

    @property
    def max_channel_password_bytes(self) -> int:
        """The longest password that a replication channel stores. That of an account may be longer."""
        return 96 if self.mariadb else 32

    @property
    def lists_threads(self) -> bool:
        """Whether `performance_schema.threads` has its sessions. On MariaDB it is empty by default."""
        return not (self.mariadb or self.hides_threads)

    @property
    def may_refuse_gtid_mode(self) -> bool:
        """Whether a change of `gtid_mode` can fail under `super_read_only`, because it writes `mysql.gtid_executed`."""
        return self._before(8, 0)

    @property
    def logs_commit_times(self) -> bool:
        """Whether each transaction in a binary log has the time of its commit on the server that first wrote it."""
        return self._since(8, 0)

    @property
    def shows_filters(self) -> bool:
        """Whether the performance schema lists the replication filters. If it is off, that table is empty."""
        return self._since(8, 0) and not self.hides_threads

    @property
    def has_check_constraints(self) -> bool:
        """Whether it enforces and lists CHECK constraints."""
        return self.mariadb or self._since(8, 0, 16)

    @property
    def shows_error_log(self) -> bool:
        """Whether the performance schema has the last lines of the error log."""
        return self._since(8, 0, 22)

    @property
    def divides_super(self) -> bool:
        """Whether there are separate privileges for the parts of `SUPER` that recoveries need."""
        return self.mariadb or self._since(8, 0)

    @property
    def super_covers_parts(self) -> bool:
        """Whether `SUPER` includes the privileges for replication and connections; not since MariaDB 11.0."""
        return not self.mariadb or self.version < (11, 0, 0)

    @property
    def guards_read_only(self) -> bool:
        """Whether MariaDB has a separate privilege for ignoring `read_only`, instead of `SUPER`."""
        return self.mariadb and self.version >= (10, 11, 0)

    @property
    def interrupts_connecting(self) -> bool:
        """Whether a stop ends an IO thread that is connecting. Since MariaDB 11.4, it waits for the net timeout."""
        return not self.mariadb or self.version < (11, 4, 0)

    @property
    def verifies_by_password(self) -> bool:
        """Whether a channel without a CA verifies an untrusted certificate by its password, not by the host name."""
        return self.mariadb and self.version >= (11, 4, 0)

    @property
    def remembers_refused_purge(self) -> bool:
        """Whether a binary log that a purge found in use is kept until a dump thread opens another file."""
        return self.mariadb and self.version >= (11, 4, 0)

    @property
    def tags_gtids(self) -> bool:
        """Whether GTIDs may have tags; writing them needs the privilege `TRANSACTION_GTID_TAG`."""
        return self._since(8, 3)

    @property
    def deprecates_native_passwords(self) -> bool:
        """Whether `mysql_native_password` has a successor that accounts should change to."""
        return self._since(8, 0)

    @property
    def changes_need_full_stop(self) -> bool:
        """Whether both threads of a channel must be stopped to change a setting of either."""
        return self.mariadb

    @property
    def gtid_positioning_option(self) -> str:
        """The channel option that turns on GTID positioning."""
        return "MASTER_USE_GTID = slave_pos" if self.mariadb else f"{self.source_word}_AUTO_POSITION = 1"

    @property
    def definer_privilege(self) -> str:
        """The privilege to name another account as the definer of an event."""
        return "SET USER" if self.mariadb else "SET_ANY_DEFINER" if self._since(8, 2) else "SET_USER_ID"

    def has_channel_option(self, name: str, value: str = "") -> bool:
        """Return whether MySQL supports a channel option, given without `SOURCE_`, and its value."""
        return self._since(*_CHANNEL_OPTIONS.get(name, ())) and (value != "GENERATE" or self._since(*_GENERATES_KEYS))

    @property
    def replica_word(self) -> str:
        """The keyword in statements such as `STOP REPLICA`."""
        return "REPLICA" if self._since(8, 0, 22) else "SLAVE"

    @property
    def change_source(self) -> str:
        """Start of the statement that configures a channel (MySQL)."""
        return "CHANGE REPLICATION SOURCE TO" if self._since(8, 0, 23) else "CHANGE MASTER TO"

    @property
    def skip_counter_variable(self) -> str:
        """Name of the variable that makes an applier skip events."""
        return "sql_replica_skip_counter" if self._since(8, 0, 26) else "sql_slave_skip_counter"

    @property
    def transaction_read_only_variable(self) -> str:
        """Name of the variable that makes the transactions of new sessions read-only."""
        return "transaction_read_only" if self._since(5, 7, 20) else "tx_read_only"

    @property
    def net_timeout_variable(self) -> str:
        """Name of the variable that limits how long a replica waits for a silent source."""
        return "replica_net_timeout" if self._since(8, 0, 26) else "slave_net_timeout"

    @property
    def source_word(self) -> str:
        """Prefix of channel options: `SOURCE` or `MASTER`."""
        return "SOURCE" if self._since(8, 0, 23) else "MASTER"

    @property
    def semi_sync_words(self) -> tuple[str, str]:
        """The names for the two sides of semi-synchronous replication in variables and plugins."""
        return ("source", "replica") if self._since(8, 0, 26) else ("master", "slave")

    # Read-only statements.

    @property
    def show_replication_status(self) -> str:
        """Shows all channels, one row each."""
        return "SHOW ALL SLAVES STATUS" if self.mariadb else f"SHOW {self.replica_word} STATUS"

    @property
    def show_replicas(self) -> str:
        """Shows the connected and registered replicas: `Server_id`, `Host`, `Port`, on MySQL also the UUID."""
        return "SHOW REPLICAS" if self._since(8, 0, 22) else "SHOW SLAVE HOSTS"

    @property
    def show_binary_log_status(self) -> str:
        """Shows the end of the server's binary log: `File`, `Position`; no row if it is disabled."""
        return "SHOW BINARY LOG STATUS" if self._since(8, 2, 0) else "SHOW MASTER STATUS"

    @property
    def processlist(self) -> str:
        """Table of the sessions. The older table takes a lock that every session needs."""
        has_newer = self._since(8, 0, 22) and self.lists_threads
        return "performance_schema.processlist" if has_newer else "information_schema.processlist"

    @property
    def select_dump_threads(self) -> str:
        """Shows the clients (`host:port` in column `client`) that are reading the binary log."""
        return f"SELECT USER AS user, HOST AS client FROM {self.processlist} WHERE COMMAND LIKE 'Binlog Dump%'"  # noqa: S608  its names are ours

    @property
    def log_replica_updates_variable(self) -> str:
        """Name of the variable that shows whether replicated transactions are written to the binary log."""
        return "log_replica_updates" if self._since(8, 0, 26) else "log_slave_updates"

    @property
    def select_log_settings(self) -> str:
        """Shows the variables of MySQL that decide whether its binary log has all its transactions, in order."""
        word = "replica" if self._since(8, 0, 26) else "slave"
        return (
            f"SELECT @@log_bin AS log_bin, @@{self.log_replica_updates_variable} AS logs_updates,"
            f" @@{word}_parallel_workers AS workers, @@{word}_preserve_commit_order AS keeps_order,"
            " @@sync_binlog AS binlog, @@innodb_flush_log_at_trx_commit AS redo"
        )

    def wait_for_gtids(self, gtids: str, timeout: timedelta) -> Statement:
        """Wait until the applier has executed a GTID set; column `done` is 0 on success, otherwise the wait timed out.

        MariaDB's `MASTER_GTID_WAIT` only checks `gtid_slave_pos`.
        """
        seconds = f"{max(timeout.total_seconds(), 0.001):.3f}"
        name = "MASTER_GTID_WAIT" if self.mariadb else "WAIT_FOR_EXECUTED_GTID_SET"
        return Statement(f"SELECT {name}({literal(gtids)}, {seconds}) AS done")

    def wait_for_position(self, file: str, offset: int, channel: str, timeout: timedelta) -> Statement:
        """Wait until an applier has reached a position in its source's binary log; column `done` is 0 on success.

        The timeout is rounded up to seconds: MariaDB takes no fraction, and 0 means no limit.
        """
        name = "SOURCE_POS_WAIT" if self._since(8, 0, 26) else "MASTER_POS_WAIT"
        seconds = max(math.ceil(timeout.total_seconds()), 1)
        return Statement(f"SELECT {name}({literal(file)}, {offset}, {seconds}, {literal(channel)}) < 0 AS done")

    # Statements that change a server: only for the recovery executor.

    def _verb(self, verb: str, threads: str, channel: str | None) -> Statement:
        if not self.mariadb:
            of = "" if channel is None else f" FOR CHANNEL {literal(channel)}"
            return Statement(f"{verb} {self.replica_word}{threads}{of}")
        if channel is None:
            return Statement(f"{verb} ALL SLAVES{threads}")
        return Statement(f"{verb} SLAVE {literal(channel)}{threads}")

    def stop_replica(self, channel: str | None = None) -> Statement:
        """Stop both threads of one channel, or of all of them (None)."""
        return self._verb("STOP", "", channel)

    def start_replica(self, channel: str | None = None) -> Statement:
        """Start both threads of one channel, or of all of them (None)."""
        return self._verb("START", "", channel)

    def start_replica_until(self, *options: str) -> Statement:
        """Start the only channel; its applier stops at the position that the options name."""
        return Statement(f"START {self.replica_word} UNTIL {', '.join(options)}")

    def stop_io_thread(self, channel: str | None = None) -> Statement:
        """Stop receiving; received transactions are still applied. None: all channels."""
        return self._verb("STOP", " IO_THREAD", channel)

    def start_io_thread(self, channel: str | None = None) -> Statement:
        """Start receiving. None: all channels."""
        return self._verb("START", " IO_THREAD", channel)

    def stop_sql_thread(self, channel: str | None = None) -> Statement:
        """Stop applying; transactions are still received. None: all channels."""
        return self._verb("STOP", " SQL_THREAD", channel)

    def start_sql_thread(self, channel: str | None = None) -> Statement:
        """Start applying. None: all channels."""
        return self._verb("START", " SQL_THREAD", channel)

    def reset_replica(self, channel: str = "") -> Statement:
        """Delete the relay logs of a stopped channel."""
        if self.mariadb:
            return Statement(f"RESET SLAVE {literal(channel)}")
        return Statement(f"RESET {self.replica_word} FOR CHANNEL {literal(channel)}")

    def reset_replica_all(self, channel: str = "") -> Statement:
        """Remove a stopped channel and its relay logs."""
        if self.mariadb:
            return Statement(f"RESET SLAVE {literal(channel)} ALL")
        # Without FOR CHANNEL, all channels would be removed, so the default channel must be named, too.
        return Statement(f"RESET {self.replica_word} ALL FOR CHANNEL {literal(channel)}")

    def set_persistent(self, name: str, value: str) -> str:
        """Set a global variable, and keep it in a restart if the server can."""
        return f"SET {'PERSIST' if self.persists_variables else 'GLOBAL'} {name} = {value}"

    def set_read_only(self, read_only: bool) -> Statement:
        """Enable or disable `read_only`, on MySQL together with `super_read_only`."""
        if self.mariadb:
            return Statement(f"SET GLOBAL read_only = {int(read_only)}")
        # super_read_only = ON implies read_only = ON, and read_only = OFF implies super_read_only = OFF (MySQL manual).
        return Statement("SET GLOBAL super_read_only = ON" if read_only else "SET GLOBAL read_only = OFF")
