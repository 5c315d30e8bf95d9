"""The connection of a session: how operations and the lock of executors are sent as SQL.

A session shows its fencing token in its program name, as `primacy:<token>`.
"""

from abc import abstractmethod
from collections.abc import Callable, Sequence
from contextlib import closing
from copy import replace
from datetime import timedelta
from itertools import product
from typing import Final

from services.recovery.core.model.operations import (
    ChangeSource,
    Clone,
    EnableEvent,
    Kill,
    KillIdle,
    Operation,
    PersistOptions,
    SetSemiSync,
    StartReplica,
)
from services.recovery.core.procedures.engine.lease import LeaseGuard
from services.recovery.execute.accounts import Credentials
from services.recovery.execute.mysql.claim_locks import build_foreign_holder, identify_group
from services.recovery.execute.session import READ_TIMEOUT, Ahead, LockAttempt, Session
from services.recovery.execute.waiting import RetryPolicy
from services.shared.mysql.connect import Answer, ConnectionSettings, MysqlConnection, rows_of
from services.shared.mysql.dialect import MASK, Dialect, Statement
from services.shared.mysql.errors import ConnectionLost, InvalidResponse, MysqlError, ServerTimeout, StatementFailed
from services.shared.mysql.pins import NO_KEY
from services.shared.mysql.read_only import SELECT_LOCK_OUT, read_only_of
from services.shared.mysql.results import Row
from services.shared.mysql.shared_secret import DROP_PREPARED, EXECUTE_PREPARED, protect, read_secret, require_genuine
from services.shared.topology.key import InstanceKey
from services.shared.topology.snapshot import TopologySnapshot
from services.shared.topology.value import altered

_PREFIX: Final = "primacy:"
_TAKE: Final = "SELECT GET_LOCK('primacy', 0) AS got, IS_USED_LOCK('primacy') AS holder, CONNECTION_ID() AS mine"
_GIVE_BACK: Final = "DO RELEASE_LOCK('primacy')"
_LOCK_AND_READ_ONLY: Final = f"{_TAKE}, @@GLOBAL.read_only AS read_only, @@GLOBAL.server_id AS server_id"
_HOLDER: Final = "SELECT IS_USED_LOCK('primacy') AS holder"
_TAKE_WAITING: Final = "SELECT GET_LOCK('primacy', 1) AS got"
_OTHERS: Final = (
    "SELECT PROCESSLIST_ID AS id, ATTR_VALUE AS program FROM performance_schema.session_connect_attrs"
    " WHERE ATTR_NAME = 'program_name' AND ATTR_VALUE LIKE 'primacy:%' AND PROCESSLIST_ID <> CONNECTION_ID()"
)
_ME: Final = "SELECT SUBSTRING_INDEX(USER(), '@', 1) AS me"
_SOURCE_TIMEOUT: Final = timedelta(seconds=5)
_UNKNOWN_VARIABLE: Final = 1193


def program_name(token: int) -> str:
    """Return the program name of a session; one without a token (0) only reads, and is not killed."""
    return f"{_PREFIX}{token}" if token else "primacy-recovery"


def token_of(program: str) -> int | None:
    """Return the token in a program name, or None if it is not that of an executor."""
    digits = program.removeprefix(_PREFIX)
    return int(digits) if program.startswith(_PREFIX) and digits.isdigit() else None


