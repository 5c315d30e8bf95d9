"""What follows the lock-out of a server that answers at the address of a former primary."""

import pytest

from services.recovery.core.model.operations import SetOfflineMode, SetReadOnly
from services.recovery.core.model.step import StepKind, make_step
from services.recovery.core.model.steps.fence import complete_lock_out
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

KEY = InstanceKey("db1", 3306)


def complete(expected_uuid, found_uuid, operation):
    expected, found = Instance(KEY, server_uuid=expected_uuid), Instance(KEY, server_uuid=found_uuid)
    return complete_lock_out(make_step(expected, StepKind.LOCK_OUT, [operation]), expected, found)


def test_new_installation_is_left_read_only_and_readable():
    assert complete("old", "new", SetOfflineMode(True)).operations == (SetReadOnly(True), SetOfflineMode(False))
    assert complete("old", "new", SetReadOnly(True)) is None


@pytest.mark.parametrize(("expected_uuid", "found_uuid"), [("old", "old"), ("old", ""), ("", "old")])
def test_server_that_may_be_the_former_primary_stays_offline(expected_uuid, found_uuid):
    assert complete(expected_uuid, found_uuid, SetOfflineMode(True)) is None
