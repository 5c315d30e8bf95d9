"""What an operator can do when a server refuses the login of a replica, a router or primacy. Pure."""

from typing import Final

from services.shared.mysql.dialect import literal
from services.shared.mysql.pins import KEY_REFUSED, TLS_WITHDRAWN
from services.shared.topology.channel import NO_PUBLIC_KEY, TLS_REQUIRED, ReplicationChannel
from services.shared.topology.instance import Instance
from services.shared.topology.reading import FailureKind
from services.shared.wording import quoted

ENCRYPT_PASSWORD: Final = "give the channel SOURCE_SSL = 1 or GET_SOURCE_PUBLIC_KEY = 1"  # noqa: S105
"""`caching_sha2_password` needs either for the first login after a restart of the source or a change of the account."""
STORE_PASSWORD: Final = "put the current password into mysql.replication_password_file on every node"  # noqa: S105
ENABLE_TLS: Final = 'remove mysql.tls = "off" from primacy.toml, and restart primacy, on one node after the other'
ROUTER_FAILING: Final = "router-failing"
"""The reason of a condition about a router that cannot connect to a server, or routes to another one."""
ROUTER_UNCHECKED: Final = "router-unchecked"
"""The reason of a note about a router that cannot check its connection to a replica periodically."""
UNLOGGED_IF_WAITING: Final = "while commits wait for a replica, first `SET sql_log_bin = 0`"
"""A logged change of an account waits for a semi-sync replica, and blocks every login, that replica's too."""
_UNBLOCK: Final = "run `TRUNCATE performance_schema.host_cache` (MariaDB: `FLUSH LOCAL HOSTS`) on {server}"
"""`mysqladmin flush-hosts`, which the error suggests, is logged by MariaDB: an errant transaction on a replica."""
ALLOW_ROUTER: Final = "let the host of the router connect: open the firewall, or after error 1129 " + _UNBLOCK.format(
    server="that server"
)

_ON_PRIMARY: Final = "; make that change on the primary, which replicates it"
"""A replica refuses a change of an account (error 1290), or logs it as an errant transaction."""
_ACCESS_DENIED: Final = 1045
_HOST_BLOCKED: Final = 1129
_GRANT_ALL: Final = "give primacy's account the privileges in docs/reference/accounts.md"
_PASSWORD_EXPIRED: Final = (1820, 1862)
_REMEDIES: Final = {
    (_HOST_BLOCKED,): f"{_UNBLOCK}, which has blocked the node for failed connections; "
    'if it has require_secure_transport, first remove mysql.tls = "off" on the nodes',
    (1130, 1698): "create primacy's account on {server} for the address of the node, with a password" + _ON_PRIMARY,
    (1820, 1862): "renew the expired password of primacy's account on {server}, with PASSWORD EXPIRE NEVER; "
    "if the server enforces a storage format, use `primacy access accounts set-password`" + _ON_PRIMARY,
    (3118, 3955, 4151): "unlock primacy's account on {server} with ALTER USER … ACCOUNT UNLOCK" + _ON_PRIMARY,
    # MySQL asks an unknown account for a random plugin.
    (2059,): "create primacy's account on {server}, or give it the default authentication plugin" + _ON_PRIMARY,
    (1040,): "raise max_connections on {server}, or end idle sessions",
    (1203, 1226): "raise the connection limit of primacy's account on {server}" + _ON_PRIMARY,
    (1142, 1143, 1227, 1370): f"{_GRANT_ALL}{_ON_PRIMARY}",
    (NO_PUBLIC_KEY,): "let the nodes verify {server}: set mysql.tls_ca_file or mysql.server_key_file in primacy.toml",
    (TLS_REQUIRED,): ENABLE_TLS,
    (KEY_REFUSED,): "if {server} was rebuilt or got new keys, run `primacy server key delete {server}`",
    (TLS_WITHDRAWN,): "set ssl_cert and ssl_key on {server} again, and restart it; "
    "if it is meant to have no certificate, run `primacy server key delete {server}`",
}
"""By the error numbers of MySQL and MariaDB."""
_FIRST_SERVER_ERROR: Final = 1000
"""Lower numbers come from the operating system, and 0 is a timeout."""
_CONNECTION_ERRORS: Final = (2002, 2003, 2005, 2006, 2013)