class SqlSession(Session):
    """A session on a real connection, without its readings."""

    def __init__(
        self,
        key: InstanceKey,
        settings: ConnectionSettings,
        token: int = 0,
        servers: Callable[[], TopologySnapshot] = TopologySnapshot,
        retry: RetryPolicy | None = None,
        credentials: Credentials | None = None,
        store_ids: Callable[[], frozenset[str]] = frozenset,
    ) -> None:
        super().__init__(key, token, servers, retry)
        self.credentials = credentials or Credentials()
        self._store_ids = store_ids
        self._settings = replace(settings, program_name=program_name(token))
        self._connection = MysqlConnection(key, self._settings)
        self._answers: dict[str, Answer] = {}
        """Those to readings in advance, by statement."""

    def _open(self, within: timedelta) -> tuple[int, Dialect]:
        own = self._settings
        connect, read = max(own.connect_timeout, within), max(own.read_timeout, within)
        self._connection = MysqlConnection(self.key, replace(own, connect_timeout=connect, read_timeout=read))
        self._require_not_aborted()  # It may have been aborted before this connection existed.
        self._connection.open()
        version = self._connection.server_version
        try:
            return self._connection.connection_id, self._connection.dialect
        except ValueError:
            self._connection.close()
            raise InvalidResponse(str(self.key), 0, f"unexpected server version {version!r}") from None

    @property
    def user(self) -> str:
        return self._settings.user

    @property
    def is_open(self) -> bool:
        return self._connection.is_open

    @property
    def has_ended(self) -> bool:
        return self._connection.has_ended()

    def _abort(self) -> None:
        self._connection.abort()

    def close(self) -> None:
        self._connection.close()

    def query(self, *statements: str, within: timedelta = READ_TIMEOUT) -> list[Sequence[Row]]:
        """Run reading statements in one round trip; return the rows of each. See `_reading`."""
        if all(statement in self._answers for statement in statements):
            return rows_of([self._answers.pop(statement) for statement in statements])
        return self._reading(lambda timeout: rows_of(self._round_trip(statements, timeout)), within)

    def answers(self, statements: Sequence[str], within: timedelta) -> list[Answer]:
        """Run reading statements in one round trip, also those after a refusal; return the rows or refusal of each."""

        def read(timeout: timedelta) -> list[Answer]:
            answers = self._round_trip(statements, timeout)
            if not self.is_open:
                rows_of(answers[-1:])
            return answers

        return self._reading(read, within)

    def read_ahead(self, *readings: Ahead) -> None:
        statements = self._statements_of(readings)
        self._answers = dict(zip(statements, self.answers(statements, READ_TIMEOUT), strict=True))

    def discard_answers(self) -> None:
        self._answers = {}

    def is_known_to_admit(self) -> bool:
        answer = self._answers.pop(SELECT_LOCK_OUT, ())
        return not isinstance(answer, MysqlError) and any(row.get("locked_out") == 0 for row in answer)

    def _round_trip(self, statements: Sequence[str], timeout: timedelta, ahead: Sequence[str] = ()) -> list[Answer]:
        """Return the answers to statements, and keep those to the readings behind them if they are complete."""
        self.discard_answers()
        self._connection.set_read_timeout(timeout)
        answers = self._connection.answer_each(*statements, *ahead)
        if self.is_open:
            self._answers = dict(zip(ahead, answers[len(statements) :], strict=True))
        return answers[: len(statements)]

    def _statements_of(self, readings: Sequence[Ahead]) -> list[str]:
        return list(dict.fromkeys(statement for reading in readings for statement in self.statements_of(reading)))

    @abstractmethod
    def statements_of(self, reading: Ahead) -> Sequence[str]:
        """Return the statements that a reading sends first."""

    def limit_lock_waits(self, timeout: timedelta) -> None:
        self.query(f"SET SESSION lock_wait_timeout = {timeout.total_seconds():.0f}")

    def _send(
        self,
        operation: Operation,
        guard: LeaseGuard,
        bound: timedelta,
        within: timedelta,
        password: str | None = None,
        then_read: Sequence[Ahead] = (),
    ) -> None:
        statements = [Statement(sql, password if MASK in sql else None) for sql in operation.sql(self.dialect)]
        if password is not None and isinstance(operation, ChangeSource | Clone):
            statements = [self._check_source(operation, statement) for statement in statements]
        if isinstance(operation, SetSemiSync | PersistOptions):
            self._set_variables(statements, guard, bound, within, then_read)
            return
        if isinstance(operation, KillIdle | Kill):  # In one round trip: the server may be in another site.
            rows_of(self._change(statements, guard, bound, within, then_read))
            self.running = ""
            return
        for number, statement in enumerate(statements, start=1):
            rows_of(self._change([statement], guard, bound, within, then_read if number == len(statements) else ()))
            self.running = ""

    def _check_source(self, operation: ChangeSource | Clone, statement: Statement) -> Statement:
        """Return the statement with which a server logs in to another one; raise `KeyRefused` for a false source.

        A channel or a clone cannot check a pin itself, so this node logs in first. MySQL's clone would fall back to a
        connection without TLS.
        """
        endpoint = operation.donor if isinstance(operation, Clone) else operation.config.source
        source, own = self.servers().at(endpoint), self._settings
        if source is None or own.pins is None or own.pins.pin_of(source.key) in ("", NO_KEY):
            return statement
        settings = replace(
            own, program_name=program_name(0), connect_timeout=_SOURCE_TIMEOUT, read_timeout=_SOURCE_TIMEOUT
        )
        with closing(MysqlConnection.connect(source.key, settings)) as connection:
            require_genuine(connection, self._passwords_of(connection))
            requires_tls = isinstance(operation, Clone) and connection.is_encrypted
            connection.quit()
        return replace(statement, text=f"{statement.text} REQUIRE SSL") if requires_tls else statement

    def require_genuine(self) -> None:
        """Raise `KeyRefused` if this server would get no statement with a password."""
        require_genuine(self._connection, self._passwords_of(self._connection))

    def _sql_of(self, statement: Statement) -> str:
        if not statement.has_secret:
            return statement.sql()
        self._connection.set_read_timeout(READ_TIMEOUT)
        try:
            return protect(self._connection, statement, self._passwords_of(self._connection))
        except MysqlError as error:
            error.problem = statement.hidden(error.problem)
            raise

    def read_secret(self, column: str, source: str) -> str | None:
        """Return a secret from the first row of `source`, which follows `FROM`. It never crosses the network as is."""

        def read(timeout: timedelta) -> str | None:
            self._connection.set_read_timeout(timeout)
            return read_secret(self._connection, column, source, self._passwords_of(self._connection))

        return self._reading(read, READ_TIMEOUT)

    @property
    def lacks_tls(self) -> bool:
        return self._connection.lacks_tls

    def _passwords_of(self, connection: MysqlConnection) -> tuple[str, str]:
        """Return the passwords that the account of a session may have: it may be older than a rotation."""
        return connection.password, self._settings.current_password()

    def _set_variables(
        self,
        statements: Sequence[Statement],
        guard: LeaseGuard,
        bound: timedelta,
        within: timedelta,
        then_read: Sequence[Ahead],
    ) -> None:
        """Set variables in one round trip. The server executes the statements in order, also those after a refusal."""
        if not statements:
            return
        answers = self._change(statements, guard, bound, within, then_read)
        unknown = [
            str(statement)
            for statement, answer in zip(statements, answers, strict=False)
            if isinstance(answer, StatementFailed) and answer.number == _UNKNOWN_VARIABLE
        ]
        if unknown and self.is_open:  # A new server that has loaded the older plugin has the older names.
            rows_of([answer for answer in answers if getattr(answer, "number", 0) != _UNKNOWN_VARIABLE])
            older = [Statement(sql.replace("_source", "_master").replace("_replica", "_slave")) for sql in unknown]
            answers = self._change(older, guard, bound, within, then_read)
        rows_of(answers if self.is_open else answers[-1:])
        self.running = ""

    def _change(
        self,
        statements: Sequence[Statement],
        guard: LeaseGuard,
        bound: timedelta,
        within: timedelta,
        then_read: Sequence[Ahead],
        *,
        unlocked: bool = False,
    ) -> list[Answer]:
        """Send changing statements under the lease, and return their answers; `unlocked`: also those of the lock."""
        sql, ahead = [self._sql_of(statement) for statement in statements], self._statements_of(then_read)
        if EXECUTE_PREPARED in sql:
            ahead.insert(0, DROP_PREPARED)
        self._begin("; ".join(map(str, statements)), guard, bound)
        if unlocked:
            sql, self._taken = [_GIVE_BACK, *sql, _TAKE], False
        answers = self._round_trip(sql, within, ahead)
        for answer, statement in product(answers, statements):
            if isinstance(answer, MysqlError):
                answer.problem = statement.hidden(answer.problem)  # Syntax errors quote the statement.
        return answers

    def _send_unlocked(
        self, operation: Operation, guard: LeaseGuard, bound: timedelta, within: timedelta, then_read: Sequence[Ahead]
    ) -> bool:
        if isinstance(operation, EnableEvent) and not operation.logged:
            log_off, _, log_on = operation.sql(self.dialect)
            self.query(log_off)
            try:
                return self._send_unlocked(altered(operation, logged=True), guard, bound, within, ())
            finally:
                if self.is_open:  # Later steps use the same session.
                    self.query(log_on)
        (plain,) = operation.sql(self.dialect)
        statement = self.with_account(operation) if isinstance(operation, StartReplica) else Statement(plain)
        try:
            answers = rows_of(self._change([statement], guard, bound, within, then_read, unlocked=True))
        except ServerTimeout:
            return False
        self.running, self._taken = "", answers[-1][0]["got"] == 1
        return True

    @abstractmethod
    def with_account(self, start: StartReplica) -> Statement:
        """Return the statement that starts a channel, with an account if the server has stored none."""

    def _leave(self, operation: Operation) -> None:
        if not self._connection.ask(*operation.sql(self.dialect)):
            raise ConnectionLost(str(self.key), 0, "the statement could not be sent")

    def _try_lock(self, *, with_executors: bool = False) -> LockAttempt:
        try:
            taken, *others = self.query(
                self._with_claim(_TAKE), *([_OTHERS] if with_executors and not self.dialect.mariadb else [])
            )
        except StatementFailed as error:  # Without performance_schema, only the holder of the lock is visible.
            if not error.completed:
                raise
            taken, others = error.completed[0], []
        self._refuse_other_group(taken[0])
        executors = [(int(row["id"]), token_of(str(row["program"]))) for rows in others for row in rows]
        holder = taken[0]["holder"]
        return LockAttempt(taken[0]["got"] == 1, None if holder is None else int(holder), executors)

    def _try_lock_and_read(self, within: timedelta) -> tuple[bool, bool, int]:
        state = self.query(self._with_claim(_LOCK_AND_READ_ONLY), within=within)[0][0]
        self._refuse_other_group(state)
        return state["got"] == 1, read_only_of(state)[0] is False, int(state["server_id"])

    def _with_claim(self, select: str) -> str:
        store_ids = self._store_ids()
        return f"{select}, {build_foreign_holder(store_ids)} AS foreign_holder" if store_ids else select

    def _refuse_other_group(self, row: Row) -> None:
        """Raise `StatementFailed` if another group has claimed the server. A new leader may not know that yet."""
        if client := identify_group(self.query, row.get("foreign_holder")):
            self.close()
            raise StatementFailed(str(self.key), 0, f"another primacy group acts on it (the session of {client})")

    def _wait_for_lock(self) -> bool:
        return bool(self.query(_TAKE_WAITING, within=timedelta(seconds=2))[0][0]["got"] == 1)

    def _release_lock(self) -> None:
        self.query(_GIVE_BACK)

    def _own_sessions(self) -> frozenset[int]:
        account, sessions = self.query(_ME, "SHOW PROCESSLIST")  # Its table would hang on a frozen disk.
        names = {row["me"] for row in account}
        return frozenset(int(row["Id"]) for row in sessions if row["User"] in names)


def end_statement(key: InstanceKey, settings: ConnectionSettings, connection_id: int) -> None:
    """Kill a statement of this executor that a server may still execute although the connection is closed.

    Only a session that holds the lock is killed: after a restart of the server, or after another executor became
    active, the connection ID may belong to another client.
    """
    side = MysqlConnection(key, settings)
    try:
        side.open()
        holder = side.query(_HOLDER)[0]["holder"]
        if holder is not None and int(holder) == connection_id:
            side.query(*Kill((connection_id,), whole_session=False).sql(side.dialect))
    finally:
        side.close()
