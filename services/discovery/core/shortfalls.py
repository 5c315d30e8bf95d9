"""Compares the profile of each replica with that of its primary, which is known to serve. No I/O, no clock.

Two servers are never read at the same moment, and a new account needs time to replicate. So a difference counts only
if a later comparison finds it again, after the replica has applied what the primary had at the first one.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from itertools import islice
from typing import Final

from services.discovery.core.profile import EVERYWHERE, LIMITS, OF_SERIES, Account, Profile
from services.shared.mysql.gtid import GtidFormatError, difference
from services.shared.registry.items import moment
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.shortfall import Lack, Shortfall

_RENEW_WITHIN: Final = timedelta(days=14)
_MOST: Final = 20
_LONGEST_TEXT: Final = 500
_Difference = tuple[Lack, str]


class ClusterComparison:
    """The comparisons of one cluster.

    Attributes:
        needs_confirmation: The last one has found a difference for the first time.
    """

    def __init__(self, own_users: Collection[str]) -> None:
        self._own_users = own_users
        self._profiles: dict[InstanceKey, Profile] = {}
        self._users: set[str] = set()
        self._first_found: dict[InstanceKey, dict[_Difference, str]] = {}
        """The GTID set that the primary had when each difference was found."""
        self.needs_confirmation = False

    def compare(
        self,
        primary: Instance,
        members: Sequence[Instance],
        results: Mapping[InstanceKey, Profile | str],
        now: datetime,
    ) -> dict[InstanceKey, tuple[Shortfall, ...]]:
        """Return the shortfalls of the members for which there is a new result.

        Args:
            results: The profile of each server that has responded, or the error with which it has refused the query.
        """
        keys, self.needs_confirmation = {member.key for member in members}, False
        profiles = self._profiles | {key: result for key, result in results.items() if isinstance(result, Profile)}
        self._profiles = {key: profile for key, profile in profiles.items() if key in keys}
        self._first_found = {key: gtids for key, gtids in self._first_found.items() if key in keys}
        if (reference := results.get(primary.key)) is None:
            return {}
        in_use = self._accounts_in_use(reference, members) if isinstance(reference, Profile) else []
        channel_users, shortfalls = sorted(_channel_users(members)), {}
        for member in (member for member in members if member.key in results):
            own = results[member.key]
            if isinstance(own, str):
                shortfalls[member.key] = _bounded([_not_checked(member, own)])
                continue
            if isinstance(reference, str):
                compared = [_not_checked(primary, reference)]
            elif member.key == primary.key:
                compared = self._remaining(primary, own)
            else:
                differences = [*_differences(own, reference, in_use), *_of_replication(own, reference, channel_users)]
                compared = self._confirmed(member, own, reference, differences)
            shortfalls[member.key] = _bounded([*_of_certificate(own, now), *compared])
        return shortfalls

    def _accounts_in_use(self, primary: Profile, members: Sequence[Instance]) -> list[str]:
        """Return the accounts that applications would take to a new primary.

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

    def _confirmed(
        self, replica: Instance, own: Profile, primary: Profile, differences: Iterable[Shortfall]
    ) -> list[Shortfall]:
        current = {_id(shortfall): shortfall for shortfall in differences}
        earlier, published = self._first_found.get(replica.key, {}), set(map(_id, replica.shortfalls))
        self._first_found[replica.key] = {which: earlier.get(which, primary.gtid_set) for which in current}
        self.needs_confirmation |= bool(current.keys() - earlier.keys() - published)
        return [
            shortfall
            for which, shortfall in current.items()
            if which in published or (which in earlier and _has_applied(replica, own, earlier[which]))
        ]

    def _remaining(self, primary: Instance, own: Profile) -> list[Shortfall]:
        """Return what a primary has lacked since it was a replica. The last profile of a failed server still counts."""
        subjects = [shortfall.subject for shortfall in primary.shortfalls]
        differing = {
            _id(shortfall) for other in self._profiles.values() for shortfall in _differences(own, other, subjects)
        }
        # An account is still needed when the last server that had it is gone.
        differing |= {_id(shortfall) for name in subjects for shortfall in _of_account(name, own, Account())}
        return [shortfall for shortfall in primary.shortfalls if _id(shortfall) in differing]


def _channel_users(members: Iterable[Instance]) -> set[str]:
    return {channel.settings.user for member in members for channel in member.channels if channel.settings}


def _id(shortfall: Shortfall) -> _Difference:
    return shortfall.lack, shortfall.subject


def _bounded(shortfalls: Iterable[Shortfall]) -> tuple[Shortfall, ...]:
    """Return as much as an instance can carry: a server can report any number of names, of any length."""
    first = islice(shortfalls, _MOST)
    return tuple(Shortfall(one.lack, one.text[:_LONGEST_TEXT], one.subject[:_LONGEST_TEXT]) for one in first)


def _not_checked(server: Instance, error: str) -> Shortfall:
    return Shortfall(Lack.NOT_CHECKED, f"accounts and settings are not checked ({server.key}: {error})")


def _has_applied(replica: Instance, own: Profile, gtid_set: str) -> bool:
    if replica.allows_anonymous:
        return all(channel.lag == timedelta() for channel in replica.channels)
    try:
        return not difference(replica.flavor, gtid_set, own.gtid_set)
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
            yield from _of_account(name, own, account)
    for name, expected in primary.settings.items():
        value = own.settings.get(name, expected)
        is_enough = name in LIMITS and (len(value), value) > (len(expected), expected)
        if value != expected and not is_enough and not (name in OF_SERIES and own.series != primary.series):
            yield Shortfall(Lack.SETTING, f"its {name} is {value or 'empty'} instead of {expected or 'empty'}", name)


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
    if account.grants is not None and expected.grants is not None:
        lacking = [
            f"{privilege} on {scope}"
            for privilege, scope in sorted(expected.grants - account.grants)
            if account.grants.isdisjoint([(privilege, EVERYWHERE), (privilege, f"{scope.partition('.')[0]}.*")])
        ]
        if lacking:
            yield Shortfall(Lack.GRANTS, f"the account {name} lacks {', '.join(lacking[:4])}", name)
