"""Decisions about MariaDB members whose identity is derived from another endpoint than their present one."""

from copy import replace

import pytest

from services.recovery.core.model.servers.record import ClusterRecord
from services.recovery.core.rules.decision.decision import Decision
from services.shared.topology.channel import ThreadState
from services.shared.topology.identity import mariadb_server_uuid
from services.shared.topology.instance import Instance
from services.shared.topology.role import Role
from tests.support.recovery.node import node_with
from tests.support.recovery.topologies import CLUSTER, READ, key, mariadb_primary, mariadb_replica, record_of


def derived(server: Instance) -> Instance:
    return replace(server, server_uuid=mariadb_server_uuid(server.key, server.server_id))


def renamed(server: Instance) -> Instance:
    """Return a server as discovery lists it under an alias, before it has received the record."""
    return derived(replace(server, key=key("alias"), other_endpoints=(server.key,)))


P, A = derived(mariadb_primary(reading=READ)), derived(mariadb_replica("a", io_state=ThreadState.ON))


def decided(record: ClusterRecord, *servers: Instance) -> Decision:
    node = node_with(*servers, record=record)
    return node.app.decisions.decision_for(CLUSTER)


@pytest.mark.parametrize("servers", [(renamed(P), A), (P, renamed(A))], ids=["primary", "replica"])
def test_member_under_another_name_is_not_another_server(servers: tuple[Instance, ...]) -> None:
    decision = decided(record_of(P, A), *servers)
    assert not any((decision.procedure, decision.fences, decision.removed, decision.notes, decision.publish))


def test_server_id_of_a_member_with_several_endpoints_is_stored() -> None:
    decision = decided(record_of(P, A), replace(P, other_endpoints=(key("alias"),)), A)
    assert [note.server_id for note in decision.notes] == [P.server_id]


def test_dead_former_primary_stays_a_member_when_its_alias_moves_to_the_primary() -> None:
    former = derived(mariadb_primary(key=key("alias"), server_id=77))
    servers = replace(P, other_endpoints=(key("alias"),)), A, replace(former, key=key("old"))
    decision = decided(record_of(P, A, deposed=former), *servers)
    (note,) = (note for note in decision.notes if note.server_uuid == former.server_uuid)
    assert (note.endpoint, note.role, note.server_id) == (key("old"), Role.DEPOSED, 77)
    assert not any((decision.removed, decision.fences))


def test_primary_is_published_again_once_discovery_has_given_up_its_endpoint() -> None:
    failing = replace(P, other_endpoints=(key("alias"),), moved=True)
    assert decided(record_of(P, A), failing, A).publish is None
    switched = replace(failing, key=key("alias"), other_endpoints=(P.key,))
    replica = replace(A, channels=(replace(A.channels[0], source=switched.key),))
    decision = decided(record_of(P, A), switched, replica)
    assert decision.publish is not None
    assert not any((decision.procedure, decision.fences, decision.removed))
