"""What a watcher of the registry is told: all differences, however many entries or snapshots lie between two looks."""

import time

from hypothesis import given
from hypothesis import strategies as st

from services.consensus.api.registry_server import RegistryCursor
from services.consensus.core.state.commands import RegistryCommand
from services.consensus.core.state.machine import Machine, Mark
from services.consensus.core.state.registry import Item, ItemKey
from services.consensus.core.state.rows import ITEMS, MAX_TOUCHED
from tests.support.machine_script import Script, origin
from tests.support.registry_commands import delete_tag, set_pool, set_tag

INSTANCES = st.sampled_from(["db1:3306", "db2:3306"])
NAMES = st.sampled_from(["a", "b"])
ORIGINS = st.integers(1, 10**9).map(lambda number: origin(f"q{number}"))
COMMANDS: st.SearchStrategy[RegistryCommand] = st.one_of(
    st.builds(set_tag, ORIGINS, INSTANCES, NAMES, st.sampled_from(["x", "y"])),
    st.builds(delete_tag, ORIGINS, INSTANCES, NAMES),
    st.builds(set_pool, ORIGINS, NAMES, st.tuples(INSTANCES), st.none() | st.integers(1, 20)),
)


class Watcher:
    """Keeps what it is told."""

    def __init__(self) -> None:
        self.told = RegistryCursor()
        self.items: dict[ItemKey, Item] = {}

    def fetch_group(self, script: Script) -> None:
        changed, removed = self.told.differences(script.machine.registry)
        for item in removed:
            del self.items[(item.kind, item.key)]
        self.items.update({(item.kind, item.key): item for item in changed})
        assert self.items == script.machine.registry.items()


@given(st.lists(st.tuples(COMMANDS, st.integers(0, 9), st.sampled_from(["look", "look", "miss", "snapshot"]))))
def test_watcher_knows_everything_after_each_look(history: list[tuple[RegistryCommand, int, str]]) -> None:
    script, watcher, now_ms = Script(), Watcher(), 0
    for command, later, then in history:
        now_ms += later
        script.apply(command, stamp_ms=now_ms)
        if then == "snapshot":
            script = script.restarted()
        if then != "miss":
            watcher.fetch_group(script)
    watcher.fetch_group(script)


def test_watcher_that_looks_rarely_misses_nothing() -> None:
    script, watcher = Script(), Watcher()
    watcher.fetch_group(script)
    for number in range(MAX_TOUCHED + 10):
        script.apply(set_tag(origin(f"q{number}"), f"db{number}:3306", "a", "x"))
    watcher.fetch_group(script)
    script.apply(delete_tag(origin("last"), "db0:3306", "a"))
    watcher.fetch_group(script)


def test_one_change_among_many_items_is_found_without_looking_at_all() -> None:
    rows = [("tag", f"db{number}:3306 a", b"", 1, None, "owner", "", 1, 1) for number in range(20_000)]
    script, told = Script(Machine(Mark(), {ITEMS: rows})), RegistryCursor()
    began = time.thread_time()
    told.differences(script.machine.registry)
    everything_s = time.thread_time() - began
    script.apply(set_tag(origin("q"), "db7:3306", "a", "y"))
    began = time.thread_time()
    changed, removed = told.differences(script.machine.registry)
    assert time.thread_time() - began < everything_s / 10
    assert (len(changed), removed) == (1, [])
