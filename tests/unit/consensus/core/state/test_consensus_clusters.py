"""The records of clusters: what a publication, a note and a restore do to roles."""

from typing import Any

import pytest

from services.consensus.core.errors import Paused
from services.consensus.core.state.clusters import MAX_FORGOTTEN, MAX_OTHER_EFFECTS
from services.consensus.core.state.commands import (
    AcknowledgeRecoveries,
    CloseRecovery,
    ClusterMember,
    Command,
    GrantLease,
    Phase,
    PublishPrimary,
    RaiseGroupVersion,
    RecordSteps,
    RegisterRecovery,
    StepWrite,
    StoredDrift,
    UpdateCluster,
)
from services.consensus.core.state.machine import RECOVERY_LEASE, Machine, Result
from services.consensus.core.state.recovery_record import RecoveryRecord
from services.consensus.core.state.restore import restored
from services.shared.group.record import Closure, EffectKind, ForgottenMember, Pause
from services.shared.group_version import GroupVersion
from services.shared.runtime.errors import RecordChanged, StaleFencingToken
from services.shared.topology.role import Role

TOKEN = 1


def member(name: str, role: Role, **fields: Any) -> ClusterMember:
    return ClusterMember(name, f"{name}:3306", role, **fields)


class Group:
    """A state machine with the lease of recovery, and cluster `c1` whose primary is `p`."""

    def __init__(self, *notes: ClusterMember) -> None:
        self.machine, self.now_ms = Machine(), 1_000
        self.apply(GrantLease(RECOVERY_LEASE, 1, "session"))
        self.publish("p", *notes)

    def apply(self, command: Command) -> Result:
        return self.machine.apply(self.machine.mark.applied_index + 1, 1, self.now_ms, command).result

    def publish(self, name: str, *notes: ClusterMember, cluster_id: str = "c1", recovery_id: str = "r0") -> None:
        request_id = str(self.machine.mark.applied_index)
        self.apply(PublishPrimary(request_id, TOKEN, cluster_id, "", name, 3306, name, recovery_id, notes=notes))

    def update(self, *notes: ClusterMember, cluster_id: str = "c1", **fields: Any) -> None:
        self.apply(UpdateCluster(TOKEN, cluster_id, self.machine.clusters.get(cluster_id).version, notes, **fields))

    def roles(self, cluster_id: str = "c1") -> dict[str, str]:
        return {server.server_uuid: server.role.name for server in self.machine.clusters.get(cluster_id).members}


def test_publication_deposes_the_old_primary_and_other_claims_and_ends_every_back_off() -> None:
    group = Group(
        member("a", Role.CLAIMED, process=5),
        member("b", Role.CLAIMED, process=6),
        member("c", Role.REPLICA),
        member("d", Role.DIVERGED, failures=2, next_try_ms=9),
        member("e", Role.REPLICA),
    )
    group.publish("a", member("e", Role.REPLICA))
    assert group.machine.clusters.get("c1").members == (
        member("a", Role.PRIMARY),
        member("b", Role.DEPOSED, process=6),
        member("c", Role.LEFT),
        member("d", Role.DIVERGED),
        member("e", Role.REPLICA),
        member("p", Role.DEPOSED),
    )


def test_refused_publication_changes_no_role() -> None:
    group = Group(member("a", Role.REPLICA))
    group.publish("a", member("b", Role.REPLICA), recovery_id="")
    assert group.roles() == {"a": "REPLICA", "p": "PRIMARY"}


def test_note_neither_gives_nor_takes_the_primary_role() -> None:
    group = Group(member("a", Role.REPLICA))
    group.update(member("a", Role.PRIMARY), member("p", Role.FENCED, process=7))
    assert group.machine.clusters.get("c1").members == (member("a", Role.REPLICA), member("p", Role.PRIMARY, process=7))


def test_server_belongs_to_one_record() -> None:
    group = Group(member("a", Role.DEPOSED))
    group.publish("q", member("a", Role.REPLICA), member("p", Role.REPLICA), cluster_id="c2")
    assert (group.roles(), group.roles("c2")) == ({"p": "PRIMARY"}, {"a": "REPLICA", "q": "PRIMARY"})
    group.machine = Machine(group.machine.mark, group.machine.tables())
    group.update(member("a", Role.REPLICA))
    assert group.roles("c2") == {"q": "PRIMARY"}


def test_update_needs_the_current_version_and_lease_and_does_not_wake_applications() -> None:
    group = Group()
    index, notes = group.machine.mark.applied_index, (member("a", Role.REPLICA),)
    group.apply(UpdateCluster(TOKEN, "c1", 0, notes))
    assert isinstance(group.apply(UpdateCluster(TOKEN + 1, "c1", 1, notes)), StaleFencingToken)
    assert group.roles() == {"p": "PRIMARY"}
    group.update(*notes)
    group.update(*notes)
    assert group.machine.clusters.get("c1").version == 2
    assert group.machine.clusters.changed_since(index) == ["c1"]
    assert not group.machine.directory.changed_since(index)


