"""Keeps the permanent values of an item while it has temporary ones, so that they return when it expires.

A temporary item has all values that are in force, and in its field `permanent` the item that follows it. A value is
temporary if these two differ in it. As everywhere in the registry, fields are joined and not encoded again.
"""

from typing import Final, NamedTuple, Self

from primacy.consensus.v1 import registry_pb2 as pb

from services.consensus.core.state.encoded_fields import encode_field, fields_by_number, join_fields, payload_of

type Fields = dict[int, bytes]

_NUMBERS: Final = {
    "policy": (pb.Policy.PERMANENT_FIELD_NUMBER, pb.Policy.WRITTEN_FIELD_NUMBER),
    "promotion_rule": (pb.InstancePromotionRule.PERMANENT_FIELD_NUMBER, pb.InstancePromotionRule.WRITTEN_FIELD_NUMBER),
    "pool": (pb.Pool.PERMANENT_FIELD_NUMBER, pb.Pool.WRITTEN_FIELD_NUMBER),
}
"""The numbers of the fields `permanent` and `written`, by kind."""
LAYERED_KINDS: Final = frozenset(_NUMBERS)


class Permanent(NamedTuple):
    """The permanent values of an item with its key, and the author and reason of their last change."""

    fields: Fields
    owner: str
    reason: str

    @classmethod
    def decode(cls, kind: str, record: bytes) -> Self:
        fields = fields_by_number(payload_of(record))
        written = pb.Written.FromString(payload_of(fields.pop(_NUMBERS[kind][1])))
        return cls(fields, written.owner, written.reason)


def split_layers(kind: str, data: bytes) -> tuple[Fields, Permanent | None]:
    """Return the fields in force of a temporary item, and what follows it; None = it is deleted."""
    fields = fields_by_number(data)
    record = fields.pop(_NUMBERS[kind][0], None)
    return fields, None if record is None else Permanent.decode(kind, record)


def join_layers(kind: str, fields: Fields, permanent: Permanent | None) -> bytes:
    """Return the encoded item; the reverse of `split_layers`."""
    if permanent is None:
        return join_fields(fields)
    permanent_number, written_number = _NUMBERS[kind]
    written = encode_field(pb.Written.OWNER_FIELD_NUMBER, permanent.owner.encode())
    written += encode_field(pb.Written.REASON_FIELD_NUMBER, permanent.reason.encode())
    following = join_fields(permanent.fields | {written_number: encode_field(written_number, written)})
    return join_fields(fields | {permanent_number: encode_field(permanent_number, following)})


def find_temporary_numbers(fields: Fields, permanent: Permanent | None) -> set[int]:
    """Return the numbers of the fields that change at the expiry."""
    following = {} if permanent is None else permanent.fields
    return {number for number in fields.keys() | following.keys() if fields.get(number) != following.get(number)}
