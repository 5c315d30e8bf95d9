"""The mapper refuses values and messages that differ, and accepts enum values of a later version."""

import enum
from dataclasses import dataclass

import pytest
from primacy.topology.v1 import topology_pb2 as pb

from services.shared.mapping import enum_mapping, mapping


@dataclass(frozen=True)
class PositionOnly:
    position: int


class Flavor(enum.Enum):
    MYSQL = 1


class FlavorOfNobody(enum.Enum):
    ORACLE = 1


def test_a_field_that_only_one_side_has_is_refused() -> None:
    with pytest.raises(TypeError, match=r"differ in file"):
        mapping(PositionOnly, pb.BinlogPosition)


def test_a_field_may_be_left_out_on_purpose() -> None:
    to_proto, from_proto = mapping(PositionOnly, pb.BinlogPosition, without=["file"])
    assert to_proto(PositionOnly(4)) == pb.BinlogPosition(position=4)
    assert from_proto(pb.BinlogPosition(file="binlog.1", position=4)) == PositionOnly(4)


def test_an_enum_member_without_a_number_is_refused() -> None:
    with pytest.raises(TypeError, match="lacks ORACLE"):
        enum_mapping(FlavorOfNobody, pb.Flavor.DESCRIPTOR)


def test_an_enum_value_of_a_later_version_becomes_the_default() -> None:
    to_proto, from_proto = enum_mapping(Flavor, pb.Flavor.DESCRIPTOR)
    assert (from_proto(1), from_proto(99), to_proto(None)) == (Flavor.MYSQL, None, 0)