def test_primary_is_forgotten_only_with_its_cluster_and_the_list_is_bounded() -> None:
    group = Group(member("a", Role.REPLICA), member("b", Role.REPLICA))
    group.update(forgotten=("p", "a"))
    assert group.roles() == {"b": "REPLICA", "p": "PRIMARY"}
    assert group.machine.clusters.get("c1").forgotten == (ForgottenMember("a", "a:3306", group.now_ms),)
    group.update(member("a", Role.REPLICA))
    assert not group.machine.clusters.get("c1").forgotten
    group.update(*(member(str(number), Role.REPLICA) for number in range(MAX_FORGOTTEN)))
    group.update(forgotten=(*map(str, range(MAX_FORGOTTEN)), "a", "b", "p"))
    forgotten = group.machine.clusters.get("c1").forgotten
    assert (group.roles(), len(forgotten), forgotten[-1].server_uuid) == ({}, MAX_FORGOTTEN, "p")
    group.publish("a", recovery_id="")
    assert group.roles() == {"a": "PRIMARY"}


def test_effect_of_a_step_is_newer_than_every_version_before_it_and_stays_with_its_member() -> None:
    group = Group(member("a", Role.REPLICA))
    group.apply(RegisterRecovery("r1", TOKEN, "c1", "p:3306", b"", 0))
    for number, name in enumerate(("a", "a", *map(str, range(2 * MAX_OTHER_EFFECTS))), start=1):
        before = group.machine.clusters.get("c1").version
        step = StepWrite(number, Phase.INTENT, None, b"", f"{name}:3306", (EffectKind.ACKNOWLEDGES,))
        group.apply(RecordSteps("r1", TOKEN, (step,), b""))
        assert group.machine.clusters.get("c1").effects[-1].version > before
    group.update(member("a", Role.LEFT))

    endpoints = [effect.endpoint for effect in group.machine.clusters.get("c1").effects]
    assert (endpoints.count("a:3306"), len(endpoints)) == (1, MAX_OTHER_EFFECTS + 2)


def test_errant_transactions_are_known_only_until_a_member_replicates_or_leads_again() -> None:
    known = {"acknowledged": b"bound", "errant": b"classes", "rewind_id": "r1"}
    group = Group(*(member(name, Role.DIVERGED, **known) for name in "abc"))
    group.update(member("a", Role.REPLICA, **known))
    group.publish("b", member("b", Role.PRIMARY, **known))

    members = group.machine.clusters.get("c1").members
    assert [server.server_uuid for server in members if server.acknowledged or server.errant] == ["c"]
    assert [server.server_uuid for server in members if server.rewind_id] == ["c"]


def test_notes_of_a_recovery_take_effect_with_its_writes_and_only_once() -> None:
    group = Group()
    claim = (member("a", Role.CLAIMED),)
    outdated = RegisterRecovery("r1", TOKEN, "c1", "p:3306", b"", 0, expected_version=0, notes=claim)
    assert (group.apply(outdated), group.roles()) == (RecordChanged(1, 0), {"p": "PRIMARY"})
    register = RegisterRecovery("r1", TOKEN, "c1", "p:3306", b"", 0, expected_version=1, notes=claim)
    group.apply(register)
    assert group.roles()["a"] == "CLAIMED"
    group.apply(RecordSteps("r1", TOKEN, (StepWrite(1, Phase.INTENT, None, b""),), b"", (member("a", Role.COPYING),)))
    assert isinstance(group.apply(register), RecoveryRecord)
    assert group.roles()["a"] == "COPYING"
    group.apply(CloseRecovery("r1", TOKEN, b"", successful=False, notes=(member("a", Role.REPLICA),)))
    assert group.roles()["a"] == "REPLICA"


def test_pause_refuses_automatic_recoveries_until_it_expires() -> None:
    group = Group()
    group.update(pause=Pause("ann", "upgrade", 2_000))
    register = RegisterRecovery("r1", TOKEN, "c1", "p:3306", b"", 0, automatic=True)
    assert group.apply(register) == Paused("c1", "ann", "upgrade")
    group.now_ms = 2_000
    assert isinstance(group.apply(register), RecoveryRecord)


def test_promotion_of_the_partner_makes_the_old_primary_the_partner() -> None:
    group = Group(member("a", Role.REPLICA))
    group.update(partner="a")
    group.publish("a")
    assert group.machine.clusters.get("c1").partner == "p"


def test_restore_keeps_only_the_roles_that_keep_a_server_from_taking_writes() -> None:
    group = Group(*(member(role.name.lower(), role) for role in Role))
    group.machine = restored(group.machine, 2, 5_000)
    assert set(group.roles().values()) == {"DEPOSED", "FENCED", "DIVERGED", "COPYING"}


