"""The items of the registry, and what its commands do to them.

An item is the message that the API proposed, and what the log adds to it. When its entry is applied, it is only refused
for reasons that depend on time or on other items. Everything else is checked before an entry is proposed, see
`api/registry_requests.py`: members of two releases must decide alike about the same entry.
"""

import heapq
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cached_property
from typing import Any, ClassVar, Final

import msgspec
from google.protobuf.message_factory import GetMessageClass
from msgspec import UNSET, Struct, UnsetType
from primacy.consensus.v1 import registry_pb2 as pb

from services.consensus.core.errors import (
    AliasTaken,
    Contradiction,
    Downtimed,
    ItemChanged,
    ItemUnknown,
    PolicyChanged,
    RecoveriesDisabled,
    RegistryFull,
)
from services.consensus.core.state.commands import (
    ItemMask,
    PutItem,
    RegisterRecovery,
    RegistryCommand,
    RemoveItem,
    WriteDeclarations,
)
from services.consensus.core.state.encoded_fields import fields_by_number, join_fields
from services.consensus.core.state.rows import ITEMS, REVISIONS, Change, ChangeIndex, Row, RowsOf, delete, put
from services.consensus.core.state.temporary import (
    LAYERED_KINDS,
    Fields,
    Permanent,
    find_temporary_numbers,
    join_layers,
    split_layers,
)
from services.shared.group_version import MIN_GROUP_VERSION, GroupVersion
from services.shared.mapping import milliseconds_to_time
from services.shared.mysql.pins import extends
from services.shared.registry import items as shared
from services.shared.registry.items import Scope
from services.shared.registry.policy import Policy, effective_policy, values_of
from services.shared.runtime.errors import DomainError

MESSAGES: Final = {
    field.name: GetMessageClass(field.message_type)
    for field in pb.RegistryItem.DESCRIPTOR.fields
    if field.message_type is not None
}
"""Message classes by kind; a kind is a field of `RegistryItem`."""


class Item(Struct, frozen=True, dict=True):
    """A row of `state_item`.

    Members compare digests, even during an upgrade, but protobuf promises equal bytes for equal messages only within
    one version of a program. Therefore no member encodes an item again: `data` keeps the bytes of the log entry,
    and an update joins the encoded fields of two entries.

    Attributes:
        kind: Field of `RegistryItem`.
        key: Identifies the item among those of its kind, such as `instance:db1:3306`.
        data: The encoded message, without the fields in `FROM_LOG` except `permanent`.
        begin_ms: Start, Unix milliseconds.
        end_ms: First millisecond after its end; None = it has no end.
        log_index: Log index that wrote it.
        write_ms: The log's clock at that entry, Unix milliseconds.
    """

    FROM_LOG: ClassVar[frozenset[str]] = frozenset(
        {"begin_time", "end_time", "expire_time", "permanent", "written", "etag"}
    )
    """Fields of the messages that no request sets: they are filled in from the other columns, or the replaced item."""

    kind: str
    key: str
    data: bytes
    begin_ms: int
    end_ms: int | None
    owner: str
    reason: str
    log_index: int
    write_ms: int

    def active_at(self, now_ms: int) -> bool:
        """Return whether the item has begun and has not ended."""
        return self.begin_ms <= now_ms and not self.ended_at(now_ms)

    def ended_at(self, now_ms: int) -> bool:
        """Return whether the item has ended; its row is deleted with one of the next entries."""
        return self.end_ms is not None and self.end_ms <= now_ms

    def as_expired(self, index: int, now_ms: int) -> Item | None:
        """Return the permanent item that takes the place of this one at its end; None = there is none."""
        permanent = split_layers(self.kind, self.data)[1] if self.kind in LAYERED_KINDS else None
        if permanent is None:
            return None
        data = join_fields(permanent.fields)
        return Item(self.kind, self.key, data, now_ms, None, permanent.owner, permanent.reason, index, now_ms)

    @cached_property
    def value(self) -> Any:
        """The complete message, such as a `Downtime`; shared, so callers must not change it."""
        message: Any = MESSAGES[self.kind].FromString(self.data)
        end = None if self.end_ms is None else milliseconds_to_time(self.end_ms)
        written = pb.Written(
            owner=self.owner,
            reason=self.reason,
            log_index=self.log_index,
            write_time=milliseconds_to_time(self.write_ms),
        )
        columns = {
            "begin_time": milliseconds_to_time(self.begin_ms),
            "end_time": end,
            "expire_time": end,
            "written": written,
            "etag": str(self.log_index),
        }
        known = message.DESCRIPTOR.fields_by_name
        message.MergeFrom(type(message)(**{name: value for name, value in columns.items() if name in known}))
        return message

    @property
    def message(self) -> pb.RegistryItem:
        """The item as `WatchRegistry` sends it; empty if this version does not know its kind."""
        return pb.RegistryItem(**{self.kind: self.value}) if self.kind in MESSAGES else pb.RegistryItem()


