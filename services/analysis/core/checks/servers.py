"""Rules about the identity of a server, its version, and whether it accepts writes.

Rules about accounts: those of primacy, and those that replicas use to connect to their source.
"""

from collections.abc import Callable, Sequence
from typing import Final

from services.analysis.core.checks.model import (
    Account,
    Fault,
    Impact,
    PreflightReading,
    Problem,
    Subject,
    Undecided,
    Verdict,
)
from services.analysis.core.checks.variables import (
    Setting,
    Wanted,
    is_on,
    set_variable,
)
from services.shared.advice.replication import as_unlogged
from services.shared.mysql.auth_plugins import NATIVE_PASSWORD, TO_CACHING_SHA2, missing_plugins, plugin_remedy
from services.shared.mysql.inspection import AUTH_PLUGINS, EXEMPT, GRANTS, LOCK_INSTRUMENT, ORIGINS
from services.shared.mysql.privileges import (
    COMMAND_TASKS,
    READER_TASKS,
    RECOVERY_TASKS,
    Task,
    grant_statements,
    has_role,
    missing_privileges,
    required_privileges,
)
from services.shared.mysql.read_only import exempting_privilege, is_set_by_hand
from services.shared.registry.items import why_site_is_misspelt
from services.shared.topology.server import Flavor
from services.shared.wording import and_more

_SUPPORTED: Final = {Flavor.MYSQL: ((5, 7), (8, 0), (8, 4), (9, 7)), Flavor.MARIADB: ((10, 11), (11, 8))}
"""The supported series of each flavor."""
_READ_ONLY: Final = ("read_only", "super_read_only")
_COMPILED: Final = ("compiled", "compile-time")


def _super_read_only(subject: Subject) -> Verdict:
    instance = subject.instance
    if not subject.is_replica or instance.co_primary:
        return None
    if instance.read_only is None:
        return Undecided("read_only was not read")
    if instance.read_only and instance.super_read_only is False:
        return Fault("super_read_only = OFF on a replica", set_read_only(subject), super_read_only=True)
    return None


def set_read_only(subject: Subject) -> tuple[str, ...]:
    return (str(subject.dialect.set_read_only(True)),)


def _read_only_at_start(subject: Subject) -> Verdict:
    """Every server should start read-only, whatever its role: a failover may have happened while it was down."""
    if subject.instance.group is not None or subject.instance.is_older_than("8.0"):  # Its variables have no origin.
        return None
    names = _READ_ONLY[:1] if subject.traits.lacks_super_read_only else _READ_ONLY
    starts, variables = _starts_read_only(subject), dict.fromkeys(names, "ON")
    if starts is None:
        return Undecided(
            subject.server.gaps.get(ORIGINS)
            or "read_only was changed at runtime, and primacy cannot read the option file",
            variables,
        )
    if starts:
        return None
    remedies = [set_variable(subject.dialect, name, "ON", Setting.RESTART) for name in names]
    statements = tuple(text for texts, _ in remedies for text in texts)
    return Fault(
        "it starts with read_only = OFF", statements, "" if statements else remedies[0][1], variables=variables
    )


def _starts_read_only(subject: Subject) -> bool | None:
    """Return whether a server starts read-only; None = unknown."""
    if persisted := [value for name, value in (subject.server.persisted or {}).items() if name in _READ_ONLY]:
        return any(map(is_on, persisted))
    origin = None if subject.server.origins is None else subject.server.origins.get("read_only")
    if origin is None or is_set_by_hand(origin):
        return None
    return origin.lower() not in _COMPILED and subject.instance.read_only is True


def _versions(subject: Subject) -> Verdict:
    """A server cannot replicate from a newer one (MySQL manual, 'Replication Compatibility')."""
    own = subject.instance.series
    if not own:
        return Undecided(f"its version {subject.instance.version!r} cannot be parsed")
    others = subject.cluster.instances if subject.cluster.oldest_version < own else ()
    older = [other for other in others if () < other.series < own and other.has_flavor_of(subject.instance)]
    if not older:
        return None
    names = ", ".join(f"{other.key} ({other.version})" for other in older)
    return Fault(
        f"it runs {subject.instance.version}, newer than {names}",
        remedy=f"upgrade the older servers; until then: {subject.never_promote}",
    )


