"""`PrimaryFollower` with real members, and with scripted ones for responses that arrive out of order."""

import signal
from collections.abc import Awaitable
from pathlib import Path

import grpc
import pytest
from primacy.client import NoPrimary, Primary, PrimaryFollower, Tls
from primacy.consensus.v1 import state_pb2
from primacy.consensus.v1.access_pb2 import SetBearerTokenRequest
from primacy.consensus.v1.access_pb2_grpc import AccessServiceStub

from lab.eventually import eventually
from lab.nodes.certificates import Authority
from lab.nodes.consensus_group import Group, MemberProcess, acquire, consensus_group, new_id
from services.shared.runtime.security.trust import token_digest
from tests.integration.client.scripted_primary import ScriptedPrimaryService
from tests.support.tls_members import equip

Nodes = tuple[ScriptedPrimaryService, ScriptedPrimaryService]
CLUSTER_ID = new_id()
SESSION_ID = new_id()


async def publish(group: Group, endpoint: str, *, epoch: int, among: tuple[MemberProcess, ...] = ()) -> None:
    """Publish the primary of the cluster `shop`, on the member that leads."""

    async def published() -> bool:
        leader = await group.leader(among=among)
        request = state_pb2.PublishPrimaryRequest(
            request_id=new_id(),
            fencing_token=(await acquire(leader, SESSION_ID)).lease.fencing_token,
            cluster_id=CLUSTER_ID,
            alias="shop",
            endpoint=endpoint,
            server_uuid=endpoint,
            replaced_epoch=epoch - 1,
        )
        return (await leader.state.PublishPrimary(request, timeout=5)).primary.epoch == epoch

    await eventually(published, within=60, retry_on=grpc.aio.AioRpcError)


def follows(follower: PrimaryFollower, endpoint: str) -> Awaitable[bool]:
    return eventually(lambda: follower.primary(0).endpoint == endpoint, within=60, retry_on=NoPrimary)


def fails_with(follower: PrimaryFollower, problem: str) -> Awaitable[bool]:
    def has_failed() -> bool:
        with pytest.raises(NoPrimary) as error:
            follower.primary(0)
        return problem in str(error.value)

    return eventually(has_failed, within=60)


async def test_follows_despite_a_frozen_node_and_keeps_the_primary_without_any_node(tmp_path: Path) -> None:
    async with consensus_group(tmp_path, extra={"profile": "wan"}) as group:
        frozen = await group.start()
        await publish(group, "db1:3306", epoch=1)
        nodes = [member.api_endpoint for member in (frozen, *group.others(frozen))]
        # With this deadline, a client that waits for the frozen node fails the test.
        with PrimaryFollower("shop", nodes, stream_deadline_s=600) as follower:
            epochs: list[int] = []
            follower.on_change(lambda primary: epochs.append(primary.epoch))
            await follows(follower, "db1:3306")
            frozen.signal(signal.SIGSTOP)
            await publish(group, "db2:3306", epoch=2, among=group.others(frozen))
            await follows(follower, "db2:3306")

            for member in group.members:
                member.kill()
            await eventually(lambda: (follower.staleness_s or 0) > 2, within=30)
            assert (follower.primary(0).host, follower.primary(0).port) == ("db2", 3306)

            await group.start()
            await publish(group, "db3:3306", epoch=3)
            await follows(follower, "db3:3306")
        assert epochs == [1, 2, 3]


async def test_tls_and_tokens(tmp_path: Path) -> None:
    authority = Authority(tmp_path / "certificates")
    own, foreign = authority.issue("shop"), Authority(tmp_path / "foreign").issue("shop")
    tls = Tls(own.ca, own.cert, own.key)
    async with consensus_group(tmp_path, 1) as group:
        (member,) = group.members
        equip(member, authority.issue(member.name))
        await group.start()
        await publish(group, "db1:3306", epoch=1)
        token = SetBearerTokenRequest(holder="shop", role="viewer", digest=token_digest("s3cret"))
        await AccessServiceStub(member.channel).SetBearerToken(token, timeout=30)
        nodes = [member.api_endpoint]
        with PrimaryFollower("shop", nodes, tls=tls, token="s3cret") as follower:
            await follows(follower, "db1:3306")
        with PrimaryFollower("shop", nodes, tls=tls, token="wrong") as follower:
            await fails_with(follower, f"{member.api_endpoint}: UNAUTHENTICATED")
        with PrimaryFollower("shpo", nodes, tls=tls) as follower:
            await fails_with(follower, "NOT_FOUND")
        with PrimaryFollower("shop", nodes, tls=Tls(own.ca, foreign.cert, foreign.key)) as follower:
            await fails_with(follower, "UNAVAILABLE")
            own.key.replace(foreign.key)  # The follower may read the files at any moment.
            own.cert.replace(foreign.cert)
            await follows(follower, "db1:3306")


