"""Rules about replication channels and their appliers: timers, positioning, filters, settings of replicas."""

from collections.abc import Callable, Iterable
from datetime import timedelta
from typing import Final

from services.analysis.core.checks.model import Fault, Impact, Problem, Subject, Undecided, Verdict
from services.analysis.core.checks.variables import (
    Setting,
    Wanted,
    change,
    is_number,
    is_off,
    is_on,
    is_replica,
    set_variable,
)
from services.shared.mysql.inspection import KEYLESS_TABLES, VARIABLES
from services.shared.registry.durability import never_falls_back
from services.shared.topology.channel import SHORTEST_RETRY_PERIOD, ReplicationChannel, ReplicationFilters
from services.shared.topology.key import is_address
from services.shared.topology.sources import SLOWEST_HEARTBEAT, SLOWEST_RETRY, slow_heartbeat, slow_retry

_HEARTBEAT_S: Final = 1
_RETRY_S: Final = 1
_ATTEMPTS: Final = 86_400

type InWords = Callable[[ReplicationChannel], str]


def _each_channel(in_words: InWords, unread: InWords) -> Callable[[Subject], Verdict]:
    """Return a rule about the timers of channels; its remedy for a channel corrects all of its timers."""

    def judge(subject: Subject) -> Verdict:
        channels = subject.channels
        wrong = [(channel, words) for channel in channels if (words := in_words(channel))]
        if wrong:
            fix = [text for channel, _ in wrong for text in _with_timers(subject, channel)]
            return Fault(
                "; ".join(f"{_named(channel)}{words}" for channel, words in wrong), tuple(fix), channel_timers=True
            )
        missing = [words for channel in channels if (words := unread(channel))]
        return Undecided(subject.gap("connections") or "; ".join(missing)) if missing else None

    return judge


def _named(channel: ReplicationChannel) -> str:
    return f"channel {channel.name!r}: " if channel.name else ""


def _with_timers(subject: Subject, channel: ReplicationChannel) -> tuple[str, ...]:
    """Return the statements that set all timers: an omitted option may be reset to its default."""
    word, settings = subject.dialect.source_word, channel.settings
    period, retry = channel.heartbeat_period, settings.connect_retry if settings is not None else None
    heartbeat = f"{period.total_seconds():g}" if period and not slow_heartbeat(channel) else str(_HEARTBEAT_S)
    keeps = retry is not None and not slow_retry(channel)
    seconds = int(retry.total_seconds()) if keeps and retry is not None else _RETRY_S
    options = [f"{word}_HEARTBEAT_PERIOD = {heartbeat}", f"{word}_CONNECT_RETRY = {seconds}"]
    if settings is not None and settings.retry_count is not None:
        enough = settings.retry_count == 0 or settings.retry_count * seconds >= SHORTEST_RETRY_PERIOD.total_seconds()
        options.append(f"{word}_RETRY_COUNT = {settings.retry_count if enough else _ATTEMPTS}")
    return change(subject.dialect, channel, options)


def _stops_waiting(channel: ReplicationChannel) -> str:
    settings = channel.settings
    if settings is None or settings.retry_count is None or settings.connect_retry is None or not settings.retry_count:
        return ""
    retry_period = settings.retry_count * settings.connect_retry
    if retry_period >= SHORTEST_RETRY_PERIOD:
        return ""
    return (
        f"it gives up reconnecting after {settings.retry_count} attempts ({retry_period.total_seconds():g} s in total)"
    )


def _no_heartbeat_read(channel: ReplicationChannel) -> str:
    return "the heartbeat period was not read" if channel.heartbeat_period is None else ""


def _no_settings_read(channel: ReplicationChannel) -> str:
    return "the settings of a channel were not read" if channel.settings is None else ""


def _net_timeout_and_heartbeat(subject: Subject) -> Verdict:
    if not subject.channels:
        return None
    if subject.server.variables is None:
        return subject.unread(VARIABLES)
    variable = subject.variable("replica_net_timeout", "slave_net_timeout")
    if variable is None or not variable[1].isdigit():
        return None
    name, value = variable
    periods = [channel.heartbeat_period for channel in subject.channels if channel.heartbeat_period is not None]
    if all(period < timedelta(seconds=int(value)) for period in periods):
        return None
    statements, remedy = set_variable(subject.dialect, name, "10")
    problem = f"{name} = {value} s, and heartbeats come every {max(periods).total_seconds():g} s"
    return Fault(
        problem,
        statements,
        "; ".join(filter(None, (("then set the channel's heartbeat period and retry timers"), remedy))),
        variables={name: "10"},
    )


