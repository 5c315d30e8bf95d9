"""Which failure type a hook receives."""

import pytest

from services.recovery.core.model.hooks import HookFacts, build_environment
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import RecoveryKind
from services.shared.topology.key import InstanceKey


@pytest.mark.parametrize("kind", [RecoveryKind.SWITCHOVER, RecoveryKind.FORCED_FAILOVER, RecoveryKind.FORCED_TAKEOVER])
def test_requested_promotion_is_dead_master_as_in_orchestrator(kind: RecoveryKind) -> None:
    recovery = Recovery("r1", kind, "c1", InstanceKey("db1", 3306))
    facts = HookFacts(recovery, "db1:3306", "shop.example", "requested", (), automatic=False)
    assert build_environment(facts)["ORC_FAILURE_TYPE"] == "DeadMaster"
