"""Why a channel does not replicate, in words."""

import pytest

from services.recovery.execute.channels import rejoin_remedy, thread_errors
from tests.support.recovery.topologies import replica


@pytest.mark.parametrize(
    ("error", "names_setting"),
    [
        ("Invalid (empty) username when attempting to connect to the source server.", True),
        ("The replication receiver thread cannot start in AUTO_POSITION mode: the source has GTID_MODE = OFF", False),
    ],
)
def test_setting_for_the_account_is_named_only_where_the_account_is_missing(error: str, names_setting: bool) -> None:
    (channel,) = replica("a", io_errno=13117, io_error=error).channels
    assert error in thread_errors(channel)
    assert ("replication_user" in thread_errors(channel)) is names_setting


@pytest.mark.parametrize(
    ("io_errno", "remedy"), [(1045, "put the current password"), (1236, "if its data is the cause")]
)
def test_rebuild_is_not_the_remedy_for_a_refused_login(io_errno: int, remedy: str) -> None:
    server = replica("a", io_errno=io_errno)
    assert rejoin_remedy(server.key, server.channels[0]).startswith(remedy)
