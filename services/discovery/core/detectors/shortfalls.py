"""Finds mismatches (`Shortfall`) in accounts and settings between each replica and its primary. No I/O, no clock.

The primary is the reference, because applications are known to work with it. Two servers are never read at the same
moment, and a new account needs time to replicate. So a mismatch counts only if a later comparison finds it again, after
the replica has applied the GTID set that the primary had at the first comparison.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from typing import Final

from services.discovery.core.probes.profile import EVERYWHERE, LIMITS, OF_SERIES, Account, Profile
from services.shared.mysql.dialect import SYSTEM_DATABASES, literal
from services.shared.mysql.gtid import GtidFormatError, difference
from services.shared.registry.items import moment
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.shortfall import OF_SCHEMA, Lack, SchemaComparison, Shortfall

_RENEW_WITHIN: Final = timedelta(days=14)
_MAX_LISTED: Final = 20
_MAX_REPORTED: Final = 100
_OF_BACKUPS: Final = frozenset({("SELECT", EVERYWHERE), ("LOCK TABLES", EVERYWHERE)})
_MAX_TEXT: Final = 500
_Difference = tuple[Lack, str]


@dataclass(frozen=True, slots=True)
class SchemaResult:
    """The result of the last comparison of a server's schema with its primary's.

    Attributes:
        definers: For each `DEFINER` account, the name of one object that uses it.
        gaps: What was not compared, each with its reason.
        error: Why the schema was never read; empty = it was, at least once.
    """

    differences: Sequence[Shortfall] = ()
    definers: Mapping[str, str] = field(default_factory=dict)
    gaps: tuple[str, ...] = ()
    error: str = ""


class Confirmations:
    """Withholds each mismatch between a replica and its primary until replication lag cannot explain it.

    Attributes:
        has_new: The last comparison has found a difference for the first time.
    """

    def __init__(self) -> None:
        self._first_found: dict[InstanceKey, dict[_Difference, str]] = {}
        """By replica and mismatch, the primary's executed GTID set when that mismatch was first seen."""
        self.has_new = False

    def begin(self, members: Collection[InstanceKey]) -> None:
        """Begin a new comparison of replicas with their primary, and forget the servers that are not in `members`."""
        self._first_found = {key: gtids for key, gtids in self._first_found.items() if key in members}
        self.has_new = False

    def confirmed(
        self, replica: Instance, differences: Iterable[Shortfall], applied: str, of_primary: str
    ) -> list[Shortfall]:
        """Return the `differences` from the primary that replication lag cannot explain, or that are already reported.

        Lag is ruled out once the replica has applied all that the primary had when the difference was first seen.
        `applied` and `of_primary` are the current executed GTID sets of the replica and the primary.
        """
        current = {_id(shortfall): shortfall for shortfall in differences}
        earlier, published = self._first_found.get(replica.key, {}), set(map(_id, replica.shortfalls))
        self._first_found[replica.key] = {which: earlier.get(which, of_primary) for which in current}
        self.has_new |= bool(current.keys() - earlier.keys() - published)
        reached = {gtid_set for gtid_set in set(earlier.values()) if _has_applied(replica, applied, gtid_set)}
        return [
            shortfall for which, shortfall in current.items() if which in published or earlier.get(which) in reached
        ]


