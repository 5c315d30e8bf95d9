"""Pictures of topologies: everything is in them once, nothing a server says can leave its place in the text."""

import itertools
from collections.abc import Callable
from copy import replace
from xml.etree import ElementTree

import pytest
from hypothesis import given
from hypothesis import strategies as st

from services.ctl.pictures.formats import dot, mermaid, svg
from services.ctl.pictures.graph import Layout, frames
from services.ctl.views.topology import grow
from services.shared.topology.channel import ThreadState
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.snapshot import Cluster, TopologySnapshot
from tests.unit.ctl.instances import channel, key, primary, replica

SVG = "{http://www.w3.org/2000/svg}"


def orders(*instances: Instance) -> TopologySnapshot:
    """Return a cluster `orders` of which `p` is the primary."""
    members = {each.key: replace(each, cluster_id="c1") for each in instances}
    return TopologySnapshot(clusters={"c1": Cluster("c1", "orders", key("p"), epoch=2)}, instances=members)


def broken(name: str, source: str) -> Instance:
    stopped = replace(channel(source), sql_state=ThreadState.OFF, sql_errno=1062, sql_error='Duplicate "7" <key>')
    return replace(replica(name, source), channels=(stopped,))


TREE = orders(primary("p"), replica("a", "p"), broken("b", "a"), replica("m", "p", channel("a", "side")))


def test_svg_has_a_card_for_each_instance_and_an_arrow_for_each_channel() -> None:
    picture = ElementTree.fromstring(svg(TREE))
    names = [text.text for text in picture.iter(f"{SVG}text") if text.get("class") == "name"]
    tones = sorted(path.get("class") or "" for path in picture.iter(f"{SVG}path"))
    cards = {rect.get("class") for rect in picture.iter(f"{SVG}rect")}

    assert sorted(name for name in names if name) == ["a:3306", "b:3306", "m:3306", "p:3306"]
    assert tones == ["bad", "good", "good", "good"]
    assert cards == {"frame", "card primary good", "card good", "card bad"}


def test_dot_quotes_what_servers_say() -> None:
    lines = dot(TREE).splitlines()

    assert '  "p:3306" -> "a:3306" [color="#2e7d32", style=solid];' in lines
    assert '  "a:3306" -> "b:3306" [color="#c62828", style=dashed];' in lines
    assert '  "a:3306" -> "m:3306" [color="#2e7d32", style=solid, label="side", constraint=false];' in lines
    assert any(r"1062 Duplicate \"7\" <key>" in line for line in lines)


def test_mermaid_has_no_character_of_its_own_in_a_text() -> None:
    drawn = mermaid(TREE)

    assert "  i0 --> i1\n" in drawn
    assert '  i1 -->|"side"| i3' in drawn
    assert "1062 Duplicate #34;7#34; #60;key#62;" in drawn


EVIL = 'x"]; </svg><script>\x1b[2J\n'


@pytest.mark.parametrize(
    ("draw", "forbidden"),
    [
        pytest.param(svg, "<script>", id="svg"),
        pytest.param(dot, 'x"]', id="dot"),
        pytest.param(mermaid, 'x"]', id="mermaid"),
    ],
)
def test_hostile_names_stay_texts(draw: Callable[[TopologySnapshot], str], forbidden: str) -> None:
    drawn = draw(TopologySnapshot(instances={InstanceKey(EVIL, 1): Instance(InstanceKey(EVIL, 1))}))

    assert forbidden not in drawn
    assert "\x1b" not in drawn


def test_instances_of_no_cluster_and_rings_are_drawn() -> None:
    ring = TopologySnapshot(instances={each.key: each for each in (replica("a", "b"), replica("b", "a"))})
    (frame,) = frames(ring)

    assert frame.title == "not in a cluster yet"
    assert set(frame.cards) == {key("a"), key("b")}
    assert [arrow.in_tree for arrow in frame.arrows].count(False) == 1
    assert ElementTree.fromstring(svg(ring)) is not None


@given(st.lists(st.tuples(st.integers(-1, 11), st.integers(30, 120)), min_size=1, max_size=12))
def test_no_two_cards_overlap(shape: list[tuple[int, int]]) -> None:
    """Each number is whom that instance reads from, -1 for nobody; rings happen, too."""
    instances = [
        replica(str(number), str(source)) if 0 <= source < len(shape) else primary(str(number))
        for number, (source, _) in enumerate(shape)
    ]
    heights = {each.key: float(height) for each, (_, height) in zip(instances, shape, strict=True)}
    layout = Layout(heights, column=100, gap=10)
    layout.place(grow({each.key: each for each in instances}, None))

    assert layout.places.keys() == heights.keys()
    for one, other in itertools.combinations(heights, 2):
        first, second = layout.places[one], layout.places[other]
        apart = first.y + heights[one] <= second.y or second.y + heights[other] <= first.y
        assert first.x != second.x or apart
