"""What members of two releases have to make alike of the same entries, or the newer ones are quarantined (A4).

When this fails, rows or answers have another form than before. Members that run together in an upgrade would not agree:
let the new form begin with a new group version.
"""

from services.consensus.core.raft.model import Configuration, RaftMember, configuration_of
from services.consensus.core.state.commands import (
    AcknowledgeRecoveries,
    AdoptRecovery,
    CloseRecovery,
    Command,
    EndDue,
    ExpireLease,
    NoteStop,
    PublishPrimary,
    RecordSteps,
    RegisterRecovery,
    StepWrite,
)
from tests.support.machine_script import GRANT, Script, origin
from tests.support.registry_commands import (
    begin_downtime,
    set_cluster_name,
    set_policy,
    set_pool,
    set_promotion_rule,
    set_setting,
    set_tag,
)

MEMBERS = configuration_of(RaftMember(number, name=f"node{number}") for number in (1, 2, 3))
HISTORY: tuple[Command | Configuration | None, ...] = (
    None,
    MEMBERS,
    GRANT,
    RegisterRecovery("r1", 3, "c1", "db1:3306", b"\x00data", 1_000, (StepWrite(1, 1, 500, b"", "db2:3306"),)),
    RecordSteps("r1", 3, (StepWrite(1, 2, None, b"done"),), b"more"),
    PublishPrimary("q1", 3, "c1", "shop", "db2", 3306, "uuid", "r1"),
    NoteStop("r1", 3, 1, "STOP REPLICA", True, 1),
    CloseRecovery("r1", 3, b"end", True),
    AcknowledgeRecoveries("ops", "seen"),
    set_tag(origin("q2"), "db1:3306", "rack", "r1"),
    begin_downtime(origin("q3"), "instance:db1:3306", None, None, 50),
    set_promotion_rule(origin("q5"), "db1:3306", "prefer", 50),
    set_pool(origin("q6"), "readers", ("db2:3306", "db1:3306"), None),
    set_cluster_name(origin("q7"), "c1", "shop", "shop.example"),
    set_policy(origin("q8"), "fleet", "act", "lossless", None, 1, 2, "wait", 9, None),
    set_setting(origin("q9"), "recoveries", "off"),
    set_cluster_name(origin("q10"), "c2", "shop", ""),
    AdoptRecovery("r1", 3),
    ExpireLease("recovery", 3),
    EndDue(),
)
DIGEST = "3c1fc165d166a7ddfd594936507bb453"


def test_releases_agree_on_what_entries_change() -> None:
    script = Script()
    for number, command in enumerate(HISTORY):
        script.apply(command, stamp_ms=10 * number)
    assert script.machine.mark.digest.hex() == DIGEST
