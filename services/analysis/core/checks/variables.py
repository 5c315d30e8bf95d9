"""Rules that require a value of a variable, and the statements that solve the problems of a preflight."""

import enum
from collections.abc import Callable, Sequence
from copy import replace
from dataclasses import dataclass

from services.analysis.core.checks.model import Fault, Subject, Verdict
from services.shared.mysql.change_source import change_channel
from services.shared.mysql.dialect import Dialect
from services.shared.mysql.inspection import VARIABLES
from services.shared.mysql.read_only import parse_switch
from services.shared.topology.channel import ReplicationChannel


class Setting(enum.Enum):
    """How a variable can be set permanently."""

    DYNAMIC = "while the server runs"
    RESTART = "for the next start (MySQL 8 on), else in the option file"
    FILE = "in the option file only"


def set_variable(
    dialect: Dialect, name: str, value: str, how: Setting = Setting.DYNAMIC
) -> tuple[tuple[str, ...], str]:
    """Return the statements that set a variable permanently, and further instructions."""
    in_file = f"{name} = {value} in the option file"
    match how:
        case Setting.DYNAMIC if dialect.persists_variables:
            return (f"SET PERSIST {name} = {value}",), ""
        case Setting.DYNAMIC:
            return (f"SET GLOBAL {name} = {value}",), f"also set {in_file}, or a restart undoes it"
        case Setting.RESTART if dialect.persists_variables:
            return (f"SET PERSIST_ONLY {name} = {value}",), "restart the server afterwards"
        case _:
            return (), f"set {in_file}, then restart the server"


def wrong_variable(subject: Subject, problem: str, name: str, value: str, how: Setting = Setting.DYNAMIC) -> Fault:
    """Return a problem that a value solves."""
    needs_restart = how is Setting.RESTART
    if needs_restart and (subject.server.persisted or {}).get(name) == value:
        return Fault(problem, remedy=f"restart the server, which has {value} persisted", needs_restart=True)
    statements, remedy = set_variable(subject.dialect, name, value, how)
    return Fault(problem, statements, remedy, variables={name: value}, needs_restart=needs_restart)


def with_stopped_appliers(subject: Subject, *statements: str) -> tuple[str, ...]:
    """Return statements that require stopped appliers, enclosed by statements that stop and start all of them.

    Appliers that are already stopped are included, because the remedy for another problem may have started them.
    MariaDB also requires stopped IO threads.
    """
    dialect = subject.dialect
    stop, start = (
        (dialect.stop_replica, dialect.start_replica)
        if dialect.changes_need_full_stop
        else (dialect.stop_sql_thread, dialect.start_sql_thread)
    )
    before, after = ([str(verb(channel.name)) for channel in subject.instance.channels] for verb in (stop, start))
    return (*before, *statements, *after)


def change(dialect: Dialect, channel: ReplicationChannel, options: Sequence[str]) -> tuple[str, ...]:
    """Return the statements that stop a channel, set options of its receiver, and start it again."""
    if dialect.changes_need_full_stop:
        stop, start = dialect.stop_replica(channel.name), dialect.start_replica(channel.name)
    else:
        stop, start = dialect.stop_io_thread(channel.name), dialect.start_io_thread(channel.name)
    return (str(stop), change_channel(dialect, channel.name, *options), str(start))


type Where = Callable[[Subject], bool]
"""Returns whether a rule applies to a server."""


@dataclass(frozen=True, slots=True)
class Wanted:
    """Requires a value of a variable.

    Attributes:
        names: The names of the variable in all versions, the current one first.
        fine: Returns whether a value is acceptable.
        value: The recommended value.
        how: How the variable can be set.
        where: Returns whether the rule applies to a server.
        stopped: Appliers must be restarted for the change to take effect.
    """

    names: tuple[str, ...]
    fine: Callable[[str], bool]
    value: str
    how: Setting = Setting.DYNAMIC
    where: Where = lambda subject: True
    stopped: bool = False

    def __call__(self, subject: Subject) -> Verdict:
        """Return the result for a server; a variable that it lacks is not a problem."""
        if not self.where(subject):
            return None
        if subject.server.variables is None:
            return subject.unread(VARIABLES)
        variable = subject.variable(*self.names)
        if variable is None or self.fine(variable[1]):
            return None
        name, value = variable
        fault = wrong_variable(subject, f"{name} = {value or chr(39) * 2}", name, self.value, self.how)
        if self.stopped and fault.statements:
            return replace(fault, statements=with_stopped_appliers(subject, *fault.statements))
        return fault


def is_on(value: str) -> bool:
    """Return whether a boolean variable is on."""
    return parse_switch(value) is True


def is_off(value: str) -> bool:
    """Return whether a boolean variable is off."""
    return parse_switch(value) is False


def is_number(fine: Callable[[int], bool]) -> Callable[[str], bool]:
    """Return a function that applies `fine` to an integer; any other text is not acceptable."""
    return lambda value: value.isdigit() and fine(int(value))


def among(*values: str) -> Callable[[str], bool]:
    """Return a function that checks for one of these values, ignoring upper and lower case."""
    return lambda value: value.upper() in values


def is_replica(subject: Subject) -> bool:
    """Whether a server is a replica."""
    return subject.is_replica