def instance_key(instance: str) -> str:
    """Return the key of a downtime or policy of an instance, `host:port`."""
    return f"instance:{instance}"


def cluster_key(cluster_id: str) -> str:
    """Return the key of a downtime or policy of a cluster."""
    return f"cluster:{cluster_id}"


FLEET: Final = "fleet"
"""Key of the policy of the whole fleet."""


Rule = Callable[[Item, Mapping[str, Item]], DomainError | None]
"""Returns why an item is refused, given the items of its kind by key; None = it is accepted."""

MAX_DOWNTIME_MS: Final = 366 * 24 * 3_600 * 1_000
"""A year and a day: a downtime without a limit would be forgotten."""


def _too_long(downtime: Item, _: Mapping[str, Item]) -> DomainError | None:
    if downtime.end_ms is None or downtime.end_ms - downtime.begin_ms > MAX_DOWNTIME_MS:
        return Contradiction("end_time", "is more than a year and a day after the start")
    return None


def _alias_taken(name: Item, names: Mapping[str, Item]) -> DomainError | None:
    alias = name.value.alias
    holder = next((other.key for other in names.values() if other.value.alias == alias and other.key != name.key), None)
    return None if holder is None else AliasTaken(alias, holder)


def _other_key_pinned(pin: Item, pins: Mapping[str, Item]) -> DomainError | None:
    pinned = pins.get(pin.key, pin).value.fingerprint
    if not extends(pin.value.fingerprint, pinned) and pin.value.replaced_fingerprint != pinned:
        return Contradiction("fingerprint", f"is not the one that is pinned for {pin.key}")
    return None


def _token_spent(token: Item, tokens: Mapping[str, Item]) -> DomainError | None:
    stored = tokens.get(token.key)
    if stored is None:
        return ItemUnknown(token.kind, token.key) if token.value.key_id else None
    if stored.value.key_id not in ("", token.value.key_id):
        return Contradiction("key_id", "is not the one for which the token was redeemed")
    return None


def _contradiction(policy: Item, policies: Mapping[str, Item], group_version: int) -> DomainError | None:
    """Check a policy by itself, and each combination of a narrower policy with the policy of the fleet."""
    if problem := _problem(policy.value, group_version):
        return Contradiction(problem[0], f"{problem[1]} ({policy.key})")
    fleet = policy if policy.key == FLEET else policies.get(FLEET)
    for affected in policies.values() if policy is fleet else (policy,):
        if affected.key != FLEET and (
            problem_text := _fence_problem(affected.value, pb.Policy() if fleet is None else fleet.value, group_version)
        ):
            return Contradiction("fence_required", f"{problem_text} ({affected.key})")
    return None