class ClusterComparison:
    """Compares the accounts and settings of a cluster's members with those of its primary.

    Attributes:
        schemas: The last comparison of each schema, which the caller updates. Its differences are reported too.
    """

    def __init__(self, own_users: Collection[str]) -> None:
        self._own_users = own_users
        self._profiles: dict[InstanceKey, Profile] = {}
        self._users: set[str] = set()
        self._confirmations = Confirmations()
        self.schemas: Mapping[InstanceKey, SchemaResult] = {}

    @property
    def needs_confirmation(self) -> bool:
        """Whether the last comparison of replicas with their primary found a new difference, which may be mere lag."""
        return self._confirmations.has_new

    def schema_of(self, replica: Instance) -> SchemaComparison:
        """Return the last schema comparison of a replica, with up to 100 mismatches; an `Instance` lists only 20."""
        schema = self.schemas.get(replica.key, SchemaResult(gaps=("the schema (it was not read yet)",)))
        definers = (shortfall for shortfall in replica.shortfalls if shortfall.lack is Lack.DEFINER)
        return SchemaComparison(replica.key, _bounded([*definers, *schema.differences], _MAX_REPORTED), schema.gaps)

    def compare(
        self,
        primary: Instance,
        members: Sequence[Instance],
        results: Mapping[InstanceKey, Profile | str],
        now: datetime,
    ) -> dict[InstanceKey, tuple[Shortfall, ...]]:
        """Compare each server's accounts and settings with the primary's; return the mismatches by server.

        Failed checks and known schema differences are included. The result is empty if the primary was not read.

        Args:
            results: The accounts and settings of each server that has responded, or the error with which it has refused
                the query.
        """
        keys = {member.key for member in members}
        profiles = self._profiles | {key: result for key, result in results.items() if isinstance(result, Profile)}
        self._profiles = {key: profile for key, profile in profiles.items() if key in keys}
        self._confirmations.begin(keys)
        if (reference := results.get(primary.key)) is None:
            return {}
        in_use = self._accounts_in_use(reference, members) if isinstance(reference, Profile) else []
        channel_users, shortfalls = sorted(_channel_users(members)), {}
        for member in (member for member in members if member.key in results):
            own, schema = results[member.key], self.schemas.get(member.key) or published_schema(member)
            if isinstance(own, str):
                shortfalls[member.key] = _bounded([_not_checked(member, own), *schema.differences])
                continue
            if isinstance(reference, str):
                compared = [_not_checked(primary, reference)]
            elif member.key == primary.key:
                compared = self._remaining(primary, own)
            else:
                differences = [*_differences(own, reference, in_use), *_of_replication(own, reference, channel_users)]
                of_primary = self.schemas.get(primary.key, SchemaResult()).definers
                differences += _of_definers(own, reference, schema.definers, of_primary)
                compared = self._confirmations.confirmed(member, differences, own.gtid_set, reference.gtid_set)
                if schema.error:
                    compared.append(Shortfall(Lack.NOT_CHECKED, f"its schema is not checked ({schema.error})"))
            shortfalls[member.key] = _bounded([*_of_certificate(own, now), *compared, *schema.differences])
        return shortfalls

    def _accounts_in_use(self, primary: Profile, members: Sequence[Instance]) -> list[str]:
        """Return the accounts that applications would need on a new primary.

        Recovery checks its own account and those of replication. Without the Performance Schema, which is off by
        default on MariaDB, short sessions leave no trace, so every account that may insert counts too.
        """
        self._users = (self._users | primary.users) & {name.rpartition("@")[0] for name in primary.accounts}
        of_channels = _channel_users(members)
        in_use = []
        for name, account in sorted(primary.accounts.items()):
            user, _, host = name.rpartition("@")
            if host == "localhost" or user in of_channels or user in self._own_users:
                continue
            # An installation may create `root` and an anonymous account for its own host name.
            may_insert = user not in ("", "root") and any(right == "INSERT" for right, _ in account.grants or ())
            is_of_host = any(host == member.hostname.lower() for member in members) and user == "root"
            if (user in self._users and not is_of_host) or (may_insert and not primary.has_history):
                in_use.append(name)
        return in_use

    def _remaining(self, primary: Instance, own: Profile) -> list[Shortfall]:
        """Return the mismatches that a primary had as a replica and still has, such as a missing account.

        `own` has the primary's accounts and settings. They are compared with the last known ones of every member, even
        a failed one such as the old primary.
        """
        subjects = [shortfall.subject for shortfall in primary.shortfalls]
        differing = {
            _id(shortfall) for other in self._profiles.values() for shortfall in _differences(own, other, subjects)
        }
        # An account is still needed when the last server that had it is gone.
        differing |= {_id(shortfall) for name in subjects for shortfall in _of_account(name, own, Account())}
        definers = self.schemas.get(primary.key, SchemaResult()).definers
        differing |= set(map(_id, _of_definers(own, own, definers, ())))
        return [shortfall for shortfall in primary.shortfalls if _id(shortfall) in differing]


def published_schema(server: Instance) -> SchemaResult:
    """Return the schema mismatches that discovery last reported for a server, for use until the next schema read."""
    return SchemaResult([shortfall for shortfall in server.shortfalls if shortfall.lack in OF_SCHEMA])


def _channel_users(members: Iterable[Instance]) -> set[str]:
    return {channel.settings.user for member in members for channel in member.channels if channel.settings}


def _id(shortfall: Shortfall) -> _Difference:
    return shortfall.lack, shortfall.subject


def _bounded(shortfalls: Iterable[Shortfall], count: int = _MAX_LISTED) -> tuple[Shortfall, ...]:
    """Return the first `count` mismatches, informational ones last, with texts cut to a maximum length."""
    first = sorted(shortfalls, key=lambda shortfall: shortfall.lack is Lack.NOTE)[:count]
    return tuple(Shortfall(one.lack, one.text[:_MAX_TEXT], one.subject[:_MAX_TEXT]) for one in first)


def _not_checked(server: Instance, error: str) -> Shortfall:
    return Shortfall(Lack.NOT_CHECKED, f"accounts and settings are not checked ({server.key}: {error})")