def _supported(subject: Subject) -> Verdict:
    instance = subject.instance
    supported = _SUPPORTED[subject.dialect.flavor]
    if not instance.series or instance.series in supported:
        return None
    if series := " or ".join(f"{major}.{minor}" for major, minor in supported if (major, minor) > instance.series):
        return Fault(
            f"it runs {instance.version}",
            remedy=f"upgrade to {series}; until then, test this version with a switchover",
        )
    return Fault(
        f"it runs {instance.version}, which is newer than the versions that primacy is tested with",
        remedy="test this version with a switchover",
    )


def _lock_instrument(subject: Subject) -> Verdict:
    if not subject.dialect.may_hide_metadata_locks:
        return None
    if (variable := subject.variable(LOCK_INSTRUMENT)) is None:
        return subject.unread(LOCK_INSTRUMENT)
    if is_on(variable[1]):
        return None
    _, remedy = set_variable(subject.dialect, "performance_schema_instrument", f"'{LOCK_INSTRUMENT}=ON'", Setting.FILE)
    return Fault("the performance schema does not show metadata locks", remedy=remedy)


def _performance_schema(subject: Subject) -> Verdict:
    variable = subject.variable("performance_schema") if subject.traits.needs_performance_schema else None
    if variable is None or is_on(variable[1]):
        return None
    _, remedy = set_variable(subject.dialect, "performance_schema", "ON", Setting.FILE)
    return Fault("its performance_schema is off", remedy=remedy)


def errant_unknown(subject: Subject) -> Verdict:
    why = subject.instance.errant_gtid_unknown_reason
    return Undecided(why) if why and subject.is_replica else None


def _alone(subject: Subject) -> Verdict:
    """A single server may be intended, so it has no finding."""
    alone = subject.is_primary and len(subject.cluster.servers) == 1
    return Fault("it has no replica that primacy can probe", remedy="add a replica") if alone else None


def _site(subject: Subject) -> Verdict:
    sites = subject.cluster.sites
    misspelt = why_site_is_misspelt(subject.instance.data_center, sites)
    if (subject.instance.data_center and not misspelt) or not sites:
        return None
    return Fault(
        misspelt or f"it has no site; other members are in {', '.join(sites)}",
        remedy=f"`primacy server site set {subject.instance.key} SITE`",
    )


IDENTITY_RULES: Final = (
    Problem("no-replica", Impact.BREAKS, "no server can take over", _alone),
    Problem(
        "super-read-only",
        Impact.RISK,
        "an administrator's write becomes an errant transaction, which prevents its promotion or is lost",
        _super_read_only,
    ),
    Problem(
        "read-only-at-start",
        Impact.RISK,
        "if it restarts after a failover, it accepts writes until primacy fences it, and those writes are lost",
        _read_only_at_start,
    ),
    Problem(
        "version",
        Impact.RISK,
        "if it is promoted, servers with an older version cannot replicate from it",
        _versions,
    ),
    Problem(
        "lock-instrument",
        Impact.RISK,
        "if a backup holds the global read lock, a promotion takes longer, and ends all sessions with RELOAD or SUPER",
        _lock_instrument,
    ),
    Problem(
        "performance-schema",
        Impact.RISK,
        "primacy may miss a skipped transaction, cannot name the session that blocks commits, and a promotion under "
        "the read lock of a backup takes longer",
        _performance_schema,
    ),
    Problem("site", Impact.RISK, "the policy's site rules do not apply to it", _site),
    Problem("version-unsupported", Impact.NOTE, "failovers are not tested with this release series", _supported),
    Problem(
        "report-host",
        Impact.NOTE,
        "primacy finds it by the IP address that it connects from, not by host name; this fails behind NAT",
        Wanted(("report_host",), bool, "<its name>", Setting.FILE, lambda subject: subject.is_replica),
    ),
)


def _of_probes(server: PreflightReading) -> Account:
    return server.probes


def _of_recoveries(server: PreflightReading) -> Account:
    return server.recoveries


def _grants(account_of: Callable[[PreflightReading], Account], tasks: Sequence[Task]) -> Callable[[Subject], Verdict]:
    def judge(subject: Subject) -> Verdict:
        account = account_of(subject.server)
        if account.grants is None:
            return subject.unread(GRANTS)
        if account_of is _of_recoveries and _has_only_reader(subject):
            return None
        lacking = missing_privileges(account.grants, tasks, subject.dialect)
        if lacking and has_role(account.grants):
            return Undecided(f"{account.name} has a role, whose privileges are not checked")
        if not lacking:
            return None
        return _ungranted(subject, account, lacking, tasks, account_of)

    return judge


