"""Requests about items of the registry, validated and converted to commands. Pure.

The fields of a request have the names of the fields of its item, so one function reads the requests of all kinds. Rules
that depend on time or on stored items, and the merge of an update, are in `core/state/registry.py`.

A new kind of item needs:

- in `protos/`, its message, a field in `RegistryItem`, and its methods in `RegistryService`;
- an entry in `KINDS` below;
- the roles that may call the methods, in `services/shared/runtime/security/roles.py`, and if their requests name one
  server or cluster, an entry in `authorization.py` there;
- a field in `services/shared/registry/items.py`, if the other services use it;
- its commands in `services/ctl/commands/registry/`, and their output in `services/ctl/views/registry.py`.
"""

import re
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, partial
from typing import Any, Final

from google.protobuf.duration_pb2 import Duration
from google.protobuf.message import Message
from google.protobuf.timestamp_pb2 import Timestamp
from msgspec import UNSET, UnsetType
from primacy.consensus.v1 import registry_pb2 as pb
from primacy.consensus.v1 import state_pb2

from services.consensus.api.convert import MAX_TEXT, nanoseconds_to_proto, text_from_request
from services.consensus.core.state.commands import ItemMask, ItemWrite, Origin, PutItem, RemoveItem
from services.consensus.core.state.registry import (
    FLEET,
    MAX_DOWNTIME_MS,
    MESSAGES,
    Item,
    cluster_key,
    instance_key,
)
from services.shared.registry.labels import check_labels, parse_labels
from services.shared.registry.policy import invalid_fields
from services.shared.registry.settings import setting_refusal
from services.shared.runtime.errors import InvalidField, parse_all
from services.shared.runtime.rpc.requests import (
    SERVER_FIELDS,
    fields_from_request,
    key_from_request,
    uuid_from_request,
    words_from_request,
)
from services.shared.runtime.security.roles import ROLE_URI, Grant, Role, carried, typed
from services.shared.runtime.security.trust import member_id_of
from services.shared.topology.instance import why_invalid_alias

MAX_REASON: Final = 1_000
DAY_MS: Final = 24 * 3_600 * 1_000
MAX_EXPIRY_MS: Final = 10 * MAX_DOWNTIME_MS
_SHORT_MS: Final = 10 * 60 * 1_000
"""Default duration of downtimes: forgotten ones end soon."""


def _accept(_: Any) -> None:
    """Accept every item whose fields are valid."""


@dataclass(frozen=True, slots=True)
class Kind:
    """One kind of item.

    Attributes:
        name: Its field in `RegistryItem`.
        key: Fields that identify an item among those of its kind; every request about an item sets them.
        required: Further fields that every item has.
        reason_required: A write needs a reason, unless it is a dry run: a person gives one after seeing the plan.
        duration_ms: Duration if a request names none; None = without end.
        max_ms: Maximum duration.
        longest_text: Maximum number of characters of a text.
        check: Raises `InvalidField` for an invalid value among the fields that a write sets.
    """

    name: str
    key: tuple[str, ...]
    required: tuple[str, ...] = ()
    reason_required: bool = False
    duration_ms: int | None = None
    max_ms: int = MAX_EXPIRY_MS
    longest_text: int = MAX_TEXT
    check: Callable[[Any], None] = _accept

    @property
    def numbers(self) -> dict[str, int]:
        """The numbers of the fields that an update can change, by name."""
        return {
            field.name: field.number
            for field in MESSAGES[self.name].DESCRIPTOR.fields
            if field.name not in Item.FROM_LOG and _oneof_or_name(field) not in self.key
        }


def _oneof_or_name(field: Any) -> str:
    return str((field.containing_oneof or field).name)


def _check_policy(policy: pb.Policy) -> None:
    if violations := [(f"policy.{name}", problem) for name, problem in invalid_fields(policy)]:
        raise InvalidField(*violations[0], tuple(violations[1:]))


def _check_cluster_name(name: pb.ClusterName) -> None:
    if problem := why_invalid_alias(name.alias):
        raise InvalidField("alias", problem)


def _check_cluster_labels(item: pb.ClusterLabels) -> None:
    check_labels(parse_labels(item.labels))


def _check_setting(setting: pb.Setting) -> None:
    refusal = setting_refusal(setting.name, setting.value)
    if refusal is not None:
        raise InvalidField("name" if refusal.about_name else "value", refusal.reason)


