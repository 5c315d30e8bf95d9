"""The version of the group: one for all, from one log index on (A3)."""

import pytest

from services.consensus.core.errors import VersionNotSupported
from services.consensus.core.state.commands import (
    ClusterMember,
    RaiseGroupVersion,
    Role,
    UnknownCommand,
    UpdateCluster,
    require_readable,
)
from services.consensus.core.state.machine import Machine
from services.consensus.core.state.rows import GROUP_VERSIONS
from services.shared.runtime.errors import UpgradeUnfinished
from tests.support.machine_script import Script


def test_version_grows_and_never_falls() -> None:
    script = Script(Machine(max_group_version=4))
    assert script.machine.group.version == 4
    assert script.apply(RaiseGroupVersion(4)) == 4
    assert script.apply(RaiseGroupVersion(4)) == 4
    assert script.apply(RaiseGroupVersion(3)) == VersionNotSupported(3, newest=4, present=4)
    assert script.restarted().machine.group.version == 4


def test_member_that_does_not_speak_the_version_halts_before_it_applies_it() -> None:
    script = Script(Machine(max_group_version=3))
    with pytest.raises(UnknownCommand):
        script.apply(RaiseGroupVersion(4))
    assert script.index == 0


def test_older_group_uses_version_4_and_keeps_the_rows_of_its_log() -> None:
    script = Script()
    assert script.machine.group.rows() == {GROUP_VERSIONS: ()}
    for version in 2, 3, 4:
        assert script.apply(RaiseGroupVersion(version)) == version
        for machine in script.machine, script.restarted().machine:
            assert machine.group.version == 4
            assert machine.group.rows() == {GROUP_VERSIONS: ((1, version, script.index),)}


def test_field_of_an_inactive_version_is_not_proposed() -> None:
    command = UpdateCluster(1, "c", 0, (ClusterMember("uuid", "db:3306", Role.REPLICA, starts_read_only=True),))
    require_readable(command, 4)
    with pytest.raises(UpgradeUnfinished, match="finish the upgrade first"):
        require_readable(command, 3)


def test_command_that_followers_could_not_decode_is_not_proposed() -> None:
    with pytest.raises(UnknownCommand):
        require_readable(RaiseGroupVersion("2"), 1)  # type: ignore[arg-type]