def _has_applied(replica: Instance, applied: str, gtid_set: str) -> bool:
    if replica.allows_anonymous:
        return all(channel.lag == timedelta() for channel in replica.channels)
    try:
        return not difference(replica.flavor, gtid_set, applied)
    except GtidFormatError:
        return False


def _of_certificate(own: Profile, now: datetime) -> Iterator[Shortfall]:
    if own.expire_time is not None and own.expire_time <= now:
        yield Shortfall(Lack.CERTIFICATE_EXPIRED, f"its TLS certificate expired at {moment(own.expire_time)}")
    elif own.expire_time is not None and own.expire_time - now <= _RENEW_WITHIN:
        yield Shortfall(Lack.CERTIFICATE_EXPIRES, f"its TLS certificate expires at {moment(own.expire_time)}")


def _differences(own: Profile, primary: Profile, accounts: Iterable[str]) -> Iterator[Shortfall]:
    for name in accounts:
        if (account := primary.accounts.get(name)) is not None and not (account.state or account.missing_plugin):
            for shortfall in _of_account(name, own, account):
                yield replace(shortfall, lack=Lack.NOTE) if _is_of_tool(name, account) else shortfall
    for name, expected in primary.settings.items():
        value = own.settings.get(name, expected)
        is_enough = name in LIMITS and (len(value), value) > (len(expected), expected)
        if value != expected and not is_enough and not (name in OF_SERIES and own.series != primary.series):
            yield Shortfall(Lack.SETTING, f"its {name} is {value or 'empty'} instead of {expected or 'empty'}", name)


def _is_of_tool(name: str, account: Account) -> bool:
    """Return whether an account has no access to application data, or is that of a monitor or a backup on the host."""
    if account.grants is None:
        return False
    on_data = {(right, scope) for right, scope in account.grants if not _is_system(scope)}
    return not on_data or (name.rpartition("@")[2] in ("127.0.0.1", "::1") and on_data <= _OF_BACKUPS)


def _is_system(scope: str) -> bool:
    return literal(scope.partition(".")[0].replace("\\", "")) in SYSTEM_DATABASES


def _of_definers(
    own: Profile, primary: Profile, definers: Mapping[str, str], of_primary: Collection[str]
) -> Iterator[Shortfall]:
    """Yield a mismatch for each `DEFINER` account that a server lacks, or that lacks grants it has on the primary.

    Roles are ignored, and so is a definer that the primary's objects use although it is missing there too.
    """
    for name, example in sorted(definers.items()):
        expected, is_role = primary.accounts.get(name), not name.partition("@")[2]
        if is_role or (expected is None and name in of_primary):
            continue
        if (account := own.accounts.get(name)) is None:
            yield Shortfall(Lack.DEFINER, f"the definer {name} of {example} is missing", name)
        elif expected is not None and (lacking := _lacking_grants(account, expected)):
            yield Shortfall(Lack.DEFINER, f"the definer {name} of {example} lacks {lacking}", name)


def _of_replication(own: Profile, primary: Profile, users: Iterable[str]) -> Iterator[Shortfall]:
    for user in users:
        if _may_replicate(user, primary) and not _may_replicate(user, own):
            yield Shortfall(Lack.REPLICATION_ACCOUNT, f"the user {user} cannot replicate from it", user)


def _may_replicate(user: str, profile: Profile) -> bool:
    accounts = (profile.accounts.get(name) for name in profile.replicators if name.rpartition("@")[0] == user)
    return any(account and not (account.state or account.missing_plugin) for account in accounts)


def _of_account(name: str, own: Profile, expected: Account) -> Iterator[Shortfall]:
    account = own.accounts.get(name) or own.accounts.get(f"{name.rpartition('@')[0]}@%")
    if account is None or account.state:
        yield Shortfall(Lack.ACCOUNT, f"the account {name} is {account.state if account else 'missing'}", name)
        return
    if account.missing_plugin:
        yield Shortfall(Lack.PLUGIN, f"{name} cannot log in, because {account.missing_plugin} is not active", name)
    if account.digest and expected.digest and account.digest != expected.digest:
        yield Shortfall(Lack.PASSWORD, f"the account {name} has another password", name)
    if lacking := _lacking_grants(account, expected):
        yield Shortfall(Lack.GRANTS, f"the account {name} lacks {lacking}", name)


def _lacking_grants(account: Account, expected: Account) -> str:
    """Return the first few privileges that an account has neither in the expected scope nor in a wider one."""
    if account.grants is None or expected.grants is None:
        return ""
    lacking = []
    for privilege, scope in sorted(expected.grants - account.grants):
        wider = (EVERYWHERE, f"{scope.partition('.')[0]}.*", scope.rpartition(".")[0])
        if account.grants.isdisjoint((privilege, other) for other in wider):
            lacking.append(f"{privilege} on {scope}")
    return ", ".join(lacking[:4])