def _check_role_binding(binding: pb.RoleBinding) -> None:
    if binding.principal.startswith((typed("token:"), typed(ROLE_URI))):
        raise InvalidField("principal", "names a token or a role; a token has the role with which it was created")
    if not binding.roles:
        raise InvalidField("roles", "is empty; delete the binding instead")
    for role in binding.roles:
        _check_role(role, "roles")


def _check_token(token: pb.BearerToken) -> None:
    _check_role(token.role, "role")
    _check_digest(token.digest, "digest")


def _check_role(role: str, path: str) -> None:
    try:
        Grant.of_person(role)
    except ValueError as error:
        raise InvalidField(path, str(error)) from None


def _check_digest(digest: str, path: str) -> None:
    if re.fullmatch("[0-9a-f]{64}", digest) is None:
        raise InvalidField(path, "is not a SHA-256 in 64 small hexadecimal digits")


KINDS: Final[Mapping[str, Kind]] = {
    kind.name: kind
    for kind in (
        Kind("downtime", ("scope",), reason_required=True, duration_ms=_SHORT_MS, max_ms=MAX_DOWNTIME_MS),
        Kind("promotion_rule", ("instance",), required=("rule",)),
        Kind("instance_site", ("instance",), required=("site",)),
        Kind("tag", ("instance", "name")),
        Kind("server_key", ("instance",), required=("fingerprint",)),
        Kind("durability_state", ("cluster_id",)),
        Kind("known_router", ("router",)),
        Kind("known_agent", ("instance",)),
        Kind("join_token", ("digest",), duration_ms=DAY_MS // 24, max_ms=DAY_MS),
        Kind("role_binding", ("principal",), required=("roles",), check=_check_role_binding),
        Kind("bearer_token", ("holder",), required=("digest", "role"), duration_ms=365 * DAY_MS, check=_check_token),
        Kind("revocation", ("key_id",), check=lambda revocation: _check_digest(revocation.key_id, "key_id")),
        Kind("certificate", ("key_id",)),
        Kind("signer", ("key_id",)),
        Kind("pool", ("name",)),
        Kind("cluster_name", ("cluster_id",), required=("alias",), check=_check_cluster_name),
        Kind("cluster_labels", ("cluster_id",), required=("labels",), check=_check_cluster_labels),
        Kind("policy", ("scope",), reason_required=True, check=_check_policy),
        Kind(
            "setting",
            ("name",),
            required=("value",),
            reason_required=True,
            longest_text=MAX_REASON,
            check=_check_setting,
        ),
    )
}


MAX_POOL: Final = 1_000
_MAX_PATTERNS: Final = 100
_MAX_TIME_MS: Final = 221_845_392_000_000
"""The year 9000: an end that is computed from it is still a valid timestamp. An invalid one would break every list."""
_NAME: Final = re.compile(r"[a-z][a-z0-9_.-]*")
_ETAG: Final = re.compile(r"[0-9]{1,18}")
_PAGING: Final = frozenset({"page_size", "page_token", "consistency", "min_index"})


def put_from_request(kind: Kind, request: Any) -> PutItem:
    """Return the command of a request that writes an item, or raise `InvalidField`."""
    begin, end = _given(request, "begin_time"), _given(request, "end_time")
    duration = _given(request, "duration") or _given(request, "expire_after")
    if end is not None and duration is not None:
        raise InvalidField("duration", "excludes `end_time`")
    name = "duration" if hasattr(request, "duration") else "expire_after"
    changed = _changed_fields(kind, request)
    parts = parse_all(
        origin=lambda: _origin(request, reason_required=kind.reason_required and not request.validate_only),
        item=lambda: _checked_item(kind, request, changed),
        mask=lambda: _mask(kind, request, changed),
        expected_index=lambda: _expected_index(kind, request),
        begin_ms=lambda: None if begin is None else _time_ms(begin, "begin_time"),
        end_ms=lambda: None if end is None else _time_ms(end, "end_time"),
        duration_ms=lambda: kind.duration_ms if duration is None else _duration_ms(duration, name, kind.max_ms),
    )
    return PutItem(
        parts["origin"],
        kind.name,
        key_of(kind, parts["item"]),
        parts["item"].SerializeToString(deterministic=True),
        parts["begin_ms"],
        parts["end_ms"],
        parts["duration_ms"],
        parts["mask"],
        parts["expected_index"],
    )


def _changed_fields(kind: Kind, request: Any) -> set[str] | None:
    """Return the fields of its item that a request changes (AIP-134); None = it replaces the item."""
    if not hasattr(request, "update_mask") or "*" in request.update_mask.paths:
        return None
    source, _ = _source(kind, request)
    changed = kind.numbers.keys() & (request.update_mask.paths or [field.name for field, _ in source.ListFields()])
    if "loss_rule" in changed and source.loss_rule != pb.Policy.LOSS_RULE_BOUNDED:
        changed.add("max_lost_transactions")  # The limit is a part of that rule.
    return changed


def _checked_item(kind: Kind, request: Any, changed: Collection[str] | None) -> Any:
    """Return the item with its key and the fields that a request changes; a required one cannot be cleared."""
    required = [name for name in kind.required if changed is None or name in changed]
    ignored = () if changed is None else kind.numbers.keys() - changed
    item = item_from_request(kind, request, (*kind.key, *required), ignored)
    if changed is None or changed:
        kind.check(item)
    return item


def _mask(kind: Kind, request: Any, changed: set[str] | None) -> ItemMask | UnsetType:
    paths = request.update_mask.paths if hasattr(request, "update_mask") else ()
    changeable = [*kind.numbers, *(["expire_after"] if hasattr(request, "expire_after") else [])]
    # A mask that was derived from a whole item may name its key and the fields of the log, which change nothing.
    known = {"*", *changeable, *MESSAGES[kind.name].DESCRIPTOR.fields_by_name}
    if foreign := [path for path in paths if path not in known]:
        raise InvalidField("update_mask", f"contains {foreign[0][:MAX_TEXT]!r}, which is no field of the {kind.name}")
    if changed is None:
        return UNSET
    lifetime = _given(request, "expire_after") is not None or not {"expire_after", "expire_time"}.isdisjoint(paths)
    if not changed and not lifetime:
        if paths:
            raise InvalidField("update_mask", f"names no field that can be changed, such as `{changeable[0]}`")
        if kind.required:
            raise InvalidField(kind.required[0], "is required")
        if kind.name == "policy":
            raise InvalidField("policy", "sets nothing; to clear a field, name it in `update_mask`")
    return ItemMask(tuple(sorted(kind.numbers[name] for name in changed)), lifetime, changed >= set(kind.required))


def _expected_index(kind: Kind, request: Any) -> int | UnsetType:
    source, path = _source(kind, request)
    etag = getattr(source, "etag", "")
    if etag and _ETAG.fullmatch(etag) is None:
        raise InvalidField(f"{path}etag", "is not the etag of an item")
    return int(etag) if etag else UNSET


def remove_from_request(kind: Kind, request: Any) -> RemoveItem:
    """Return the command of a request that deletes an item, or raise `InvalidField`."""
    parts = parse_all(
        origin=lambda: _origin(request),
        item=lambda: item_from_request(kind, request, kind.key),
        expected_index=lambda: _expected_index(kind, request),
    )
    return RemoveItem(parts["origin"], kind.name, key_of(kind, parts["item"]), parts["expected_index"])


def write_from_request(request: state_pb2.DeclaredItem) -> ItemWrite:
    """Return the write or deletion of a whole item, checked like the request for it alone; or raise `InvalidField`."""
    kind = KINDS[request.item.WhichOneof("item") or ""]
    if request.remove:
        return ItemWrite(kind.name, key_of(kind, item_from_request(kind, request.item, kind.key)), None)
    item = _checked_item(kind, request.item, None)
    return ItemWrite(kind.name, key_of(kind, item), item.SerializeToString(deterministic=True))


def redeem_from_request(request: state_pb2.RedeemJoinTokenRequest, stored: Item) -> PutItem:
    """Return the command that binds a join token to a key, or raise `InvalidField`."""
    token = pb.JoinToken.FromString(stored.data)
    _check_digest(request.key_id, "key_id")
    token.key_id = request.key_id
    if (kind := request.WhichOneof("issued")) and getattr(request, kind).key_id != request.key_id:
        raise InvalidField(f"{kind}.key_id", "is not the key for which the token is redeemed")
    # A stolen node could otherwise attach a second signer to another member, which would outlast its own removal.
    if kind == "signer" and request.signer.member_id != member_id_of(request.key_id):
        raise InvalidField("signer.member_id", "is not the one that follows from the key")
    origin = Origin(uuid_from_request(request.request_id, "request_id"), stored.owner)
    data = token.SerializeToString(deterministic=True)
    return PutItem(origin, stored.kind, stored.key, data, stored.begin_ms, stored.end_ms)


def record_from_request(issued: pb.IssuedCertificate | pb.NodeSigner, origin: Origin) -> PutItem:
    """Return the command that records what a node has signed, or raise `InvalidField`."""
    _check_digest(issued.key_id, "key_id")
    if isinstance(issued, pb.NodeSigner):
        node = _text(issued.node, "node", required=False, longest=MAX_TEXT)
        signer = pb.NodeSigner(
            key_id=issued.key_id, node=node, member_id=issued.member_id, certificate=issued.certificate
        )
        return PutItem(origin, "signer", issued.key_id, signer.SerializeToString(deterministic=True))
    names = _patterns(issued.names, "names")
    if [grant.role is Role.NODE for grant in carried(map(typed, names))] != [False]:
        raise InvalidField("names", "must contain the role of a user, an agent or a router")
    certificate = pb.IssuedCertificate(key_id=issued.key_id, names=names, issuer_key_id=issued.issuer_key_id)
    data, end_ms = certificate.SerializeToString(deterministic=True), _time_ms(issued.expire_time, "expire_time")
    return PutItem(origin, "certificate", issued.key_id, data, end_ms=end_ms)


def filter_from_request(request: Any) -> Callable[[Item], bool]:
    """Return the filter of a list request: items must equal it in all fields that it sets. May raise `InvalidField`."""
    given = fields_from_request(request)
    names = [field.name for field, _ in request.ListFields() if field.name not in _PAGING]
    wanted = {"cluster_id" if name == "cluster" else name: str(given[name]) for name in names}

    def selects(item: Item) -> bool:
        value = item.value
        if "instance" in wanted and item.kind == "pool":
            return wanted["instance"] in value.instances
        return all(getattr(value, name) == expected for name, expected in wanted.items())

    return selects


def item_from_request(kind: Kind, request: Any, required: Collection[str], ignored: Collection[str] = ()) -> Any:
    """Return the item that a request describes, in its canonical form, or raise `InvalidField`."""
    source, path = _source(kind, request)
    given = {field.name for field, _ in source.ListFields()} - Item.FROM_LOG.union(ignored)
    parsers = {
        name: partial(
            _canonical,
            field,
            getattr(source, in_request),
            path + in_request,
            kind.longest_text,
            required=name in required,
        )
        for name, in_request, field in _list_fields(kind.name, cluster_field(source))
        if in_request in given or name in required
    }
    if "scope" in required and source.WhichOneof("scope") is None:
        parsers = {"scope": partial(_refuse_missing_scope, kind, whole=source is not request), **parsers}
    return MESSAGES[kind.name](**parse_all(**parsers))


@cache
def _list_fields(kind: str, cluster: str) -> Sequence[tuple[str, str, Any]]:
    """Return the name of each field of an item, its name in a request that calls the cluster so, and the field."""
    fields = MESSAGES[kind].DESCRIPTOR.fields
    return [(field.name, cluster if field.name == "cluster_id" else field.name, field) for field in fields]


def cluster_field(message: Any) -> str:
    """Return the field that names a cluster: `cluster` in a request, `cluster_id` in an item such as a policy."""
    fields = message.DESCRIPTOR.fields_by_name
    return "cluster" if "cluster" in fields and "cluster_id" not in fields else "cluster_id"


def _source(kind: Kind, request: Any) -> tuple[Any, str]:
    """Return the message that has the fields of the item, and the prefix of their paths."""
    whole = kind.name in request.DESCRIPTOR.fields_by_name  # As in `SetPolicyRequest`; others have the fields.
    return (getattr(request, kind.name), f"{kind.name}.") if whole else (request, "")


def _refuse_missing_scope(kind: Kind, *, whole: bool) -> Any:
    if whole:
        raise InvalidField(kind.name, "requires a scope: the fleet, a cluster or an instance")
    raise InvalidField("instance", "is required, or `cluster`")


def key_of(kind: Kind, item: Any) -> str:
    """Return the key of a canonical item among those of its kind."""
    return " ".join(_key_part(getattr(item, name, item)) for name in kind.key)


def subjects_of(item: Any) -> tuple[list[str], str]:
    """Return the instances and the cluster that an item is about."""
    instances = (getattr(item, "instance", ""), *getattr(item, "instances", ()))
    return [instance for instance in instances if instance], getattr(item, "cluster_id", "")


def _key_part(value: Any) -> str:
    match value:
        case str():
            return value
        case _ if value.instance:  # An item with a scope.
            return instance_key(value.instance)
        case _:
            return cluster_key(value.cluster_id) if value.cluster_id else FLEET


def _canonical(field: Any, value: Any, path: str, longest: int = MAX_REASON, *, required: bool = False) -> Any:
    """Return the canonical form of a value, so that equal items have equal bytes."""
    match value:
        case str() if field.name in SERVER_FIELDS:
            return str(key_from_request(value, path))
        case Duration():
            return nanoseconds_to_proto(_duration_ms(value, path) * 1_000_000 if value.ToNanoseconds() else 0)
        case bool():
            return value or field.name == "fleet"
        case str() if field.name == "cluster_id":
            return uuid_from_request(value, path)  # The servicer has replaced a name.
        case str() if field.name == "principal":
            return typed(_text(value, path, longest=MAX_TEXT))
        case str() if field.name == "name":
            return _name(value, path)
        case str():
            return _text(value, path, required=required, longest=longest)
        case _ if field.name in SERVER_FIELDS:
            return _instances(value, path)
        case _ if field.is_repeated and field.message_type is not None:  # Only nodes write these.
            return list(value)
        case _ if field.is_repeated:
            return _patterns(value, path)
        case _ if field.enum_type is not None:
            known = {enum_value.number: enum_value.name for enum_value in field.enum_type.values if enum_value.number}
            if value not in known:
                raise InvalidField(path, f"is not one of {', '.join(known.values())}")
            return value
        case _:
            return value


def _instances(endpoints: Sequence[str], path: str) -> list[str]:
    if len(endpoints) > MAX_POOL:
        raise InvalidField(path, f"has more than {MAX_POOL} instances")
    return sorted({str(key_from_request(endpoint, path)) for endpoint in endpoints})


def _patterns(patterns: Sequence[str], path: str) -> list[str]:
    if len(patterns) > _MAX_PATTERNS:
        raise InvalidField(path, f"has more than {_MAX_PATTERNS} patterns")
    return [_text(pattern, path, longest=MAX_TEXT) for pattern in patterns]


def _name(text: str, path: str) -> str:
    name = text_from_request(text, path)
    if _NAME.fullmatch(name) is None:
        raise InvalidField(path, "must begin with a small letter and have only small letters, digits, `_`, `-` and `.`")
    return name


def _text(text: str, path: str, *, required: bool = True, longest: int = MAX_REASON) -> str:
    return words_from_request(text_from_request(text, path, required=required, longest=longest), path, longest)


def _given(request: Message, name: str) -> Any:
    """Return a message field of a request; None if the request does not have or does not set it."""
    known = name in request.DESCRIPTOR.fields_by_name
    return getattr(request, name) if known and request.HasField(name) else None


def _origin(request: Any, *, reason_required: bool = False) -> Origin:
    return Origin(
        **parse_all(
            request_id=lambda: uuid_from_request(request.request_id, "request_id"),
            owner=lambda: _text(request.owner, "owner", longest=MAX_TEXT),
            reason=lambda: _text(request.reason, "reason", required=reason_required),
        )
    )


def _duration_ms(duration: Duration, path: str, longest: int = MAX_EXPIRY_MS) -> int:
    milliseconds = duration.seconds * 1_000 + duration.nanos // 1_000_000
    if not 0 < milliseconds <= longest:
        raise InvalidField(path, f"is not between 1 ms and {longest // DAY_MS} days")
    return milliseconds


def _time_ms(stamp: Timestamp, path: str) -> int:
    unix_ms = stamp.seconds * 1_000 + stamp.nanos // 1_000_000
    if not 0 < unix_ms <= _MAX_TIME_MS:
        raise InvalidField(path, "is not between the years 1970 and 9000")
    return unix_ms
