"""Finds mismatches (`Shortfall`) in accounts and settings between each replica and its primary. No I/O, no clock.

The primary is the reference, because applications are known to work with it. Two servers are never read at the same
moment, and a new account needs time to replicate. So a mismatch counts only if a later comparison finds it again, after
the replica has applied the GTID set that the primary had at the first comparison.

Example:
1. The primary is at GTID 100 and has the account `app`. The replica is at 95 and lacks it. Nothing is reported.
2. At the next comparison, the replica is at 102 and still lacks the account. Now the mismatch is reported.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from copy import replace
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Final

from services.discovery.core.probes.profile import (
    EVERYWHERE,
    LIMIT_SETTINGS,
    SERIES_DEPENDENT_SETTINGS,
    Account,
    Profile,
)
from services.shared.mysql.dialect import SYSTEM_DATABASES, literal
from services.shared.registry.items import moment
from services.shared.topology.gtid import find_missing
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.shortfall import OF_SCHEMA, Lack, SchemaComparison, Shortfall

_CERTIFICATE_WARNING_PERIOD: Final = timedelta(days=14)
_MAX_LISTED: Final = 20
_MAX_REPORTED: Final = 100
_BACKUP_GRANTS: Final = frozenset({("SELECT", EVERYWHERE), ("LOCK TABLES", EVERYWHERE)})
_MAX_TEXT_LENGTH: Final = 500
type _MismatchId = tuple[Lack, str]


@dataclass(frozen=True, slots=True)
class SchemaResult:
    """The result of the last comparison of a server's schema with its primary's.

    Attributes:
        definers: For each `DEFINER` account, the name of one object that uses it.
        gaps: The parts of the schema that were not compared, each with the reason.
        error: Why the schema could never be read, or "" if it was read at least once.
    """

    differences: Sequence[Shortfall] = ()
    definers: Mapping[str, str] = field(default_factory=dict)
    gaps: tuple[str, ...] = ()
    error: str = ""


class Confirmations:
    """Withholds each mismatch between a replica and its primary until replication lag cannot explain it.

    Attributes:
        has_new: True if the last comparison found a mismatch for the first time.
    """

    def __init__(self) -> None:
        self._gtids_when_first_seen: dict[InstanceKey, dict[_MismatchId, str]] = {}
        """By replica and mismatch, the primary's executed GTID set when that mismatch was first seen."""
        self.has_new = False

    def begin_comparison(self, members: Collection[InstanceKey]) -> None:
        """Begin a new comparison of replicas with their primary, and forget the servers that are not in `members`."""
        self._gtids_when_first_seen = {
            key: gtids for key, gtids in self._gtids_when_first_seen.items() if key in members
        }
        self.has_new = False

    def filter_confirmed(
        self, replica: Instance, differences: Iterable[Shortfall], replica_gtids: str, primary_gtids: str
    ) -> list[Shortfall]:
        """Return the `differences` that replication lag cannot explain, or that are already reported.

        `replica_gtids` and `primary_gtids` are the current executed GTID sets of the two servers.
        """
        current_mismatches = {_get_mismatch_id(shortfall): shortfall for shortfall in differences}
        earlier_gtids, reported_ids = (
            self._gtids_when_first_seen.get(replica.key, {}),
            set(map(_get_mismatch_id, replica.shortfalls)),
        )
        self._gtids_when_first_seen[replica.key] = {
            mismatch_id: earlier_gtids.get(mismatch_id, primary_gtids) for mismatch_id in current_mismatches
        }
        self.has_new |= bool(current_mismatches.keys() - earlier_gtids.keys() - reported_ids)
        applied_gtid_sets = {
            gtid_set for gtid_set in set(earlier_gtids.values()) if _has_applied(replica, replica_gtids, gtid_set)
        }
        return [
            shortfall
            for mismatch_id, shortfall in current_mismatches.items()
            if mismatch_id in reported_ids or earlier_gtids.get(mismatch_id) in applied_gtid_sets
        ]


