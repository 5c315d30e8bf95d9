"""Checks that the replication password will still work at the next login: its age and its length. Pure."""

from collections.abc import Iterator, Mapping, Sequence
from copy import replace
from typing import Final

from primacy.analysis.v1.analysis_pb2 import Condition

from services.recovery.core.model import advised
from services.recovery.health.accounts import may_become_source
from services.recovery.health.group import report_not_ready
from services.shared.advice.advice import Advice, RunSql, WaitUntil, by_hand
from services.shared.mysql.account_hosts import LOCAL_HOSTS
from services.shared.mysql.dialect import Dialect, literal
from services.shared.mysql.replication_users import ReplicationUser
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

PASSWORD_EXPIRED: Final = "replication-password-expired"  # noqa: S105
_DAY_S: Final = 86_400
_EXPIRY_WARNING_S: Final = 14 * _DAY_S


def find_expiring_passwords(
    servers: Sequence[Instance], users: Mapping[InstanceKey, Sequence[ReplicationUser]], configured_user: str = ""
) -> Iterator[Condition]:
    """Yield the replication passwords that have expired or soon will, on each server that is or may become a source.

    Args:
        configured_user: `mysql.replication_user`, with which a former primary would rejoin.
    """
    channels = [channel for server in servers for channel in server.channels_in_use]
    names = {configured_user, *(channel.settings.user for channel in channels if channel.settings)} - {""}
    source_keys = {channel.source for channel in channels}
    expiring = [
        (user.seconds_left, server, user)
        for server in servers
        if server.key in source_keys or may_become_source(server)
        for user in _without_local_twins(users.get(server.key, ()))
        if user.name in names and user.seconds_left is not None and user.seconds_left < _EXPIRY_WARNING_S
    ]
    # Of the copies of one account, which expire at the same time, the one that replicas use now comes first.
    for _, server, user in sorted(expiring, key=lambda entry: (not entry[2].has_expired, not entry[1].leads, entry[0])):
        yield _report_expiry(user, server, _advise_against_expiry(user, server, servers, users))


def _without_local_twins(users: Sequence[ReplicationUser]) -> Iterator[ReplicationUser]:
    remote_names = {user.name for user in users if user.host not in LOCAL_HOSTS}
    return (user for user in users if user.host not in LOCAL_HOSTS or user.name not in remote_names)


def _report_expiry(user: ReplicationUser, server: Instance, advice: Advice) -> Condition:
    password = f"the password of the replication account {user.name}@{user.host}"
    if user.has_expired:
        evidence = f"replicas cannot log in to {server.key} again, as after a failover: {password} has expired"
        return report_not_ready(PASSWORD_EXPIRED, evidence, advice, server.key)
    assert user.seconds_left is not None
    days = user.seconds_left // _DAY_S + 1
    evidence = (
        f"{password} expires within {days} day{'' if days == 1 else 's'}; "
        f"after that, no replica can log in to {server.key}"
    )
    return report_not_ready("replication-password-expires", evidence, advice, server.key)


def _advise_against_expiry(
    user: ReplicationUser,
    server: Instance,
    servers: Sequence[Instance],
    users: Mapping[InstanceKey, Sequence[ReplicationUser]],
) -> Advice:
    """Advise the statement that ends an expiry. It keeps the password, so no channel has to change."""
    alter = f"ALTER USER {literal(user.name)}@{literal(user.host)} PASSWORD EXPIRE NEVER"
    primary = next((other for other in servers if other.leads), None)
    if primary is None or not any((on.name, on.host) == (user.name, user.host) for on in users.get(primary.key, ())):
        return by_hand(f"run `{alter}` on {server.key}, with sql_log_bin = 0")
    logged = RunSql(primary.key, (alter,))
    refused = [
        replica
        for replica in servers
        if any(channel.source == primary.key and channel.has_account_error for channel in replica.channels)
    ]
    if not (refused or primary.semi_sync.lacks_replicas):
        rotation = by_hand("change the password, as in docs/reference/procedures.md").when("it has to expire")
        return Advice.of(logged) | rotation
    # A logged ALTER USER would wait for a semi-sync replica, and block that replica's login meanwhile.
    return Advice.of(
        RunSql(primary.key, ("SET sql_log_bin = 0", alter, "SET sql_log_bin = 1")),
        *(advised.restart_replication(replica.key) for replica in refused),
        WaitUntil("the replicas replicate again"),
        replace(logged, purpose="change the account on the replicas too"),
    )


def report_long_password(server: Instance, user: str, password: str, dialect: Dialect) -> Condition | None:
    """Return a problem if a server could not store the configured replication password in a channel."""
    if (size := len(password.encode())) <= dialect.max_channel_password_bytes:
        return None
    return report_not_ready(
        "replication-password-too-long",
        f"after a failover, {server.key} could not rejoin: the password of {user} has {size} bytes, "
        f"and a channel stores at most {dialect.max_channel_password_bytes}",
        f"give {user} a shorter password, and put it into mysql.replication_password_file on every node",
        server.key,
    )
