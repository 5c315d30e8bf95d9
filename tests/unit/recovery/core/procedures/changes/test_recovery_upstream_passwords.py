"""Which channels get the password of an upstream from the nodes."""

from copy import replace

import pytest

from services.recovery.core.procedures.changes.upstream import renew_password_operations
from services.shared.topology.channel import ChannelSettings, ReplicationChannel, Upstream, UpstreamState
from tests.support.recovery.topologies import key, primary

_IMPORT = ReplicationChannel(key("legacy"), "legacy", settings=ChannelSettings("importer"))


@pytest.mark.parametrize(
    ("channel", "state", "is_renewed"),
    [
        pytest.param(_IMPORT, UpstreamState.ACCEPTED, True, id="accepted"),
        pytest.param(_IMPORT, UpstreamState.FOUND, False, id="not-accepted"),
        pytest.param(_IMPORT.from_source(key("other")), UpstreamState.ACCEPTED, False, id="other-source"),
        pytest.param(replace(_IMPORT, settings=ChannelSettings("x")), UpstreamState.ACCEPTED, False, id="other-user"),
        pytest.param(replace(_IMPORT, io_errno=2003), UpstreamState.ACCEPTED, False, id="source-is-down"),
    ],
)
def test_password_is_renewed(channel: ReplicationChannel, state: UpstreamState, *, is_renewed: bool) -> None:
    operations = renew_password_operations(
        primary(upstreams=(channel,)), channel, [Upstream(_IMPORT, state, "importer")]
    )
    assert bool(operations) is is_renewed