class SaltedPasswords:
    """Finds the accounts whose salted password has changed on only one of two servers.

    Replication copies the hash. Different hashes alone prove nothing: a tool may set one password on each server.
    """

    def __init__(self) -> None:
        self._accepted: dict[tuple[InstanceKey, InstanceKey], dict[str, tuple[str, str]]] = {}
        """By primary, replica and account, the last two digests that may have been those of one password."""

    def keep_only(self, primary: InstanceKey, members: Collection[InstanceKey]) -> None:
        pairs = {(primary, member) for member in members}
        self._accepted = {pair: digests for pair, digests in self._accepted.items() if pair in pairs}

    def find_changed(self, pair: tuple[InstanceKey, InstanceKey], primary: Profile, replica: Profile) -> set[str]:
        before, accepted, changed = self._accepted.get(pair, {}), {}, set()
        for name in primary.accounts.keys() & replica.accounts.keys():
            expected, own = accepted[name] = primary.accounts[name].digest, replica.accounts[name].digest
            if expected == own or name not in before:
                continue
            old_expected, old_own = before[name]
            was_missed = own == old_own and expected != old_expected
            # If the hashes differed before, a change on the replica may be the correction.
            has_left = own != old_own and expected == old_expected == old_own
            if was_missed or has_left:
                changed.add(name)
                accepted[name] = before[name]
        self._accepted[pair] = accepted
        return changed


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
        self._salted = SaltedPasswords()
        self.schemas: Mapping[InstanceKey, SchemaResult] = {}

    @property
    def needs_confirmation(self) -> bool:
        """Whether the last comparison of replicas with their primary found a new difference, which may be mere lag."""
        return self._confirmations.has_new

    def get_schema_comparison(self, replica: Instance) -> SchemaComparison:
        """Return the last schema comparison of a replica, with up to 100 mismatches; an `Instance` lists only 20."""
        schema = self.schemas.get(replica.key, SchemaResult(gaps=("the schema (it was not read yet)",)))
        definers = (shortfall for shortfall in replica.shortfalls if shortfall.lack is Lack.DEFINER)
        return SchemaComparison(
            replica.key, _limit_mismatches([*definers, *schema.differences], _MAX_REPORTED), schema.gaps
        )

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
        self._confirmations.begin_comparison(keys)
        self._salted.keep_only(primary.key, keys)
        if (primary_profile := results.get(primary.key)) is None:
            return {}
        used_accounts = (
            self._find_accounts_in_use(primary_profile, members) if isinstance(primary_profile, Profile) else []
        )
        channel_users, shortfalls = sorted(_list_channel_users(members)), {}
        for member in (member for member in members if member.key in results):
            member_profile, schema = (
                results[member.key],
                self.schemas.get(member.key) or get_reported_schema_result(member),
            )
            if isinstance(member_profile, str):
                shortfalls[member.key] = _limit_mismatches(
                    [_describe_failed_check(member, member_profile), *schema.differences]
                )
                continue
            if isinstance(primary_profile, str):
                mismatches = [_describe_failed_check(primary, primary_profile)]
            elif member.key == primary.key:
                mismatches = self._find_remaining_mismatches(primary, member_profile)
            else:
                changed = self._salted.find_changed((primary.key, member.key), primary_profile, member_profile)
                differences = [
                    *_compare_profiles(member_profile, primary_profile, used_accounts, changed),
                    *_check_replication_users(member_profile, primary_profile, channel_users),
                ]
                primary_definers = self.schemas.get(primary.key, SchemaResult()).definers
                differences += _check_definers(member_profile, primary_profile, schema.definers, primary_definers)
                mismatches = self._confirmations.filter_confirmed(
                    member, differences, member_profile.gtid_set, primary_profile.gtid_set
                )
                if schema.error:
                    mismatches.append(Shortfall(Lack.NOT_CHECKED, f"its schema is not checked ({schema.error})"))
            shortfalls[member.key] = _limit_mismatches(
                [*_check_certificate(member_profile, now), *mismatches, *schema.differences]
            )
        return shortfalls

    def _find_accounts_in_use(self, primary: Profile, members: Sequence[Instance]) -> list[str]:
        """Return the accounts that applications would need on a new primary.

        The recovery service checks its own account and the replication accounts itself. Without the Performance Schema,
        which is off by default on MariaDB, short sessions leave no trace, so every account that may insert counts too.
        """
        self._users = (self._users | primary.users) & {name.rpartition("@")[0] for name in primary.accounts}
        channel_users = _list_channel_users(members)
        used_accounts = []
        for name, account in sorted(primary.accounts.items()):
            user, _, host = name.rpartition("@")
            if host == "localhost" or user in channel_users or user in self._own_users:
                continue
            # An installation may create `root` and an anonymous account for its own host name.
            may_insert = user not in ("", "root") and any(
                privilege == "INSERT" for privilege, _ in account.grants or ()
            )
            is_local_root = any(host == member.hostname.lower() for member in members) and user == "root"
            if (user in self._users and not is_local_root) or (may_insert and not primary.has_history):
                used_accounts.append(name)
        return used_accounts

    def _find_remaining_mismatches(self, primary: Instance, profile: Profile) -> list[Shortfall]:
        """Return the mismatches that a primary had as a replica and still has, such as a missing account.

        The primary's `profile` is compared with the last known profile of every member, including the failed old
        primary.
        """
        subjects = [shortfall.subject for shortfall in primary.shortfalls if shortfall.lack is not Lack.NOT_CHECKED]
        changed = {shortfall.subject for shortfall in primary.shortfalls if shortfall.lack is Lack.PASSWORD}
        remaining_ids = {
            _get_mismatch_id(shortfall)
            for other_profile in self._profiles.values()
            for shortfall in _compare_profiles(profile, other_profile, subjects, changed)
        }
        # An account is still needed when the last server that had it is gone.
        remaining_ids |= {
            _get_mismatch_id(shortfall) for name in subjects for shortfall in _compare_account(name, profile, Account())
        }
        definers = self.schemas.get(primary.key, SchemaResult()).definers
        remaining_ids |= set(map(_get_mismatch_id, _check_definers(profile, profile, definers, ())))
        return [shortfall for shortfall in primary.shortfalls if _get_mismatch_id(shortfall) in remaining_ids]