def _filters(subject: Subject) -> Verdict:
    unread = [channel for channel in subject.channels if channel.settings is None or channel.settings.filters is None]
    for channel in subject.channels:
        filters = channel.settings.filters if channel.settings is not None else None
        if filters is not None and filters != ReplicationFilters():
            names = (name for name in ReplicationFilters.__slots__ if getattr(filters, name))
            words = ", ".join(f"{name} {_listed(getattr(filters, name))}" for name in names)
            return Fault(
                f"{_named(channel)}filters: {words}",
                remedy=f"rebuild it without filters; or {subject.never_promote}",
            )
    return Undecided(subject.gap("filters") or "filters were not read") if unread else None


def _listed(values: Iterable[object]) -> str:
    return "(" + ", ".join(map(str, values)) + ")"


def start(subject: Subject) -> tuple[str, ...]:
    """Return the statements that start the channels with a stopped thread."""
    stopped = (channel for channel in subject.channels if channel.has_stopped_thread)
    return tuple(str(subject.dialect.start_replica(channel.name)) for channel in stopped)


def _left_over(subject: Subject) -> Verdict:
    """A primary that was promoted by hand keeps its former replication channel until an operator removes it."""
    left = subject.instance.channels if subject.instance.channels_left_over else ()
    if not left:
        return None
    drops = (subject.dialect.stop_replica, subject.dialect.reset_replica_all)
    words = "; ".join(
        (f"{_named(channel)}it is the primary, and still has a replication channel to {channel.source}")
        for channel in left
    )
    return Fault(words, tuple(str(drop(channel.name)) for channel in left for drop in drops))


def _co_primary_domain(subject: Subject) -> Verdict:
    """Report the passive half of a MariaDB pair that shares its GTID domain with the other half.

    Example: db1 logs 0-1-101 and dies before it has sent it. db2 is promoted, and logs 0-2-101. When db1 returns, each
    receives a second number 101, and stops with error 1950. With a domain for each, both transactions are applied.
    """
    settings = subject.instance.settings
    if subject.is_primary or settings is None or settings.gtid_domain_id is None or subject.traits.has_gtid_sets:
        return None
    for partner in subject.replicas:
        domain = partner.settings.gtid_domain_id if partner.settings is not None else None
        if partner.key in subject.instance.sources and domain == settings.gtid_domain_id:
            return Fault(
                f"gtid_domain_id = {domain}, as on its co-primary {partner.key}",
                remedy="set gtid_domain_id to an unused number in the option file, then restart the server",
            )
    return None


def _delay(subject: Subject) -> Verdict:
    delays = [channel for channel in subject.channels if channel.sql_delay]
    if not delays:
        return None
    words = "; ".join(f"{_named(channel)}its delay is {channel.sql_delay.total_seconds():g} s" for channel in delays)
    return Fault(words, remedy=f"if this is intended: {subject.never_promote}")


def _source_by_name(subject: Subject) -> Verdict:
    """Report the replicas that would look up the name of a dead primary, if commits cannot complete without them.

    An IO thread reconnects at once, and no statement interrupts its lookup. With glibc's defaults and one search
    domain, a stop took 20 s on MySQL 8.4 and 40 s on MariaDB 10.11. A second channel does not help: when the first
    IO thread ends, it switches semi-sync off for the whole server, and the second one fails with 13122 or 1595.

    `preflight --apply` must not write addresses into the channels, because it cannot know that they never change.
    """
    if not subject.is_primary or not never_falls_back(subject.instance.semi_sync):
        return None
    replicas = [
        str(replica.key)
        for replica in subject.replicas
        for channel in replica.channels_in_use
        if channel.source == subject.instance.key and replica.semi_sync.replica_enabled
        if not is_address(channel.endpoint.host) and not channel.endpoint.is_loopback
    ]
    if not replicas:
        return None
    return Fault(
        f"replicas connect to it by host name: {', '.join(replicas)}",
        remedy="on each database host, which this check cannot see: `echo 'options timeout:1' >> /etc/resolv.conf`"
        " shortens the wait to 4 to 8 s; or list all servers in /etc/hosts, if their addresses never change",
    )


def _reverse_lookups(subject: Subject) -> Verdict:
    """`preflight --apply` must not set the variable, because it locks out the accounts that name a host."""
    variable = subject.variable("skip_name_resolve")
    if variable is None or not is_off(variable[1]):
        return None
    return Fault(
        "skip_name_resolve = OFF",
        remedy="if no account is defined by host name, "
        "set skip_name_resolve = ON in the option file, then restart the server",
    )


