"""The version of the group: one for all, from one log index on (A3)."""

from __future__ import annotations

import pytest

from services.consensus.core.errors import VersionNotSupported
from services.consensus.core.state.commands import EndDue, RaiseGroupVersion, UnknownCommand, require_readable
from services.consensus.core.state.machine import Machine
from services.shared.runtime.errors import UpgradeUnfinished
from tests.support.machine_script import Script


def test_version_grows_and_never_falls() -> None:
    script = Script(Machine(max_group_version=3))
    assert script.machine.group.version == 1
    assert script.apply(RaiseGroupVersion(3)) == 3
    assert script.apply(RaiseGroupVersion(3)) == 3
    assert script.apply(RaiseGroupVersion(2)) == VersionNotSupported(2, newest=3, present=3)
    assert script.restarted().machine.group.version == 3


def test_member_that_does_not_speak_the_version_halts_before_it_applies_it() -> None:
    script = Script(Machine(max_group_version=1))
    with pytest.raises(UnknownCommand):
        script.apply(RaiseGroupVersion(2))
    assert script.index == 0


def test_command_of_an_inactive_version_is_neither_proposed_nor_applied() -> None:
    command, script = EndDue(version=2), Script()
    require_readable(command, 2)
    with pytest.raises(UpgradeUnfinished, match="finish the upgrade first"):
        require_readable(command, 1)
    with pytest.raises(UnknownCommand):
        script.apply(command)
    assert script.index == 0


def test_command_that_followers_could_not_decode_is_not_proposed() -> None:
    with pytest.raises(UnknownCommand):
        require_readable(RaiseGroupVersion("2"), 1)  # type: ignore[arg-type]
