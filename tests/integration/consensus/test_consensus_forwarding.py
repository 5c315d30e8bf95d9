"""Any member takes any write and answers newest reads: it asks the leader (P4)."""

from collections.abc import AsyncIterator
from pathlib import Path

import grpc
import pytest
from primacy.consensus.v1 import primary_pb2, state_pb2

from lab.nodes.consensus_group import STEADY, Group, acquire, consensus_group, new_id, register
from services.shared.runtime.rpc.status import parse_error


@pytest.fixture
async def group(tmp_path: Path) -> AsyncIterator[Group]:
    """Three members that follow a leader."""
    async with consensus_group(tmp_path, extra=STEADY) as made:
        for member in made.members:
            member.start()
        await made.leader(within=20)
        await made.agree(within=20)  # The last of them may still be starting.
        yield made


def publication(token: int, cluster_id: str) -> state_pb2.PublishPrimaryRequest:
    request = state_pb2.PublishPrimaryRequest(
        request_id=new_id(), fencing_token=token, cluster_id=cluster_id, alias=f"shop-{cluster_id}"
    )
    request.endpoint = "db1:3306"
    return request


async def test_write_on_a_follower_shows_in_the_next_newest_read_of_another(group: Group) -> None:
    leader = await group.leader()
    token = (await acquire(leader)).lease.fencing_token
    one, other = group.others(leader)
    for _ in range(10):
        cluster_id = new_id()
        await one.state.PublishPrimary(publication(token, cluster_id), timeout=5)
        newest = primary_pb2.GetPrimaryRequest(cluster=cluster_id)
        assert (await other.primary_service.GetPrimary(newest, timeout=5)).primary.epoch == 1


async def test_refusal_of_the_leader_reaches_the_callers_of_followers(group: Group) -> None:
    leader = await group.leader()
    token = (await acquire(leader)).lease.fencing_token
    follower = group.others(leader)[0]
    opened = await register(follower, token)
    with pytest.raises(grpc.aio.AioRpcError) as refused:
        await register(follower, token, cluster_id=opened.cluster_id)
    told = parse_error(refused.value)
    assert told.reason == "RECOVERY_OPEN"
    assert told.metadata["recovery_id"] == opened.recovery_id


async def test_nobody_leads_means_that_nothing_was_written(group: Group) -> None:
    leader = await group.leader()
    token = (await acquire(leader)).lease.fencing_token
    survivor, other = group.others(leader)
    leader.kill()
    other.kill()
    with pytest.raises(grpc.aio.AioRpcError) as refused:
        await register(survivor, token)
    assert parse_error(refused.value).reason in {"NO_LEADER", "OUTCOME_UNKNOWN"}