def _has_only_reader(subject: Subject) -> bool:
    """Return whether recoveries have no other account than a read-only one, which must not get their privileges."""
    account, dialect = subject.server.recoveries, subject.dialect
    if account.grants is None or account.name != subject.server.probes.name or has_role(account.grants):
        return False
    return missing_privileges(account.grants, [Task.RECOVER], dialect) == required_privileges([Task.RECOVER], dialect)


def _read_only_account(subject: Subject) -> Verdict:
    if not (subject.is_primary and _has_only_reader(subject)):
        return None
    return Fault(
        f"primacy has only the read-only account {subject.server.probes.name}",
        remedy="to let it act, give it an account with the privileges in docs/reference/accounts.md",
    )


def _optional_grants(
    account_of: Callable[[PreflightReading], Account], tasks: Sequence[Task]
) -> Callable[[Subject], Verdict]:
    """Report optional privileges only where they must be granted: a replica gets them from its primary."""

    def judge(subject: Subject) -> Verdict:
        fault = _grants(account_of, tasks)(subject)
        return fault if isinstance(fault, Fault) and fault.statements else None

    return judge


def _command_grants(subject: Subject) -> Verdict:
    """On MariaDB these tasks need only BINLOG ADMIN, which `binlog-admin-grant` reports."""
    return None if subject.traits.has_broad_binlog_admin else _optional_grants(_of_recoveries, COMMAND_TASKS)(subject)


def _tag_grant(subject: Subject) -> Verdict:
    """Since MySQL 8.3, the injection of transactions with tagged GTIDs requires its own privilege."""
    return _grants(_of_recoveries, [Task.INJECT_TAGGED])(subject) if subject.cluster.has_tagged_gtids else None


def _ungranted(
    subject: Subject,
    account: Account,
    lacking: tuple[str, ...],
    tasks: Sequence[Task],
    account_of: Callable[[PreflightReading], Account],
) -> Fault:
    problem, grants = f"{account.name} lacks {', '.join(lacking)}", grant_statements(lacking, account.name)
    if subject.is_primary or subject.primary is None:
        return Fault(problem, grants)
    above = account_of(subject.primary)
    if (
        above.name == account.name
        and above.grants is not None
        and missing_privileges(above.grants, tasks, subject.dialect)
    ):
        return Fault(problem, (), "run the fix on the primary; it replicates to this server")
    return Fault(problem, as_unlogged(subject.instance, *grants))


def _auth_plugins(subject: Subject) -> Verdict:
    own, primary = subject.server.auth_plugins, subject.primary
    if primary is None or subject.is_primary:
        return None
    if own is None or primary.auth_plugins is None:
        return Undecided((subject.server if own is None else primary).gaps.get(AUTH_PLUGINS, "accounts were not read"))
    if not (missing := missing_plugins(own, primary.auth_plugins)):
        return None
    return Fault(
        "; ".join(
            (f"the authentication plugin {plugin.name} is not active, but is used by {plugin.named_accounts}")
            for plugin in missing
        ),
        remedy="; ".join(plugin_remedy(plugin.name, subject.instance.series) for plugin in missing),
    )


def _native_passwords(subject: Subject) -> Verdict:
    """Accounts are replicated, so they are reported once. MySQL 5.7 has no other plugin to change to."""
    if not subject.dialect.deprecates_native_passwords or not subject.is_primary:
        return None
    if subject.server.auth_plugins is None:
        return subject.unread(AUTH_PLUGINS)
    for plugin in subject.server.auth_plugins:
        if plugin.name == NATIVE_PASSWORD and plugin.active:
            return Fault(
                f"{NATIVE_PASSWORD} is used by {plugin.named_accounts}",
                remedy=f"before an upgrade, {TO_CACHING_SHA2}",
            )
    return None


def _rejoin_account(subject: Subject) -> Verdict:
    """After a failover in a pair, no channel is left whose account could be copied; MariaDB never shows accounts."""
    if subject.cluster.replication_user or not subject.is_primary or not subject.replicas:
        return None
    if len(subject.replicas) > 1 and not subject.traits.hides_channel_password:
        return None
    return Fault(
        "primacy has no replication account with which this server could rejoin after a failover",
        remedy="set mysql.replication_user and its password file on every node",
    )


_LOCAL_ADMINISTRATORS: Final = ("root@localhost", "root@127.0.0.1", "root@::1", "mysql@localhost")
"""The accounts that every installation of MariaDB has."""


