"""The stored types stay compatible with every release. Never regenerate the schema of a published one."""

import json
from pathlib import Path
from typing import Annotated, Any, get_args

import pytest
from msgspec import defstruct

from services.consensus.core.state.commands import Command
from services.shared.group_version import GroupVersion
from tests.support.release_stores import STORES
from tests.support.stored_schema import Schema, breaking_changes, schema_of


@pytest.mark.parametrize("release", sorted(STORES.iterdir()), ids=lambda directory: directory.name)
def test_stored_types_are_compatible(release: Path) -> None:
    released = json.loads((release / "schema.json").read_bytes())
    assert list(breaking_changes(released, schema_of())) == []


def test_no_command_is_tagged_with_the_name_of_its_class() -> None:
    assert [kind for kind in get_args(Command) if kind.__struct_config__.tag == kind.__name__] == []


HOST, PORT = ("host", str, ""), ("port", int, 0)


def schema(*fields: Any, name: str = "Server", tag: str = "server") -> Schema:
    return schema_of({"cluster": defstruct(name, fields, tag=tag, array_like=True)}, group_version=1)


@pytest.mark.parametrize(
    ("changed", "breaks"),
    [
        pytest.param(schema(HOST, PORT, name="Instance"), False, id="class-renamed"),
        pytest.param(schema(HOST, PORT, ("zone", Annotated[str, GroupVersion.V0_2], "")), False, id="field-added"),
        pytest.param(schema(HOST, PORT, ("zone", Annotated[str, GroupVersion.V0_1], "")), True, id="old-version"),
        pytest.param(schema(HOST, PORT, ("zone", str, "")), True, id="no-version"),
        pytest.param(schema(HOST, PORT, tag="instance"), True, id="tag-changed"),
        pytest.param(schema(PORT, HOST), True, id="fields-swapped"),
        pytest.param(schema(HOST), True, id="field-removed"),
        pytest.param(schema(HOST, ("port", float, 0)), True, id="type-changed"),
        pytest.param(schema(HOST, ("port", int, 3306)), True, id="default-changed"),
    ],
)
def test_change_is_classified(changed: Schema, breaks: bool) -> None:
    assert any(breaking_changes(schema(HOST, PORT), changed)) == breaks