def get_reported_schema_result(server: Instance) -> SchemaResult:
    """Return the schema mismatches that discovery last reported for a server, for use until the next schema read."""
    return SchemaResult([shortfall for shortfall in server.shortfalls if shortfall.lack in OF_SCHEMA])


def _list_channel_users(members: Iterable[Instance]) -> set[str]:
    return {channel.settings.user for member in members for channel in member.channels if channel.settings}


def _get_mismatch_id(shortfall: Shortfall) -> _MismatchId:
    return shortfall.lack, shortfall.subject


def _limit_mismatches(shortfalls: Iterable[Shortfall], max_count: int = _MAX_LISTED) -> tuple[Shortfall, ...]:
    """Return at most `max_count` mismatches, with notes last and with long texts truncated."""
    listed = sorted(shortfalls, key=lambda shortfall: shortfall.lack in (Lack.NOTE, Lack.NOT_CHECKED))[:max_count]
    return tuple(
        Shortfall(shortfall.lack, shortfall.text[:_MAX_TEXT_LENGTH], shortfall.subject[:_MAX_TEXT_LENGTH])
        for shortfall in listed
    )


def _describe_failed_check(server: Instance, error: str) -> Shortfall:
    return Shortfall(Lack.NOT_CHECKED, f"accounts and settings are not checked ({server.key}: {error})")


def _has_applied(replica: Instance, replica_gtids: str, gtid_set: str) -> bool:
    """Return whether a replica has executed `gtid_set`. If it allows anonymous transactions, it must have no lag."""
    if replica.allows_anonymous:
        return all(channel.lag == timedelta() for channel in replica.channels)
    return not find_missing(replica.flavor, gtid_set, replica_gtids)


def _check_certificate(profile: Profile, now: datetime) -> Iterator[Shortfall]:
    if profile.expire_time is not None and profile.expire_time <= now:
        yield Shortfall(Lack.CERTIFICATE_EXPIRED, f"its TLS certificate expired at {moment(profile.expire_time)}")
    elif profile.expire_time is not None and profile.expire_time - now <= _CERTIFICATE_WARNING_PERIOD:
        yield Shortfall(Lack.CERTIFICATE_EXPIRES, f"its TLS certificate expires at {moment(profile.expire_time)}")


def _compare_profiles(
    profile: Profile, primary_profile: Profile, account_names: Iterable[str], changed: Collection[str]
) -> Iterator[Shortfall]:
    """Yield how a server differs from the primary in the accounts `account_names`, and in its settings.

    An account that cannot log in on the primary either is skipped. `changed` is the result of `SaltedPasswords`.
    """
    for name in account_names:
        if (account := primary_profile.accounts.get(name)) is not None and not (
            account.state or account.missing_plugin
        ):
            for shortfall in _compare_account(name, profile, account, has_changed=name in changed):
                if not _is_tool_account(name, account):
                    yield shortfall
                elif shortfall.lack is not Lack.NOT_CHECKED:
                    yield replace(shortfall, lack=Lack.NOTE)
    for name, expected in primary_profile.settings.items():
        value = profile.settings.get(name, expected)
        # The values are decimal texts, so comparing their lengths first orders them as numbers.
        is_enough = name in LIMIT_SETTINGS and (len(value), value) > (len(expected), expected)
        if (
            value != expected
            and not is_enough
            and not (name in SERIES_DEPENDENT_SETTINGS and profile.series != primary_profile.series)
        ):
            yield Shortfall(Lack.SETTING, f"its {name} is {value or 'empty'} instead of {expected or 'empty'}", name)


