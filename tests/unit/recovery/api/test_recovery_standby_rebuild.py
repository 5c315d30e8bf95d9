"""Which servers `standby set --rebuild` replaces, and which callers may request it."""

from copy import replace
from unittest.mock import Mock

import pytest
from primacy.recovery.v1 import cluster_pb2

from services.recovery.api.cluster_server import ClusterServicer
from services.recovery.core.model.errors import DeclarationRefused
from services.recovery.core.model.servers.record import ClusterRecord, MemberRecord
from services.recovery.core.rules.decision.standby_declarations import describe_rebuild, find_members_to_rebuild
from services.shared.runtime.rpc.authorization import RoleMissing
from services.shared.runtime.security import roles
from services.shared.runtime.security.callers import Caller, set_caller
from services.shared.topology.role import Role
from tests.support.recovery.topologies import CLUSTER, READ, UNREADABLE, P, key, primary, replica, uuid

PRIMARY, DETACHED = primary(reading=READ), replace(replica("a", 101), channels=())
MEMBER = MemberRecord(DETACHED.server_uuid, DETACHED.key, Role.DIVERGED, subcluster="dr")


def test_members_of_the_record_and_joining_ones_are_replaced() -> None:
    elsewhere = MemberRecord(uuid(7), key("x"), Role.DIVERGED, subcluster="shop")
    record = ClusterRecord(CLUSTER, "shop", P, uuid(1), 1, members=(MEMBER, elsewhere))
    joining = MemberRecord(uuid(8), key("y"), Role.COPYING, subcluster="dr")
    assert find_members_to_rebuild(record, "dr", [joining]) == [MEMBER, joining]


def test_a_member_is_named_even_if_it_does_not_respond() -> None:
    assert f"{uuid(1)}:101 are exported" in describe_rebuild(MEMBER, DETACHED, PRIMARY, "shop")
    silent = replace(DETACHED, reading=UNREADABLE)
    assert describe_rebuild(MEMBER, silent, PRIMARY, "shop").startswith("all data of a:3306 is replaced")


def test_a_detached_member_with_unrelated_data_is_refused() -> None:
    with pytest.raises(DeclarationRefused, match="never been a copy"):
        describe_rebuild(MEMBER, replace(DETACHED, executed_gtid_set=f"{uuid(9)}:1-5"), PRIMARY, "shop")


async def test_an_operator_may_not_rebuild() -> None:
    set_caller(Caller("cert:ann", "", roles.Role.OPERATOR))
    request = cluster_pb2.SetStandbyRequest(cluster="shop", standby="dr", owner="ann", rebuild=True)
    with pytest.raises(RoleMissing, match="needs the role admin"):
        await ClusterServicer(Mock(), Mock(), Mock()).SetStandby(request, None)