def _problem(policy: pb.Policy, group_version: int) -> tuple[str, str] | None:
    """Return the field that contradicts another one of the same policy, and why."""
    has_bound, has_observers = policy.HasField("max_lost_transactions"), policy.HasField("min_observers")
    if not values_of(policy):
        return "policy", "would set nothing; delete it instead"
    if policy.instance and values_of(policy).keys() - {"mode"}:
        return "scope", "the policy of an instance has only a mode; set the rest for its cluster"
    if (policy.loss_rule == pb.Policy.LOSS_RULE_BOUNDED) != has_bound:
        return "max_lost_transactions", "belongs to the loss rule `bounded`, which requires it"
    if bool(policy.without_observers) != has_observers:
        return "without_observers", "must be set together with `min_observers`"
    problem = _fence_problem(policy, policy, group_version)
    return ("fence_required", problem) if problem else None


def _fence_problem(policy: pb.Policy, wider: pb.Policy, group_version: int) -> str:
    """Return why loss rule and fencing exclude each other where a policy leaves either to a wider one."""
    loss_rule = policy.loss_rule or wider.loss_rule
    decides = policy if policy.HasField("fence_required") else wider
    if not decides.HasField("fence_required"):
        return ""
    if loss_rule == pb.Policy.LOSS_RULE_LOSSLESS and not decides.fence_required:
        return "a primary that is not fenced may acknowledge transactions that `lossless` promises to keep"
    # Since this loss rule is no longer the default, it must be possible to name it beside a fence. Earlier entries of
    # the log keep their outcome.
    is_exclusive = group_version < GroupVersion.V0_4
    if is_exclusive and loss_rule == pb.Policy.LOSS_RULE_AVAILABILITY_FIRST and decides.fence_required:
        return "a primary that cannot be fenced would block the failover that `availability_first` asks for"
    return ""


RULES: Final[Mapping[str, Rule]] = {
    "downtime": _too_long,
    "cluster_name": _alias_taken,
    "server_key": _other_key_pinned,
    "join_token": _token_spent,
}
"""Rules by kind, besides `_contradiction` for policies; most kinds need none."""


MAX_ITEMS: Final = 100_000
"""Maximum number of items of one kind."""
MAX_ENDED: Final = 100
"""Maximum number of expired items that one entry deletes, so that no entry is expensive."""
POLICY: Final = "policy"
TRUST_KINDS: Final = frozenset({"role_binding", "bearer_token", "join_token", "certificate", "signer", "revocation"})
"""Kinds that decide which callers are accepted; see `trust`."""

type ItemKey = tuple[str, str]
"""Kind and key of an item."""
Outcome = tuple[tuple[Change, ...], Item | DomainError]
"""Changes of a command, and the item that it wrote or deleted, or why it was refused."""


