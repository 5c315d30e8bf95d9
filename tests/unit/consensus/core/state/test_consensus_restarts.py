"""A member that restarts reads its rows in another order than it wrote them, and makes the same of the next entry.

Digests are compared between members (A4): one that depended on the order would put members in quarantine for nothing.
"""

from collections.abc import Mapping, Sequence

from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from services.consensus.core.state.commands import (
    AcknowledgeRecoveries,
    AdoptRecovery,
    CloseRecovery,
    Command,
    GrantLease,
    NoteStop,
    Origin,
    Phase,
    PublishPrimary,
    RecordSteps,
    RegisterRecovery,
    StepWrite,
)
from services.consensus.core.state.machine import Machine
from services.consensus.core.state.rows import Row
from tests.support.machine_script import GRANT, Script
from tests.support.registry_commands import (
    begin_downtime,
    set_cluster_name,
    set_policy,
    set_pool,
    set_promotion_rule,
    set_setting,
    set_tag,
)

RECOVERIES = st.sampled_from(["r3", "r1", "r4", "r2"])
CLUSTERS = st.sampled_from(["c2", "c1", "c3"])
INSTANCES = st.sampled_from(["db2:3306", "db1:3306"])
SCOPES = st.sampled_from(["fleet", "cluster:c1", "instance:db1:3306"])
TARGETS = st.sampled_from(["cluster:c1", "instance:db1:3306"])
SPANS = st.none() | st.integers(1, 30)
BYTES = st.binary(max_size=1)
STEPS = st.builds(
    StepWrite, st.integers(1, 3), st.sampled_from([int(phase) for phase in Phase]), st.none() | st.just(9), BYTES
)
ORIGINS = st.builds(Origin, st.sampled_from([f"q{number}" for number in range(9)]), st.just("ops"))

JOURNAL: st.SearchStrategy[Command] = st.one_of(
    st.builds(
        RegisterRecovery, RECOVERIES, st.just(0), CLUSTERS, INSTANCES, BYTES, st.sampled_from([0, 9]), st.tuples(STEPS)
    ),
    st.builds(AdoptRecovery, RECOVERIES, st.just(0)),
    st.builds(RecordSteps, RECOVERIES, st.just(0), st.tuples(STEPS), BYTES),
    st.builds(CloseRecovery, RECOVERIES, st.just(0), BYTES, st.booleans()),
    st.builds(NoteStop, RECOVERIES, st.just(0), st.integers(1, 2), st.just(""), st.booleans(), st.just(1)),
    st.builds(AcknowledgeRecoveries, st.just("ops"), st.just("seen"), st.just(""), st.just("") | CLUSTERS),
    st.builds(
        PublishPrimary,
        st.sampled_from(["p1", "p2"]),
        st.just(0),
        CLUSTERS,
        st.just("shop"),
        st.just("db1"),
        st.just(3306),
        st.just("u"),
        RECOVERIES,
    ),
    st.builds(GrantLease, st.sampled_from(["recovery", "backup"]), st.just(1), st.just("s1")),
)
REGISTRY: st.SearchStrategy[Command] = st.one_of(
    st.builds(begin_downtime, ORIGINS, TARGETS, st.none(), st.none(), st.integers(1, 30)),
    st.builds(set_promotion_rule, ORIGINS, INSTANCES, st.sampled_from(["must", "neutral"]), SPANS),
    st.builds(set_tag, ORIGINS, INSTANCES, st.sampled_from(["b", "a"]), st.just("v")),
    st.builds(set_setting, ORIGINS, st.sampled_from(["recoveries", "colour"]), st.sampled_from(["on", "blue"])),
    st.builds(set_pool, ORIGINS, st.sampled_from(["p2", "p1"]), st.tuples(INSTANCES), SPANS),
    st.builds(set_cluster_name, ORIGINS, CLUSTERS, st.sampled_from(["shop", "bank"]), st.just("")),
    st.builds(
        set_policy,
        ORIGINS,
        SCOPES,
        st.sampled_from(["", "act"]),
        st.sampled_from(["", "lossless"]),
        st.none(),
        st.none() | st.integers(0, 1),
        st.none(),
        st.just(""),
        st.none(),
        SPANS,
    ),
)
BEGIN: tuple[tuple[Command, int], ...] = ((GRANT, 0),)
"""Token 1."""
HISTORIES = st.one_of(
    *(st.lists(st.tuples(commands, st.integers(0, 20)), max_size=25) for commands in (JOURNAL, REGISTRY))
)
"""Of one kind each: commands that have nothing to do with one another find nothing."""


@settings(max_examples=300)
@given(HISTORIES, st.booleans())
def test_order_in_which_rows_are_read_changes_nothing(history: list[tuple[Command, int]], backwards: bool) -> None:
    """A1, A4."""
    steady, restarting, now_ms = Script(), Script(), 0
    for command, later in (*BEGIN, *history):
        now_ms += later
        said = _under(steady.machine.newest_token(), command)
        restarting.machine = Machine(restarting.machine.mark, _read(restarting, backwards=backwards))
        assert restarting.apply(said, stamp_ms=now_ms) == steady.apply(said, stamp_ms=now_ms)
        assert restarting.machine.mark == steady.machine.mark, said


def _under(token: int, command: Command) -> Command:
    return replace(command, fencing_token=token) if "fencing_token" in command.__struct_fields__ else command


def _read(script: Script, *, backwards: bool) -> Mapping[str, Sequence[Row]]:
    """Return the rows by key, as a database gives them back, or the other way round."""
    return {name: [rows[key] for key in sorted(rows, reverse=backwards)] for name, rows in script.tables.items()}
