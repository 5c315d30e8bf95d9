"""Every value survives the way to its message and back, whatever its fields contain."""

from collections.abc import Callable
from random import Random
from typing import Any

import pytest

from services.shared.topology.convert import (
    cluster_from_proto,
    cluster_to_proto,
    instance_from_proto,
    instance_to_proto,
    reading_update_from_proto,
    reading_update_to_proto,
)
from services.shared.topology.instance import Instance
from services.shared.topology.reading_update import ReadingUpdate
from services.shared.topology.snapshot import Cluster
from tests.support.random_values import random_value


@pytest.mark.parametrize(
    ("kind", "to_proto", "from_proto"),
    [
        (Instance, instance_to_proto, instance_from_proto),
        (ReadingUpdate, reading_update_to_proto, reading_update_from_proto),
        (Cluster, cluster_to_proto, cluster_from_proto),
    ],
)
def test_a_value_survives_the_round_trip(
    kind: type, to_proto: Callable[[Any], Any], from_proto: Callable[[Any], Any]
) -> None:
    for seed in range(200):
        value = random_value(kind, Random(seed))
        message = to_proto(value)
        assert from_proto(type(message).FromString(message.SerializeToString())) == value, f"seed {seed}"