class Registry:
    """The items, by kind and key.

    Attributes:
        revision: Log index of the last change since this member started; readers wait for a change of it.
        policy_revision: Log index of the last change of any policy, including its end; 0 = there never was one.
        trust_revision: Like `revision`, for the `TRUST_KINDS`.
    """

    def __init__(
        self, rows: Mapping[str, Iterable[Any]], group_version: Callable[[], int] = lambda: MIN_GROUP_VERSION
    ) -> None:
        self._group_version = group_version
        self._items: dict[str, dict[str, Item]] = defaultdict(dict)
        self._ends: list[tuple[int, str, str]] = []
        for row in rows.get(ITEMS, ()):
            self._insert(Item(*row))
        self.revision = self.trust_revision = 0
        self.policy_revision = max((index for name, index in rows.get(REVISIONS, ()) if name == POLICY), default=0)
        self._changes: ChangeIndex[ItemKey] = ChangeIndex()

    def get(self, kind: str, key: str) -> Item | None:
        return self._items[kind].get(key)

    def all(self, kind: str) -> tuple[Item, ...]:
        """Return the items of a kind, by key."""
        items = self._items[kind]
        return tuple(items[key] for key in sorted(items))

    def items(self) -> dict[ItemKey, Item]:
        return {(kind, key): item for kind, items in self._items.items() for key, item in items.items()}

    def policy_of(self, cluster_id: str, pending: Item | None = None) -> Policy:
        """Return the effective policy of a cluster (empty: the fleet), as if a `pending` policy were stored."""
        return effective_policy(self.policy_view(cluster_id, pending), cluster_id)

    def policy_view(self, cluster_id: str, pending: Item | None = None) -> shared.Registry:
        """Return the items that decide the policy of a cluster (empty: the fleet), with a `pending` policy."""
        items = filter(None, (self.get(POLICY, FLEET), self.get(POLICY, cluster_key(cluster_id)), pending))
        state = self.get("durability_state", cluster_id)
        return shared.Registry(
            policies={Scope.of(item.value): item.value for item in items},
            durability={} if state is None else {cluster_id: state.value},
            group_version=self._group_version(),
        )

    def cluster_named(self, alias: str) -> str | None:
        """Return the id of the cluster that has exactly this alias."""
        return next((item.key for item in self._items["cluster_name"].values() if item.value.alias == alias), None)

    def changed_since(self, revision: int) -> Sequence[ItemKey] | None:
        """Return what was written or deleted after a revision, in order; None = not all of it is remembered."""
        return self._changes.since(revision)

    def rows(self) -> dict[str, Sequence[Row]]:
        """Return the rows of both tables."""
        items = (item for of_kind in self._items.values() for item in of_kind.values())
        revisions: Sequence[Row] = ((POLICY, self.policy_revision),) if self.policy_revision else ()
        return {ITEMS: RowsOf(tuple(items), msgspec.structs.astuple), REVISIONS: revisions}

    @property
    def due_ms(self) -> int | None:
        """When the next item ends, Unix milliseconds; None = none does."""
        while self._ends and not self._is_current(*self._ends[0]):
            heapq.heappop(self._ends)
        return self._ends[0][0] if self._ends else None

    def end_due(self, index: int, now_ms: int) -> tuple[Change, ...]:
        """End expired items, the earliest first; those beyond `MAX_ENDED` remain for the next entries."""
        ended: list[Change] = []
        while len(ended) < MAX_ENDED and (due_ms := self.due_ms) is not None and due_ms <= now_ms:
            _, kind, key = heapq.heappop(self._ends)
            permanent = self._items[kind].pop(key).as_expired(index, now_ms)
            if permanent is None:
                ended.append(delete(ITEMS, (kind, key)))
            else:
                self._insert(permanent)
                ended.append(put(ITEMS, msgspec.structs.astuple(permanent)))
        return self._noted(index, tuple(ended))

    def write(self, index: int, now_ms: int, command: RegistryCommand) -> Outcome:
        """Carry out a command."""
        item = self._judge(index, now_ms, command)
        if isinstance(item, DomainError):
            return (), item
        if isinstance(command, PutItem):
            self._insert(item)
            return self._noted(index, (put(ITEMS, msgspec.structs.astuple(item)),)), item
        del self._items[item.kind][item.key]
        return self._noted(index, (delete(ITEMS, (item.kind, item.key)),)), item

    @property
    def declared_version(self) -> str:
        """Changes with each item that a fleet file can declare; see `shared.declared_version`."""
        items = (item for kind in shared.DECLARED_KINDS for item in self._items[kind].values())
        return shared.declared_version((item.kind, item.log_index, item.end_ms is not None) for item in items)

    def write_all(self, index: int, now_ms: int, command: WriteDeclarations) -> tuple[Change, ...]:
        """Write and delete items without checking them."""
        changes, origin = [], command.origin
        for write in command.items:
            if write.data is not None:
                item = Item(write.kind, write.key, write.data, now_ms, None, origin.owner, origin.reason, index, now_ms)
                self._insert(item)
                changes.append(put(ITEMS, msgspec.structs.astuple(item)))
            elif self._items[write.kind].pop(write.key, None) is not None:
                changes.append(delete(ITEMS, (write.kind, write.key)))
        return self._noted(index, tuple(changes))

    def copy(self) -> Registry:
        """Return a registry with the same items, in which writes can be tried."""
        trial = Registry({}, self._group_version)
        trial._items.update({kind: dict(items) for kind, items in self._items.items()})
        return trial

    def validate(self, now_ms: int, command: RegistryCommand) -> Item | DomainError:
        """Return the answer to a command, and change nothing. The item keeps its log index; 0 = it would be new."""
        held = self._held(now_ms, command)
        return self._judge(0 if held is None else held.log_index, now_ms, command)

    def gate(self, now_ms: int, command: RegisterRecovery) -> DomainError | None:
        """Return what blocks a recovery now, whatever was checked before its registration; None = nothing."""
        if command.policy_revision and command.policy_revision != self.policy_revision:
            return PolicyChanged(newest=self.policy_revision, offered=command.policy_revision)
        if not command.automatic:
            return None
        switch = self.get("setting", "recoveries")
        if switch is not None and switch.value.value == "off":
            return RecoveriesDisabled(switch.owner, switch.reason)
        for scope in (instance_key(command.failed_instance), cluster_key(command.cluster_id)):
            downtime = self.get("downtime", scope)
            if downtime is not None and downtime.end_ms is not None and downtime.active_at(now_ms):
                return Downtimed(scope, downtime.owner, downtime.reason, downtime.end_ms)
        return None

    def _judge(self, index: int, now_ms: int, command: RegistryCommand) -> Item | DomainError:
        """Return the item that a command writes or deletes, or why it is refused."""
        held = self._held(now_ms, command)
        held_index = 0 if held is None else held.log_index
        if command.expected_index not in (UNSET, held_index):
            return ItemChanged(command.kind, command.key, str(held_index))
        if isinstance(command, RemoveItem):
            return self.get(command.kind, command.key) or ItemUnknown(command.kind, command.key)
        item = _written_item(index, now_ms, command)
        if isinstance(item, DomainError):
            return item
        sets_degrade_after = item.kind == POLICY and item.value.degrade_after.ByteSize() > 0
        # Earlier entries of the log keep their outcome.
        if held is not None and held.kind in LAYERED_KINDS and self._group_version() >= GroupVersion.V0_5:
            item = _layered_item(held, item, command.mask)
        elif command.mask is not UNSET:
            item = _updated_item(held, item, command.mask)
        if isinstance(item, DomainError):
            return item
        if refusal := self.refusal(item, sets_degrade_after=sets_degrade_after):
            return refusal
        permanent = item.as_expired(index, now_ms)
        if permanent is None or command.duration_ms is not None:  # The command has changed no permanent value.
            return item
        return self.refusal(permanent, sets_degrade_after=False) or item

    def refusal(self, item: Item, *, sets_degrade_after: bool) -> DomainError | None:
        """Return why an item cannot be stored beside the others; None = it can."""
        # A stored value does not keep an operator from lowering the durability in an emergency.
        is_checked = sets_degrade_after and not item.value.instance
        if is_checked and not self.policy_of(item.value.cluster_id, item).as_intended().is_strict:
            return Contradiction("degrade_after", "needs a strict durability: also set the durability `strict`")
        rule, others = RULES.get(item.kind), self._items[item.kind]
        if item.kind == POLICY:
            refusal = _contradiction(item, others, self._group_version())
        else:
            refusal = None if rule is None else rule(item, others)
        if refusal is None and item.key not in others and len(others) >= MAX_ITEMS:
            return RegistryFull(item.kind, MAX_ITEMS)
        return refusal

    def _held(self, now_ms: int, command: RegistryCommand) -> Item | None:
        item = self.get(command.kind, command.key)
        if item is not None and item.ended_at(now_ms):
            return item.as_expired(item.log_index, now_ms)
        return item

    def _insert(self, item: Item) -> None:
        self._items[item.kind][item.key] = item
        if item.end_ms is not None:
            heapq.heappush(self._ends, (item.end_ms, item.kind, item.key))

    def _is_current(self, end_ms: int, kind: str, key: str) -> bool:
        item = self.get(kind, key)
        return item is not None and item.end_ms == end_ms

    def _noted(self, index: int, changes: tuple[Change, ...]) -> tuple[Change, ...]:
        if not changes:
            return ()
        self.revision = index
        for change in changes:
            self._changes.note((str(change.key[0]), str(change.key[1])), index)
            if change.key[0] in TRUST_KINDS:
                self.trust_revision = index
        if all(change.key[0] != POLICY for change in changes):
            return changes
        self.policy_revision = index
        return (*changes, put(REVISIONS, (POLICY, index)))


