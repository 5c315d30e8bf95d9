"""The version of the group: one for all, from one log index on (A3)."""

from __future__ import annotations

import pytest

from services.consensus.core.errors import VersionNotSupported
from services.consensus.core.state.commands import RaiseGroupVersion, UnknownCommand
from services.consensus.core.state.machine import Machine, Mark
from services.consensus.core.state.rows import GROUP_VERSIONS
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


def test_command_of_a_version_the_group_does_not_speak_yet_changes_nothing() -> None:
    below_the_first = Machine(Mark(), {GROUP_VERSIONS: [(1, 0, 1)]})
    applied = below_the_first.apply(1, 1, 0, RaiseGroupVersion(1))
    assert (applied.changes, applied.result) == ((), None)
    assert below_the_first.mark.applied_index == 1
