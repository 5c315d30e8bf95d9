"""Checks the account tables for whether replicas could log in to a new primary. Pure.

A connection outlives changes to its account, so running replication does not prove that the next login will work.
primacy does not try a login: these accounts are often limited to the database hosts, and failed logins may lock them.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from primacy.analysis.v1.analysis_pb2 import Condition

from services.recovery.core.model.operations import dialect_of
from services.recovery.core.rules.advice.password import advise_new_password
from services.recovery.health.group import report_not_ready
from services.shared.advice.advice import by_hand
from services.shared.advice.login import ENCRYPT_PASSWORD, UNLOGGED_IF_WAITING
from services.shared.mysql.account_hosts import LOCAL_HOSTS, admits_host
from services.shared.mysql.dialect import literal
from services.shared.mysql.replication_users import ReplicationUser
from services.shared.topology.instance import Instance, PromotionRule
from services.shared.topology.key import InstanceKey

_ROUNDING_S: Final = 2


def find_account_problems(
    servers: Sequence[Instance], users: Mapping[InstanceKey, Sequence[ReplicationUser]], *, has_account: bool = True
) -> Iterator[Condition]:
    """Yield why a replica could not log in to its source again, or to a sibling that may replace that source.

    `users` has the replication accounts of each server. A server that is missing from it is not checked. `has_account`
    is whether the node is configured with one of them.
    """
    for source in servers:
        channels = [
            (replica, channel.settings.user if channel.settings else "")
            for replica in servers
            for channel in replica.channels_in_use
            if channel.source == source.key and source.key in users
        ]
        for name in sorted({user for _, user in channels if user}):
            at_source = [user for user in users[source.key] if user.name == name]
            if not at_source:
                yield _report_unusable_account(
                    name,
                    source.key,
                    f"create or unlock it there, and grant it REPLICATION SLAVE; {UNLOGGED_IF_WAITING}",
                )
            elif all(map(_has_changed_since_login, at_source)):  # With several hosts, the one in use is not known.
                is_salted = any(user.digest is None for user in at_source)  # As with `caching_sha2_password`.
                lacks_key = any(_cannot_encrypt(replica, source.key) for replica, user in channels if user == name)
                yield _report_changed_password(
                    name, source.key, has_account=has_account, needs_key=is_salted and lacks_key
                )
            sources = [source.key, *(replica.key for replica, _ in channels if may_become_source(replica))]
            for replica in (replica for replica, user in channels if user == name):
                yield from _find_tls_problems(replica, name, sources, users)
            clients = {replica.key for replica, user in channels if user == name}
            copy = f"copy the account from {source.key} (SHOW CREATE USER, SHOW GRANTS), with sql_log_bin = 0"
            for candidate, _ in channels:
                # A candidate needs the account only if another replica would log in to it with that account.
                if candidate.key not in users or clients == {candidate.key} or not may_become_source(candidate):
                    continue
                digests = {user.digest for user in users[candidate.key] if user.name == name}
                expected = {user.digest for user in at_source}
                if not digests:
                    yield _report_unusable_account(name, candidate.key, copy)
                elif expected and None not in digests | expected and digests.isdisjoint(expected):
                    evidence = (
                        f"replication account {name} has a different password on {candidate.key} than on its source"
                    )
                    yield report_not_ready("replication-password-differs", evidence, copy, candidate.key)


def find_rejoin_problems(
    servers: Sequence[Instance], users: Mapping[InstanceKey, Sequence[ReplicationUser]], configured_user: str = ""
) -> Iterator[Condition]:
    """Yield a problem for each possible successor whose replication account does not admit the primary's host.

    Args:
        configured_user: `mysql.replication_user`. Without it, a former primary uses the account of its successor.
    """
    for primary in (server for server in servers if server.leads):
        replicas = [server for server in servers if server.key != primary.key]
        for successor in filter(may_become_source, replicas):
            channel = successor.channels[0]
            name = configured_user or (channel.settings.user if channel.settings else "")
            patterns = [user.host for user in users.get(successor.key, ()) if user.name == name]
            if channel.source == primary.key and _admits_only_replicas(patterns, primary, replicas):
                yield _report_refused_rejoin(name, primary, successor.key)


def _admits_only_replicas(patterns: Sequence[str], primary: Instance, replicas: Sequence[Instance]) -> bool:
    """Return whether an account's host patterns are known to match only replicas, and not the primary.

    A server may connect from an address that primacy does not know, as with NAT or a separate replication network. So a
    pattern that matches no replica may match the primary. So may a pattern for a whole domain.
    """
    if any(admits_host(pattern, _list_hosts(primary)) or pattern.startswith("%") for pattern in patterns):
        return False
    replica_hosts = {host for replica in replicas for host in _list_hosts(replica)}
    remote = [pattern for pattern in patterns if pattern not in LOCAL_HOSTS]
    return bool(remote) and all(admits_host(pattern, replica_hosts) for pattern in remote)


def _list_hosts(server: Instance) -> set[str]:
    endpoints = (server.key, *server.other_endpoints)
    return {server.hostname, *server.addresses, *(endpoint.host for endpoint in endpoints)} - {""}


def _report_refused_rejoin(name: str, primary: Instance, successor: InstanceKey) -> Condition:
    account = f"{literal(name)}@{literal((primary.address or primary.key).host)}"
    create = f"CREATE USER {account} IDENTIFIED BY 'PASSWORD'"
    if primary.traits.logs_clear_passwords:  # It would write that password to its binary log.
        start = literal(f"CREATE USER {account} IDENTIFIED VIA mysql_native_password USING ")
        create = f"EXECUTE IMMEDIATE CONCAT({start}, QUOTE(PASSWORD('PASSWORD')))"
    grant = f"GRANT REPLICATION SLAVE ON *.* TO {account}"
    return report_not_ready(
        "rejoin-login-refused",
        f"after a failover, {primary.key} could not rejoin: "
        f"on {successor}, the account {name} allows logins only from the replicas' hosts",
        f"on {primary.key}, with the password of {name}: `{create}`, then `{grant}`",
        primary.key,
    )


def _find_tls_problems(
    replica: Instance,
    user_name: str,
    sources: Sequence[InstanceKey],
    users: Mapping[InstanceKey, Sequence[ReplicationUser]],
) -> Iterator[Condition]:
    """Yield a problem if one of `sources` would refuse the channel without TLS. The first is its current source."""
    if all(channel.tls for channel in replica.channels_in_use if channel.source == sources[0]):
        return
    for source in sources:
        accounts = [user for user in users.get(source, ()) if user.name == user_name]
        if source != replica.key and accounts and all(user.requires_tls for user in accounts):
            option = f"{dialect_of(replica).source_word}_SSL"
            yield report_not_ready(
                "replication-tls-required",
                f"{source} admits {user_name} only with TLS, "
                f"but the replication channel of {replica.key} does not use TLS",
                f"on {replica.key}: stop replication, set {option} = 1, and start it again",
                replica.key,
            )
            return


def may_become_source(replica: Instance) -> bool:
    """Return whether a replica's accounts matter. Those on a delayed replica are out of date on purpose."""
    is_allowed = replica.promotion_rule is not PromotionRule.MUST_NOT and len(replica.channels) == 1
    return is_allowed and replica.has_binary_log and not replica.configured_delay