def _written_item(index: int, now_ms: int, command: PutItem) -> Item | DomainError:
    """Return the item that has only the fields of a command."""
    begin_ms = now_ms if command.begin_ms is None else command.begin_ms
    end_ms = command.end_ms
    if end_ms is None and command.duration_ms is not None:
        end_ms = begin_ms + command.duration_ms
    if end_ms is not None and end_ms <= max(begin_ms, now_ms):
        return Contradiction("end_time", "is not after the start, or has passed")
    owner, reason = command.origin.owner, command.origin.reason
    return Item(command.kind, command.key, command.data, begin_ms, end_ms, owner, reason, index, now_ms)


def _updated_item(held: Item | None, written: Item, mask: ItemMask) -> Item | DomainError:
    """Return the written item, with the parts of the stored one that are outside the mask."""
    if held is None:
        return written if mask.may_create else ItemUnknown(written.kind, written.key)
    new = fields_by_number(written.data)  # It has the fields of the key, too.
    kept = {number: data for number, data in fields_by_number(held.data).items() if number not in (*mask.numbers, *new)}
    # A lifetime that is meant for some fields must not end the others, such as a strict durability, or make them last.
    if kept and mask.numbers and mask.lifetime and (held.end_ms, written.end_ms) != (None, None):
        return Contradiction(
            "expire_after", f"a {written.kind} expires as a whole: also give its other fields, or replace it"
        )
    end_ms = written.end_ms if mask.lifetime else held.end_ms
    return msgspec.structs.replace(written, data=join_fields(kept | new), end_ms=end_ms)


