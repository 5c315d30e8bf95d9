"""A restored state serves nothing that the lost group may have changed, and none of its numbers goes back."""

from primacy.recovery.v1 import recovery_pb2

from services.consensus.core.errors import RecoveriesDisabled
from services.consensus.core.state.commands import Origin, PublishPrimary, PutItem, RegisterRecovery
from services.consensus.core.state.directory import FormerPrimary, PublishedPrimary
from services.consensus.core.state.machine import Machine
from services.consensus.core.state.registry import POLICY, cluster_key
from services.consensus.core.state.restore import restored
from services.shared.registry.policy import Durability, stored_policy
from tests.support.machine_script import GRANT, Script

NOW_MS = 1_800_000_000_000


def publish(script: Script, host: str, *, cluster_id: str = "c1", recovery_id: str = "") -> PublishedPrimary:
    request_id, token = f"{cluster_id} {host} {recovery_id}", script.machine.newest_token()
    command = PublishPrimary(request_id, token, cluster_id, f"{host}:3306", host, 3306, f"uuid-{host}", recovery_id)
    primary = script.apply(command)
    assert isinstance(primary, PublishedPrimary)
    return primary


def group_with_primary() -> Script:
    script = Script()
    script.apply(GRANT)
    publish(script, "db1")
    return script


def restore(script: Script, now_ms: int = NOW_MS) -> Script:
    """Return a new group, with a lease, from a copy of the current state."""
    new = Script(restored(Machine(script.machine.mark, script.machine.tables()), 1_001, now_ms))
    new.term = 1_001
    new.apply(GRANT)
    return new


def test_entries_are_withheld_until_each_is_published_again() -> None:
    old = group_with_primary()
    publish(old, "db9", cluster_id="c2")
    new = restore(old)
    directory = new.machine.directory
    assert [*directory.all(), *directory.changed_since(0)] == []
    assert directory.find("c1") is directory.find("db1:3306") is directory.find_server("db1:3306") is None

    confirmed = publish(new, "db1")

    assert (confirmed.host, confirmed.former) == ("db1", ())
    restarted = Machine(new.machine.mark, new.machine.tables())
    assert directory.all() == restarted.directory.all() == (confirmed,)


def test_primary_that_was_replaced_after_the_copy_becomes_a_former_one() -> None:
    primary = publish(restore(group_with_primary()), "db2")
    assert (primary.alias, primary.former) == ("db1:3306", (FormerPrimary("db1", 3306, "uuid-db1", 1),))


def test_epochs_and_tokens_exceed_those_of_every_lost_group() -> None:
    lost = group_with_primary()
    first, second = restore(lost), restore(lost, NOW_MS + 60_000)
    for script in (lost, first, second):
        publish(script, "db2", recovery_id="r1")
    for cluster_id in ("c1", "found-after-the-copy"):
        entries = [publish(script, "db3", cluster_id=cluster_id, recovery_id="r2") for script in (lost, first, second)]
        assert entries[0].epoch < entries[1].epoch < entries[2].epoch
        assert entries[0].log_index < entries[1].log_index < entries[2].log_index
    assert lost.machine.newest_token() < first.machine.newest_token() < second.machine.newest_token()


def test_numbers_of_the_copy_are_exceeded_even_if_the_clock_is_wrong() -> None:
    first = restore(group_with_primary())
    before = publish(first, "db1")
    after = publish(restore(first, now_ms=1), "db1")
    assert after.epoch > before.epoch
    assert after.log_index > before.log_index


def test_open_recovery_is_not_continued_and_no_automatic_one_starts() -> None:
    old = group_with_primary()
    old.apply(RegisterRecovery("r1", old.machine.newest_token(), "c1", "db1:3306", b"", 0))
    new = restore(old)

    (record,) = new.machine.journal.all()
    assert not record.is_open
    assert recovery_pb2.Recovery.FromString(record.data).state == recovery_pb2.Recovery.STATE_FAILED
    automatic = RegisterRecovery("r2", new.machine.newest_token(), "c1", "db1:3306", b"", 0, automatic=True)
    assert isinstance(new.apply(automatic), RecoveriesDisabled)


def test_only_a_strict_cluster_counts_as_degraded_since_the_copy() -> None:
    old = group_with_primary()
    publish(old, "db9", cluster_id="c2")
    policy = stored_policy(durability=Durability.STRICT)
    policy.cluster_id = "c1"
    old.apply(PutItem(Origin(), POLICY, cluster_key("c1"), policy.SerializeToString()), stamp_ms=NOW_MS - 5)

    new = restore(old)
    publish(new, "db1")

    assert [record.degrade_ms for record in new.machine.clusters.all()] == [NOW_MS - 5, None]
