"""A field that a release has added changes no byte until it is used (A4)."""

from typing import Annotated

import pytest
from msgspec import UNSET, Struct, UnsetType, msgpack

from services.consensus.core.state.added_fields import used_fields, without_unused_fields
from services.shared.group_version import GroupVersion


class Note(Struct, frozen=True, array_like=True):
    name: str = ""
    weight: Annotated[int, GroupVersion.V0_2] = 0
    zones: Annotated[tuple[str, ...], GroupVersion.V0_2] = ()


class Update(Struct, frozen=True):
    notes: tuple[Note, ...] = ()
    extra: Annotated[Note | UnsetType | None, GroupVersion.V0_2] = UNSET
    forced: Annotated[bool, GroupVersion.V0_2] = False


@pytest.mark.parametrize(
    ("update", "stored", "used"),
    [
        pytest.param(Update((Note(),)), {"notes": [[""]]}, [], id="unused"),
        pytest.param(Update(forced=True), {"notes": [], "forced": True}, ["forced"], id="in-a-map"),
        pytest.param(Update(extra=None), {"notes": [], "extra": None}, ["extra"], id="none-is-a-value"),
        pytest.param(Update((Note(weight=2),)), {"notes": [["", 2]]}, ["weight"], id="in-an-array"),
        pytest.param(Update((Note(zones=("a",)),)), {"notes": [["", 0, ["a"]]]}, ["zones"], id="after-an-unused-one"),
    ],
)
def test_only_used_fields_are_stored(update: Update, stored: object, used: list[str]) -> None:
    data = msgpack.encode(without_unused_fields(update))
    assert data == msgpack.encode(stored)
    assert msgpack.decode(data, type=Update) == update
    assert [name for name, _ in used_fields(update)] == used