CHANNEL_RULES: Final = (
    Problem(
        "left-over-channel",
        Impact.RISK,
        "after a restart it replicates from its former source again",
        _left_over,
    ),
    Problem(
        "co-primary-domain",
        Impact.RISK,
        "after a crash of the primary, replication between the co-primaries can stop with error 1950",
        _co_primary_domain,
    ),
    Problem("replication-delay", Impact.NOTE, "if it is promoted, writes wait until it has caught up", _delay),
    Problem(
        "replication-filters",
        Impact.RISK,
        "the filtered data is lost if it is promoted",
        _filters,
    ),
    Problem(
        "heartbeat-period",
        Impact.RISK,
        f"a failover is delayed: a hung primary looks idle for more than {SLOWEST_HEARTBEAT.total_seconds():g} s",
        _each_channel(slow_heartbeat, _no_heartbeat_read),
    ),
    Problem(
        "connect-retry",
        Impact.RISK,
        f"it is slow to reconnect: after a failed attempt, it waits for more than {SLOWEST_RETRY.total_seconds():g} s",
        _each_channel(slow_retry, _no_settings_read),
    ),
    Problem(
        "connect-retry-count",
        Impact.RISK,
        f"it gives up reconnecting within {SHORTEST_RETRY_PERIOD.total_seconds():g} s, and must then be started again",
        _each_channel(_stops_waiting, _no_settings_read),
    ),
    Problem(
        "net-timeout",
        Impact.RISK,
        "it notices a hung source and reconnects only after this timeout",
        Wanted(
            ("replica_net_timeout", "slave_net_timeout"),
            is_number(lambda value: 0 < value <= 60),
            "10",
        ),
    ),
    Problem(
        "net-timeout-below-heartbeat",
        Impact.RISK,
        "it reconnects whenever its source is idle, so its connection state says nothing about its source",
        _net_timeout_and_heartbeat,
    ),
    Problem(
        "source-by-name",
        Impact.NOTE,
        "if it dies while DNS hangs, its replicas cannot be re-pointed for 20 to 40 s, and no commit completes",
        _source_by_name,
    ),
    Problem(
        "reverse-lookups",
        Impact.NOTE,
        "if it is promoted while DNS hangs, its replicas and applications wait 10 s or more for each login",
        _reverse_lookups,
    ),
)


_WORKERS: Final = ("replica_parallel_workers", "slave_parallel_workers", "slave_parallel_threads")


def _applies_in_parallel(subject: Subject) -> bool:
    variable = subject.variable(*_WORKERS)
    workers = int(variable[1]) if variable is not None and variable[1].isdigit() else None
    return subject.is_replica and (subject.server.variables is None or workers is None or workers > 1)


def _reuses_relay_log(subject: Subject) -> bool:
    # With GTIDs, MariaDB discards the relay log at the start and fetches the events again.
    return subject.instance.group is None and not subject.traits.discards_relay_log


def _event_scheduler(subject: Subject) -> Verdict:
    if not subject.is_replica or subject.primary is None:
        return None
    if subject.server.variables is None or subject.primary.variables is None:
        return subject.unread(VARIABLES)
    here, there = subject.server.variables.get("event_scheduler"), subject.primary.variables.get("event_scheduler")
    if here is None or there is None or here.upper() == there.upper():
        return None
    value = there.upper()
    how = Setting.FILE if "DISABLED" in (here.upper(), value) else Setting.DYNAMIC
    statements, remedy = set_variable(subject.dialect, "event_scheduler", value, how)
    return Fault(f"event_scheduler = {here}, but {there} on the primary", statements, remedy)


def _keyless_tables(subject: Subject) -> Verdict:
    if KEYLESS_TABLES in subject.server.gaps:
        return subject.unread(KEYLESS_TABLES)
    if not (tables := subject.server.keyless_tables):
        return None
    return Fault(f"no primary or unique key in {', '.join(tables)}", remedy="add a primary key to each large table")


APPLIER_RULES: Final = (
    Problem(
        "table-without-key",
        Impact.NOTE,
        "replicas may scan the table for each changed row, so one large DELETE can delay a failover for hours",
        _keyless_tables,
    ),
    Problem(
        "offline-mode",
        Impact.NOTE,
        "it refuses application connections; primacy switches offline_mode off if it promotes this server",
        Wanted(("offline_mode",), is_off, "OFF"),
    ),
    Problem(
        "parallel-workers",
        Impact.NOTE,
        "a single SQL thread lags sooner, and needs longer to catch up before a promotion",
        Wanted(_WORKERS, is_number(lambda value: value > 1), "4", where=is_replica, stopped=True),
    ),
    Problem(
        "preserve-commit-order",
        Impact.RISK,
        "its parallel workers commit out of order: "
        "applications can read states that never existed on the primary, and a crash can leave gaps",
        Wanted(
            ("replica_preserve_commit_order", "slave_preserve_commit_order"),
            is_on,
            "ON",
            where=_applies_in_parallel,
            stopped=True,
        ),
    ),
    Problem(
        "relay-log-recovery",
        Impact.RISK,
        "replication may not resume after a crash, because its relay log can be corrupt",
        Wanted(("relay_log_recovery",), is_on, "ON", Setting.RESTART, _reuses_relay_log),
    ),
    Problem(
        "event-scheduler",
        Impact.NOTE,
        "after a failover, scheduled events may start or stop running",
        _event_scheduler,
    ),
)