def _is_tool_account(name: str, account: Account) -> bool:
    """Return whether an account has no access to application data, or belongs to a local monitor or backup tool."""
    if account.grants is None:
        return False
    data_grants = {(privilege, scope) for privilege, scope in account.grants if not _is_system_scope(scope)}
    return not data_grants or (name.rpartition("@")[2] in ("127.0.0.1", "::1") and data_grants <= _BACKUP_GRANTS)


def _is_system_scope(scope: str) -> bool:
    # `SYSTEM_DATABASES` is the SQL text of a list, so this searches for the quoted name. A grant may escape `_`.
    return literal(scope.partition(".")[0].replace("\\", "")) in SYSTEM_DATABASES


def _check_definers(
    profile: Profile, primary_profile: Profile, definers: Mapping[str, str], primary_definers: Collection[str]
) -> Iterator[Shortfall]:
    """Yield a mismatch for each `DEFINER` account that a server lacks, or that lacks grants it has on the primary.

    Roles are ignored, and so is a definer that the primary's objects use although it is missing there too.
    """
    for name, example in sorted(definers.items()):
        expected, is_role = primary_profile.accounts.get(name), not name.partition("@")[2]
        if is_role or (expected is None and name in primary_definers):
            continue
        if (account := profile.accounts.get(name)) is None:
            yield Shortfall(Lack.DEFINER, f"the definer {name} of {example} is missing", name)
        elif expected is not None and (missing_grants := _describe_missing_grants(account, expected)):
            yield Shortfall(Lack.DEFINER, f"the definer {name} of {example} lacks {missing_grants}", name)


def _check_replication_users(profile: Profile, primary_profile: Profile, users: Iterable[str]) -> Iterator[Shortfall]:
    for user in users:
        if _can_replicate(user, primary_profile) and not _can_replicate(user, profile):
            yield Shortfall(Lack.REPLICATION_ACCOUNT, f"the user {user} cannot replicate from it", user)


def _can_replicate(user: str, profile: Profile) -> bool:
    accounts = (profile.accounts.get(name) for name in profile.replicators if name.rpartition("@")[0] == user)
    return any(account and not (account.state or account.missing_plugin) for account in accounts)


def _compare_account(
    name: str, profile: Profile, expected: Account, *, has_changed: bool = False
) -> Iterator[Shortfall]:
    """Yield how an account differs from `expected`. If it is missing, the same user with the host `%` is compared."""
    account = profile.accounts.get(name) or profile.accounts.get(f"{name.rpartition('@')[0]}@%")
    if account is None or account.state:
        yield Shortfall(Lack.ACCOUNT, f"the account {name} is {account.state if account else 'missing'}", name)
        return
    if account.missing_plugin:
        yield Shortfall(Lack.PLUGIN, f"{name} cannot log in, because {account.missing_plugin} is not active", name)
    if account.digest and expected.digest and account.digest != expected.digest:
        if not (account.is_salted or expected.is_salted):
            yield Shortfall(Lack.PASSWORD, f"the account {name} has another password", name)
        elif has_changed:
            yield Shortfall(
                Lack.PASSWORD, f"the password of {name} was changed only here, or only on the primary", name
            )
        else:
            yield Shortfall(
                Lack.NOT_CHECKED, f"the password of {name} is not checked (its hash has another salt)", name
            )
    if missing_grants := _describe_missing_grants(account, expected):
        yield Shortfall(Lack.GRANTS, f"the account {name} lacks {missing_grants}", name)
    elif inactive_roles := ", ".join(sorted(expected.default_roles - account.default_roles)):
        yield Shortfall(Lack.GRANTS, f"the account {name} lacks the default role {inactive_roles}", name)


def _describe_missing_grants(account: Account, expected: Account) -> str:
    """Return the first few privileges that an account has neither in the expected scope nor in a wider one."""
    if account.grants is None or expected.grants is None:
        return ""
    missing_grants = []
    for privilege, scope in sorted(expected.grants - account.grants):
        # For example, the column `shop.orders.id` is covered by `*.*`, `shop.*` and `shop.orders`.
        wider_scopes = (EVERYWHERE, f"{scope.partition('.')[0]}.*", scope.rpartition(".")[0])
        if account.grants.isdisjoint((privilege, wider_scope) for wider_scope in wider_scopes):
            missing_grants.append(f"{privilege} on {scope}")
    return ", ".join(missing_grants[:4])