async def test_silent_stream_is_replaced(nodes: Nodes) -> None:
    node, _ = nodes
    node.publish("db1:3306", epoch=1, revision=10)
    with PrimaryFollower("shop", [node.endpoint], stream_deadline_s=1) as follower:
        await follows(follower, "db1:3306")
        node.publish("db2:3306", epoch=2, revision=20, notify=False)
        await follows(follower, "db2:3306")


@pytest.mark.parametrize(
    ("cluster_id", "epoch", "revision", "expected"),
    [
        pytest.param("c1", 4, 40, "db1:3306", id="older-epoch"),
        pytest.param("c1", 4, 60, "db1:3306", id="older-epoch-from-a-restored-group"),
        pytest.param("c1", 6, 60, "db2:3306", id="newer-epoch"),
        pytest.param("c2", 9, 40, "db1:3306", id="cluster-that-had-the-alias-before"),
        pytest.param("c2", 1, 60, "db2:3306", id="alias-has-moved"),
    ],
)
async def test_only_a_newer_response_replaces_the_primary(
    nodes: Nodes, cluster_id: str, epoch: int, revision: int, expected: str
) -> None:
    first, second = nodes
    first.publish("db1:3306", epoch=5, revision=50)
    with PrimaryFollower("shop", [first.endpoint, second.endpoint], stream_deadline_s=0.5) as follower:
        endpoints: list[str] = []
        follower.on_change(lambda primary: endpoints.append(primary.endpoint))
        await follows(follower, "db1:3306")
        second.publish("db2:3306", cluster_id=cluster_id, epoch=epoch, revision=revision)
        await eventually(second.has_renewed(2), within=60)  # The client has read a whole new stream.
        await follows(follower, expected)
    assert endpoints == list(dict.fromkeys(("db1:3306", expected)))


async def test_failing_listener_stops_neither_the_follower_nor_other_listeners(nodes: Nodes) -> None:
    def fail(primary: Primary) -> None:
        raise ValueError(primary.endpoint)

    node, _ = nodes
    with PrimaryFollower("shop", [node.endpoint]) as follower:
        epochs: list[int] = []
        follower.on_change(fail)
        follower.on_change(lambda primary: epochs.append(primary.epoch))
        for epoch in (1, 2):
            node.publish(f"db{epoch}:3306", epoch=epoch, revision=epoch)
            await follows(follower, f"db{epoch}:3306")
    assert epochs == [1, 2]
    with pytest.raises(RuntimeError, match="closed"):
        follower.primary()


async def test_outage_of_a_node_is_logged_when_it_begins_and_ends(
    nodes: Nodes, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "primacy.client")
    node, _ = nodes
    node.is_failing = True
    node.publish("db1:3306", epoch=1, revision=10)
    with PrimaryFollower("shop", [node.endpoint], stream_deadline_s=600) as follower:
        await eventually(lambda: node.stream_count > 3, within=60)
        node.is_failing = False
        await follows(follower, "db1:3306")
    assert [record.levelname for record in caplog.records if node.endpoint in record.message] == ["WARNING", "INFO"]


def test_invalid_arguments_are_refused(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="only over TLS"):
        PrimaryFollower("shop", ["127.0.0.1:1", "node2.invalid:14054"], token="s3cret")
    with pytest.raises(ValueError, match="must be a list"):
        PrimaryFollower("shop", "127.0.0.1:1")
    with pytest.raises(FileNotFoundError):
        PrimaryFollower("shop", ["127.0.0.1:1"], tls=Tls(tmp_path / "ca", tmp_path / "cert", tmp_path / "key"))
    (empty := tmp_path / "empty").touch()
    with pytest.raises(OSError, match="the file is empty"):
        PrimaryFollower("shop", ["127.0.0.1:1"], tls=Tls(empty, empty, empty))