def _unfenced_accounts(subject: Subject) -> Verdict:
    """MariaDB has no `super_read_only`; a session can override the `tx_read_only` of a fence, and a restart ends it."""
    if not subject.traits.lacks_super_read_only or subject.instance.group is not None:
        return None
    server = subject.server
    if server.exempt_accounts is None:
        return subject.unread(EXEMPT)
    own_users = {account.name.partition("@")[0] for account in (server.probes, server.recoveries)}
    expected = set(_LOCAL_ADMINISTRATORS)
    if not subject.is_primary and subject.primary is not None:  # Replicated accounts are reported once.
        expected.update(subject.primary.exempt_accounts or ())
    accounts = [
        name for name in server.exempt_accounts if name not in expected and name.partition("@")[0] not in own_users
    ]
    if not accounts:
        return None
    return Fault(
        f"read_only does not apply to {', '.join(accounts)}",
        remedy=f"revoke {exempting_privilege(subject.dialect)} from the accounts and roles that applications use",
    )


def _unfenced_events(subject: Subject) -> Verdict:
    """The events of the primary are known from its replicas, which list them as disabled by replication."""
    settings, exempt = subject.instance.settings, subject.server.exempt_accounts or ()
    variables = subject.primary.variables if subject.primary is not None else None
    if settings is None or not variables or variables.get("event_scheduler") != "ON":
        return None
    events = [event for event in settings.idle_events if event.by_replication and event.definer in exempt]
    if not events:
        return None
    first, more = events[0], and_more(len(events) - 1)
    return Fault(
        f"read_only does not apply to the event {first.database}.{first.name} of {first.definer}{more}",
        remedy=f"on the primary, give each event a definer without {exempting_privilege(subject.dialect)}: "
        "ALTER DEFINER = account EVENT name ENABLE",
    )


ACCOUNT_RULES: Final = (
    Problem(
        "unfenced-events",
        Impact.RISK,
        "these events can write to a former primary when it restarts after a crash; it then needs a rebuild",
        _unfenced_events,
    ),
    Problem(
        "unfenced-accounts",
        Impact.RISK,
        "these accounts can write to a former primary that is read-only, and their writes are lost",
        _unfenced_accounts,
    ),
    Problem("read-only-account", Impact.NOTE, "primacy can observe, but cannot fail over", _read_only_account),
    Problem(
        "recovery-grants",
        Impact.BREAKS,
        "a recovery stops at the first statement that it is not permitted to run",
        _grants(_of_recoveries, RECOVERY_TASKS),
    ),
    Problem(
        "probe-grants",
        Impact.RISK,
        "primacy's monitoring account cannot read everything: "
        "failures are analysed with incomplete data, or the server cannot be monitored at all",
        _grants(_of_probes, READER_TASKS),
    ),
    Problem(
        "schema-grants",
        Impact.NOTE,
        "primacy cannot compare triggers and view definitions, so it does not notice a replica that lacks a trigger",
        _optional_grants(_of_probes, [Task.COMPARE_SCHEMA]),
    ),
    Problem(
        "command-grants",
        Impact.NOTE,
        "without these privileges, primacy cannot install the semi-sync plugins, purge binary logs, or clone a server",
        _command_grants,
    ),
    Problem(
        "binlog-admin-grant",
        Impact.NOTE,
        "without this grant, the replica to be promoted catches up more slowly, "
        "and a replica with MEMORY tables needs a rebuild after a rolling restart",
        _optional_grants(_of_recoveries, [Task.RELAX_FLUSHING, Task.OPEN_MEMORY_TABLES]),
    ),
    Problem(
        "gtid-tag-grant",
        Impact.RISK,
        "primacy cannot inject empty transactions for errant GTIDs that have a tag",
        _tag_grant,
    ),
    Problem(
        "auth-plugin",
        Impact.RISK,
        "if this server is promoted, these accounts cannot log in; "
        "if any of them is in use, the server does not count as ready for promotion",
        _auth_plugins,
    ),
    Problem(
        "native-password",
        Impact.NOTE,
        "these accounts cannot log in after an upgrade: MySQL 8.4 disables that plugin by default, and 9.0 removes it",
        _native_passwords,
    ),
    Problem(
        "rejoin-account",
        Impact.RISK,
        "a former primary without a replication account cannot replicate from the new primary",
        _rejoin_account,
    ),
)