@pytest.mark.parametrize("published", ["p", "a"])
def test_drift_outlasts_a_restore_and_the_next_publication(published: str) -> None:
    drift = (StoredDrift(1, "0-1-7"),)
    group = Group(member("a", Role.REPLICA, drift=drift))
    records = restored(group.machine, 2, 5_000).clusters
    records.publish(6_000, "c1", member(published, Role.PRIMARY), (), new_epoch=True)
    assert records.get("c1").members[0].drift == drift


def test_acknowledgement_of_a_recovery_ends_the_back_off_of_its_server() -> None:
    waiting = {"failures": 3, "next_try_ms": 9_000, "failed_kind": "rejoin"}
    group = Group(member("a", Role.LEFT, **waiting), member("b", Role.LEFT, **waiting))
    group.apply(RegisterRecovery("r1", TOKEN, "c1", "a:3306", b"", 0))
    group.apply(AcknowledgeRecoveries("ada", "seen", cluster_id="c1"))
    assert group.machine.clusters.get("c1").members[:2] == (member("a", Role.LEFT), member("b", Role.LEFT, **waiting))


def subclusters(group: Group) -> dict[str, str]:
    return {server.server_uuid: server.subcluster for server in group.machine.clusters.get("c1").members}


def test_a_member_keeps_its_subcluster_until_the_last_standby_has_left() -> None:
    group = Group(member("p", Role.PRIMARY, subcluster="shop"), member("x", Role.REPLICA, subcluster="dr"))
    group.publish("x", member("p", Role.REPLICA))
    assert subclusters(group) == {"p": "shop", "x": "dr"}

    group.update(forgotten=("p",))
    assert subclusters(group) == {"x": ""}


def test_a_restore_keeps_the_subclusters() -> None:
    group = Group(member("p", Role.PRIMARY, subcluster="shop"), member("x", Role.REPLICA, subcluster="dr"))
    group.machine = restored(group.machine, 2, 5_000)
    assert subclusters(group) == {"p": "shop", "x": "dr"}


def test_a_merged_cluster_leads_to_the_primary_that_it_follows() -> None:
    group, notes = Group(), (member("p", Role.PRIMARY, subcluster="shop"), member("x", Role.LEFT, subcluster="dr"))
    group.publish("x", cluster_id="c2")
    former_entry = group.machine.find_primary("c2")
    group.apply(RegisterRecovery("r1", TOKEN, "c2", "x:3306", b"", 0))
    group.update(*notes, merged_cluster_id="c2")
    assert (group.roles(), group.roles("c2")) == ({"p": "PRIMARY"}, {"x": "PRIMARY"})

    group.apply(CloseRecovery("r1", TOKEN, b"", False))
    group.update(*notes, merged_cluster_id="c2")
    assert (group.roles(), group.roles("c2")) == ({"p": "PRIMARY", "x": "LEFT"}, {})
    entry = group.machine.find_primary("c1")
    assert entry is not None
    assert former_entry is not None
    assert group.machine.find_primary("c2") == group.machine.find_primary("dr") == entry
    assert entry.log_index > former_entry.log_index


def test_closure_moves_with_the_role_of_the_primary_and_its_end_owes_writes() -> None:
    group, closure = Group(member("a", Role.REPLICA)), Closure("ann", "moved", 1_000)
    group.apply(RegisterRecovery("r1", TOKEN, "c1", "p:3306", b"", 0, closure=closure))
    group.apply(CloseRecovery("r1", TOKEN, b"", successful=False))
    group.publish("a")
    record = group.machine.clusters.get("c1")
    assert (record.primary_uuid, record.closure, record.restored().closure) == ("a", closure, closure)

    group.apply(RegisterRecovery("r2", TOKEN, "c1", "a:3306", b"", 0, closure=None))
    record = group.machine.clusters.get("c1")
    assert (record.closure, [known.server_uuid for known in record.members if known.owes_writes]) == (None, ["a"])


@pytest.mark.parametrize(("version", "is_kept"), [(GroupVersion.V0_4, False), (GroupVersion.V0_5, True)])
def test_restore_keeps_a_closure_only_if_a_publication_can_end_it(version: int, is_kept: bool) -> None:
    group = Group()
    group.apply(RaiseGroupVersion(version))
    group.apply(RegisterRecovery("r1", TOKEN, "c1", "p:3306", b"", 0, closure=Closure("ann", "moved", 1_000)))
    assert (restored(group.machine, 2, 5_000).clusters.get("c1").closure is not None) is is_kept


def test_restore_keeps_the_evidence_of_a_read_only_start_with_its_process() -> None:
    proven = member("a", Role.REPLICA, process=7, starts_read_only=True)
    group = Group(proven, member("b", Role.REPLICA, process=8))
    assert restored(group.machine, 2, 5_000).clusters.get("c1").members == (proven,)
