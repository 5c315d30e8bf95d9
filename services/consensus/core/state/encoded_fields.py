"""Splits an encoded protobuf message into its fields, so that messages are merged without being encoded again.

The result depends neither on the version of protobuf nor on the fields that this release knows (A4). The format is
described in https://protobuf.dev/programming-guides/encoding/.
"""

from collections.abc import Mapping
from typing import Final

_VARINT: Final = 0
_LENGTH_DELIMITED: Final = 2
_FIXED_SIZES: Final = {1: 8, 5: 4}
"""Bytes by wire type."""


def fields_by_number(data: bytes) -> dict[int, bytes]:
    """Return the records of each field of a valid proto3 message, with their tags."""
    fields: dict[int, bytes] = {}
    start = 0
    while start < len(data):
        tag, end = _varint(data, start)
        number, wire_type = divmod(tag, 8)
        if wire_type == _VARINT:
            _, end = _varint(data, end)
        elif wire_type == _LENGTH_DELIMITED:
            length, end = _varint(data, end)
            end += length
        else:
            end += _FIXED_SIZES[wire_type]
        fields[number] = fields.get(number, b"") + data[start:end]
        start = end
    return fields


def join_fields(fields: Mapping[int, bytes]) -> bytes:
    """Return the message with these records; the reverse of `fields_by_number`."""
    return b"".join(data for _, data in sorted(fields.items()))


def encode_field(number: int, payload: bytes) -> bytes:
    """Return the record of a text or a message."""
    return _encode_varint(8 * number + _LENGTH_DELIMITED) + _encode_varint(len(payload)) + payload


def payload_of(record: bytes) -> bytes:
    """Return the text or message of one record; the reverse of `encode_field`."""
    _, end = _varint(record, 0)
    _, end = _varint(record, end)
    return record[end:]


def _encode_varint(number: int) -> bytes:
    rest, lowest = divmod(number, 0x80)
    return bytes([lowest | 0x80]) + _encode_varint(rest) if rest else bytes([lowest])


def _varint(data: bytes, start: int) -> tuple[int, int]:
    """Return the number at an offset, and the offset after it."""
    last = start
    while data[last] & 0x80:
        last += 1
    return sum((byte & 0x7F) << 7 * place for place, byte in enumerate(data[start : last + 1])), last + 1
