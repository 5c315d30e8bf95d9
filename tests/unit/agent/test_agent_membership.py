"""Which nodes an agent obeys, given its stored list and what the nodes report about one another."""

import pytest

from services.agent.membership import CertificateCheck, Peer, refusal_of
from services.shared.runtime.security.identification import Identity


def revoking(names: str) -> CertificateCheck:
    return lambda identity: "was revoked" if identity.name in names else ""


def node(name: str, lists: str, *, revokes: str = "", endpoint: str = "", is_obeyed: bool = False) -> Peer:
    """Return a node; each letter is one. An `endpoint` is a name that only the agent's file has."""
    return Peer(endpoint or name, Identity(name), bool(endpoint), set(lists), revoking(revokes), is_obeyed)


def decisions(peers: list[Peer], members: str = "abc", revoked: str = "", *, waited: bool = False) -> str:
    by_endpoint = {peer.endpoint: peer for peer in peers}
    refusals = (refusal_of(peer, by_endpoint, members, revoking(revoked), waited=waited) for peer in peers)
    return " ".join({None: "wait", "": "obey"}.get(refusal, "refuse") for refusal in refusals)


@pytest.mark.parametrize(
    ("peers", "at_once", "later"),
    [
        pytest.param([node("a", "abc"), node("b", "abc")], "obey obey", "obey obey", id="one node is down"),
        pytest.param([node("a", "abc")], "wait", "obey", id="only the leader is reachable"),
        pytest.param([node("a", "abc", is_obeyed=True)], "obey", "obey", id="the others were lost later"),
        pytest.param([node("a", ""), node("b", "")], "wait wait", "obey obey", id="no leader"),
        pytest.param(
            [node("b", "bcd"), node("c", "bcd"), node("d", "bcd")], "obey obey obey", "obey obey obey", id="new node"
        ),
        pytest.param(
            [node("a", "a", revokes="bc"), node("b", "bc"), node("c", "bc")],
            "refuse obey obey",
            "refuse obey obey",
            id="removed, by the lists alone",
        ),
        pytest.param(
            [node("a", "abc"), node("b", "abc", revokes="a"), node("c", "abc", revokes="a")],
            "refuse obey obey",
            "refuse obey obey",
            id="replaced at the same address",
        ),
        pytest.param(
            [node("a", "a"), node("b", "", revokes="a")], "refuse refuse", "refuse refuse", id="group without a leader"
        ),
        pytest.param(
            [node("a", "axy"), node("x", "axy"), node("y", "axy"), node("b", "bc"), node("c", "bc")],
            "refuse refuse refuse obey obey",
            "refuse refuse refuse obey obey",
            id="the thief names accomplices",
        ),
        pytest.param(
            [node("a", "abc", endpoint="name"), node("b", "abc"), node("c", "abc")],
            "obey obey obey",
            "obey obey obey",
            id="the file has another name of a member",
        ),
        pytest.param(
            [node("a", "a", endpoint="name"), node("b", "bc", revokes="a")],
            "refuse wait",
            "refuse obey",
            id="the file has another name of a removed node",
        ),
        pytest.param([node("d", "def", endpoint="name")], "wait", "obey", id="all were replaced, and the file edited"),
    ],
)
def test_node_is_obeyed_unless_the_stored_nodes_dispute_it(peers: list[Peer], at_once: str, later: str) -> None:
    assert (decisions(peers), decisions(peers, waited=True)) == (at_once, later)


def test_revoked_node_is_refused_and_has_no_vote() -> None:
    assert decisions([node("a", "a", is_obeyed=True), node("b", "bc")], revoked="a", waited=True) == "refuse obey"


def test_new_agent_obeys_the_node_in_its_file() -> None:
    assert decisions([node("a", "abc", endpoint="name")], members="") == "obey"
