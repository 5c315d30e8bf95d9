"""Scenarios that kill the mutants of the back-off (E14). Each returns whether the cores behaved correctly."""

from services.consensus.core.raft.core import RaftCore
from services.consensus.core.raft.model import MILLISECOND, CoreSettings, RaftRole
from tests.unit.consensus.core.raft.core_script import NewCore, Script

LAN = CoreSettings(1)
SECOND = 1000 * MILLISECOND
MEMBERS = (1, 2, 3)
LAPSE = ("idle 700", "wait 60", "tick 1", "deliver 1->2", "wait 230", "deliver")
"""The responses to a heartbeat arrive after the end of the lease, but before the leader steps down."""


def run(script: Script, *commands: str) -> Script:
    for command in commands:
        script.run(command)
    return script


def led_group(size: int = 3, new_core: NewCore = RaftCore) -> Script:
    return run(Script(new_core), f"group {size}", "campaign 1", "deliver")


def leader_of(script: Script) -> int:
    (leader,) = (member for member in MEMBERS if script.seat(member).core.status().role is RaftRole.LEADER)
    return leader


def keeps_lease_despite_slow_messages(new_core: NewCore) -> bool:
    """Messages outlast the configured election timeout."""
    links = " ".join(f"{sender}->{receiver}" for sender in MEMBERS for receiver in MEMBERS)
    slow_step = ("wait 400", f"deliver {links}", "tick 1 2 3")
    script = run(led_group(new_core=new_core), *slow_step * 100)
    leader = max((script.seat(member).core for member in MEMBERS), key=lambda core: core.status().lease.valid_until)
    before = leader.status().lease
    run(script, *slow_step * 25)
    after = leader.status().lease
    return (after.seq, after.valid_until) == (before.seq, before.valid_until + 10 * SECOND)


def longer_lease_waits_for_the_disk(new_core: NewCore) -> bool:
    """The leader backs off while its disk is stalled."""
    script = run(led_group(new_core=new_core), *LAPSE, "disk 1 hold", *LAPSE)
    leader = script.seat(1).core
    before = leader.status().lease
    run(script, "idle 130")
    has_waited = leader.settings.election_min == 2 * LAN.election_min and leader.status().lease == before
    run(script, "disk 1 release", "deliver")
    is_extended = leader.status().lease.valid_until > before.valid_until + LAN.election_min
    return has_waited and is_extended and _durable_promises(script) == {2 * LAN.election_min}


def longer_promise_outlasts_the_backoff(new_core: NewCore) -> bool:
    """Responses to requests for the longer promise arrive after the leader has shortened its timers."""
    script = run(led_group(new_core=new_core), *LAPSE, *LAPSE)
    leader = script.seat(1)
    while leader.core.backoff_ns:
        run(script, "deliver", "wait 130", "tick 1", "wait 130", "tick 1")
    promise_until = leader.core.status().promise_until
    run(script, "deliver")
    is_covered = leader.core.status().lease.valid_until <= promise_until
    is_durable = leader.hard_state.promise_max_ns == 2 * LAN.election_min
    return is_covered and is_durable and _durable_promises(run(script, "idle 1000")) == {LAN.election_min}


def _durable_promises(script: Script) -> set[int]:
    return {script.seat(member).hard_state.promise_max_ns for member in MEMBERS}
