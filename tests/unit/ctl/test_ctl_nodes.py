"""Naming nodes: addresses and the ports of their services."""

import pytest

from services.ctl.nodes import parse_nodes, union
from services.shared.runtime.config.nodes import NodeAddress, Service


@pytest.mark.parametrize(
    ("text", "node"),
    [
        pytest.param("db1", NodeAddress("db1", 14051), id="host alone has the default ports"),
        pytest.param("db1:6000", NodeAddress("db1", 6000), id="host and port"),
        pytest.param("[::1]:6000", NodeAddress("::1", 6000), id="IPv6"),
        pytest.param("[::1]", NodeAddress("::1", 14051), id="IPv6 alone"),
    ],
)
def test_node_is_parsed(text: str, node: NodeAddress) -> None:
    assert NodeAddress.parse(text) == node


@pytest.mark.parametrize("text", ["", ":1", "a b", "a/b", "db1:", "db1:x", "db1:0", "db1:65533", "a:b:1"])
def test_malformed_node_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match="host:port"):
        NodeAddress.parse(text)


def test_services_listen_on_the_ports_of_their_node() -> None:
    node = NodeAddress("::1", 100)

    assert [node.endpoint(service) for service in Service] == [f"[::1]:{port}" for port in (100, 101, 102, 103, 105)]


def test_list_of_nodes_keeps_order_and_drops_repetitions() -> None:
    assert parse_nodes("b, a:14051,b,") == (NodeAddress("b"), NodeAddress("a"))


@pytest.mark.parametrize("text", ["", " , "])
def test_empty_list_of_nodes_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match="no node"):
        parse_nodes(text)


def test_union_keeps_the_first_ones_first() -> None:
    assert union((NodeAddress("b"),), (NodeAddress("a"), NodeAddress("b"))) == (NodeAddress("b"), NodeAddress("a"))


@pytest.mark.parametrize(
    ("consensus", "recovery", "node"),
    [
        pytest.param("h:14054", "h:14053", NodeAddress("h", 14051), id="one after another"),
        pytest.param("h:14054", "h:7000", None, id="other ports"),
        pytest.param("consensus-1:14054", "recovery-1:14053", None, id="hosts of their own"),
        pytest.param("h:14054", "", None, id="recovery not known"),
    ],
)
def test_node_of_a_member_is_known_only_by_the_usual_ports(
    consensus: str, recovery: str, node: NodeAddress | None
) -> None:
    assert NodeAddress.of_consensus(consensus, recovery) == node