INCONCLUSIVE_FAILURES: Final = {
    FailureKind.ACCESS_DENIED: (
        "it refuses primacy's monitoring account",
        "correct the account, or its password in mysql.reader_password_file (if unset, mysql.password_file)",
    ),
    FailureKind.PRIVILEGE_MISSING: (
        "primacy's monitoring account lacks privileges",
        "on the primary, grant the privileges listed in docs/reference/accounts.md",
    ),
    FailureKind.SATURATED: ("it accepts no further connections", "raise max_connections, or end idle sessions"),
    FailureKind.NOT_MYSQL: ("the process on that port is not a MySQL server", "correct the endpoint"),
    FailureKind.NAME_NOT_RESOLVED: ("its host name does not resolve", "correct its name or the DNS configuration"),
}
"""Probe failures that do not show whether the server is dead, with cause and work."""
_UNPINNED: Final = {
    KEY_REFUSED: "its keys are not the pinned ones, so it gets no password",
    TLS_WITHDRAWN: "it no longer offers TLS, so it gets no statement",
}


def has_unpinned_keys(server: Instance) -> bool:
    """Return whether the last probe of a server has withheld the password, because the server has other keys."""
    return server.reading.is_rejected and server.reading.error_number == KEY_REFUSED


def explain_failed_probe(server: Instance) -> tuple[str, str]:
    """Return the cause and the remedy for a server whose probe has one of the `INCONCLUSIVE_FAILURES`."""
    reading = server.reading
    assert reading.failure_kind is not None
    cause, remedy = INCONCLUSIVE_FAILURES[reading.failure_kind]
    if reading.failure_kind is FailureKind.ACCESS_DENIED and reading.error_number:
        remedy = own_login_remedy(reading.error_number, server.key) or remedy
        if reading.error_number in _UNPINNED:
            return _UNPINNED[reading.error_number], remedy
    return f"{cause}: {reading.error}" if reading.error else cause, remedy


def own_login_remedy(number: int, server: object) -> str:
    """Return the remedy for a failed login of primacy by its error number; "" if the password is the likely cause."""
    if number < _FIRST_SERVER_ERROR or number in _CONNECTION_ERRORS:
        return f"check that {server} is running, and that the node can resolve its name and reach its port"
    return next((remedy for numbers, remedy in _REMEDIES.items() if number in numbers), "").replace(
        "{server}", str(server)
    )


def missing_tls_remedy(server: Instance) -> str:
    """Return how a server gets TLS in a version that primacy uses."""
    if server.traits.lacks_default_certificate:
        return "set ssl_cert and ssl_key, or run the agent with --allow-option-file; then restart each server"
    upgrade = "upgrade to MySQL 5.7.28 or later for TLS 1.2, " if server.is_older_than("5.7.28") else ""
    return f"{upgrade}set ssl_cert and ssl_key, and restart each server"


def refused_login_remedy(channel: ReplicationChannel) -> str:
    """Return the remedy for a channel whose IO thread has one of the `ACCOUNT_ERRORS`."""
    if not may_have_old_password(channel):
        return account_remedy(channel)
    command = f"`primacy server replication set-password {quoted(channel.source)}`"
    return f"{STORE_PASSWORD}, and run {command}; if the password is unchanged, {account_remedy(channel)}"


def account_remedy(channel: ReplicationChannel) -> str:
    """Return the remedy for a channel whose login is refused, although it has the right password."""
    if channel.io_errno in _PASSWORD_EXPIRED:
        user = literal(channel.settings.user if channel.settings else "USER")
        return (
            f"end the expiry of its password on {channel.source}: `SET sql_log_bin = 0; ALTER USER {user}@'HOST' "
            "PASSWORD EXPIRE NEVER`, with the host of that account; if it was expired by hand, add IDENTIFIED BY"
        )
    return {
        NO_PUBLIC_KEY: f"stop its replication, {ENCRYPT_PASSWORD}, and start it again",
        TLS_REQUIRED: f"enable TLS in its channel, because {channel.source} has require_secure_transport",
        _HOST_BLOCKED: f"{_UNBLOCK.format(server=channel.source)}, which has blocked its host",
    }.get(channel.io_errno, f"correct its account on the primary ({UNLOGGED_IF_WAITING})")


def may_have_old_password(channel: ReplicationChannel) -> bool:
    """Return whether a source refuses a channel as it does after a change of the password."""
    return channel.io_errno in (_ACCESS_DENIED, NO_PUBLIC_KEY)