def _has_changed_since_login(user: ReplicationUser) -> bool:
    """Return whether a password was set after the user's oldest binlog dump connection began; False if unknown."""
    return user.password_age_s is not None and user.password_age_s + _ROUNDING_S < (user.connection_age_s or 0)


def _cannot_encrypt(replica: Instance, source: InstanceKey) -> bool:
    """Return whether a MySQL replica has neither TLS nor an RSA key to send its password to a source."""
    return any(
        channel.settings.get_public_key is False and not channel.settings.public_key_path and not channel.tls
        for channel in replica.channels_in_use
        if channel.source == source and channel.settings
    )


def _report_unusable_account(user_name: str, server: InstanceKey, advice: str) -> Condition:
    cause = "is missing, locked, expired or not privileged, or its plugin is not active"
    evidence = f"replicas could not log in to {server}: account {user_name} {cause}"
    return report_not_ready("replication-account-unusable", evidence, advice, server)


def _report_changed_password(user: str, source: InstanceKey, *, has_account: bool, needs_key: bool) -> Condition:
    change = "store the current password" + (f", {ENCRYPT_PASSWORD}" if needs_key else " in the channel")
    return report_not_ready(
        "replication-password-changed",
        f"the password of {user} was set after a replica connected to {source}; "
        "that replica may still have the old one",
        advise_new_password(source, has_account=has_account)
        | by_hand(f"on one replica at a time: stop replication, {change}, start it again, and check that it connects"),
        source,
    )


def report_excess_privileges(primary: InstanceKey) -> Condition:
    """Return the problem of an account that `primacy init` of 0.4.0 has created."""
    return report_not_ready(
        "privileges-excessive",
        "primacy's account can change other accounts, and new hosts get no accounts until that is corrected",
        by_hand(f"as root on a node, pipe the output of `primacy access accounts create` into `mysql` on {primary}"),
        primary,
    )