def _layered_item(held: Item, written: Item, mask: ItemMask | UnsetType) -> Item | DomainError:
    """Return the result of a write in which a lifetime applies only to the written values; see `temporary`."""
    fields, permanent = split_layers(held.kind, held.data)
    new = fields_by_number(written.data)

    def build(fields: Fields, permanent: Permanent | None, end_ms: int | None) -> Item:
        data = join_layers(held.kind, fields, None if end_ms is None else permanent)
        return msgspec.structs.replace(written, data=data, end_ms=end_ms)

    if mask is not UNSET and not mask.numbers:  # Only the lifetime changes, which is then that of all values.
        return build(fields, permanent, written.end_ms if mask.lifetime else held.end_ms)
    if held.end_ms is None:
        permanent = Permanent(fields, held.owner, held.reason)
    if mask is UNSET:
        return build(new, permanent, written.end_ms)

    named = set(mask.numbers)
    key = new.keys() - named
    temporary = find_temporary_numbers(fields, permanent) - key
    fields = {number: data for number, data in fields.items() if number not in named} | new
    if written.end_ms is not None:
        if temporary - named:
            problem = f"the {held.kind} has other temporary values, which all end together: give them too"
            return Contradiction("expire_after", problem)
        return build(fields, permanent, written.end_ms)

    still_temporary = temporary - named if mask.lifetime else temporary
    if lasting := named - still_temporary:
        kept = {} if permanent is None else permanent.fields
        following = {number: data for number, data in kept.items() if number not in lasting}
        following |= {number: data for number, data in new.items() if number in lasting | key}
        permanent = Permanent(following, written.owner, written.reason) if following.keys() - key else None
    return build(fields, permanent, held.end_ms if still_temporary else None)
