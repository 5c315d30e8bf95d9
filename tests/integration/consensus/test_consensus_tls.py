"""Members that prove who they are with certificates (W1)."""

from collections.abc import AsyncIterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import grpc
import pytest
from primacy.consensus.v1 import consensus_pb2 as pb
from primacy.consensus.v1 import consensus_pb2_grpc as pb_grpc
from primacy.consensus.v1 import raft_pb2, raft_pb2_grpc

from lab.eventually import eventually
from lab.nodes.certificates import Authority, Certificate
from lab.nodes.consensus_group import STEADY, Group, MemberProcess, consensus_group
from services.shared.group_version import MAX_GROUP_VERSION
from tests.support.tls_members import accepts_callers, equip


@pytest.fixture
async def group(tmp_path: Path) -> AsyncIterator[Group]:
    """Three members that do not run yet."""
    async with consensus_group(tmp_path, extra=STEADY) as made:
        yield made


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    """Whose word all members take."""
    return Authority(tmp_path / "certificates")


async def two_are_heard(leader: MemberProcess) -> None:
    """Everybody counts as heard at the moment of the election (E11), so wait until that is over."""

    async def counted() -> bool:
        return (await leader.status()).quorum_have == 2

    await eventually(counted, within=20)


async def append(
    member: MemberProcess, certificate: Certificate, group_id: str, *messages: raft_pb2.AppendRequest
) -> None:
    """Speak to a member as another one that claims to know a newer configuration, until it ends the stream."""
    hello = raft_pb2.Hello(
        protocol_min=1,
        protocol_max=1,
        group_version_max=MAX_GROUP_VERSION,
        group_id=group_id,
        member_id=99,
        to_member_id=member.member_id,
        incarnation="stranger",
        configuration_index=1 << 40,
    )
    credentials = grpc.ssl_channel_credentials(
        certificate.ca.read_bytes(), certificate.key.read_bytes(), certificate.cert.read_bytes()
    )
    named = (("grpc.ssl_target_name_override", member.name),)
    async with grpc.aio.secure_channel(f"127.0.0.1:{member.raft_port}", credentials, named) as channel:
        while True:
            stream = raft_pb2_grpc.RaftServiceStub(channel).Append(
                iter((raft_pb2.AppendRequest(hello=hello), *messages))
            )
            try:
                async for _ in stream:
                    pass
                return
            except grpc.aio.AioRpcError as error:
                # A write at the moment when the member ends the stream fails like this, and hides why it was ended.
                if error.code() is not grpc.StatusCode.INTERNAL:
                    raise


async def test_members_with_their_own_certificates_form_a_group_that_no_other_can_lead(
    group: Group, authority: Authority
) -> None:
    for member in group.members:
        equip(member, authority.issue(member.name))
        member.start()
    leader = await group.leader(within=20)
    await group.agree()
    status = await leader.status()
    beyond = raft_pb2.Heartbeat(term=status.term + 1, commit_index=1 << 40, promise_ns=300_000_000, round=1)
    unreadable = raft_pb2.LogEntry(term=status.term, kind=raft_pb2.LogEntry.KIND_CONFIG, data=b"?")
    attack = (
        raft_pb2.AppendRequest(entries=raft_pb2.Entries(term=status.term, entries=[unreadable])),
        raft_pb2.AppendRequest(heartbeat=raft_pb2.Heartbeat(term=1 << 63, promise_ns=1 << 62)),
    )
    with pytest.raises(grpc.aio.AioRpcError, match="this is group ") as refused:
        await append(leader, authority.issue("client", "node"), "?")
    group_id = str(refused.value.details()).split()[3].rstrip(",")
    for member in group.members:
        with pytest.raises(grpc.aio.AioRpcError) as refused:
            await append(member, authority.issue("client", "node"), group_id, raft_pb2.AppendRequest(heartbeat=beyond))
        assert "does not belong to a known member" in str(refused.value.details())
        # The certificate of a member opens the port, and still no message ends a process.
        await append(member, authority.issue("node1"), group_id, *attack)
    assert (await leader.status()).term == status.term
    await group.agree()


async def test_member_with_an_expired_certificate_stays_outside_and_a_viewer_changes_nothing(
    group: Group, authority: Authority
) -> None:
    expired = group.member(3)
    for member in group.others(expired):
        equip(member, authority.issue(member.name))
    equip(expired, authority.issue(expired.name, valid_for=-timedelta(hours=1)))
    for member in group.members:
        member.start()
    leader = await group.leader(among=group.others(expired), within=20)
    await two_are_heard(leader)
    assert "became_leader" not in expired.output

    await accepts_callers(leader)
    viewer = authority.issue("reader")
    credentials = grpc.ssl_channel_credentials(
        viewer.ca.read_bytes(), viewer.key.read_bytes(), viewer.cert.read_bytes()
    )
    named = (("grpc.ssl_target_name_override", leader.name),)
    async with grpc.aio.secure_channel(leader.api_endpoint, credentials, named) as channel:
        stub = pb_grpc.GroupServiceStub(channel)
        assert (await stub.GetStatus(pb.GetStatusRequest())).leader.name == leader.name
        with pytest.raises(grpc.aio.AioRpcError, match="needs the role admin"):
            await stub.TransferLeadership(pb.TransferLeadershipRequest())


async def test_member_with_the_certificate_of_another_is_named(group: Group, authority: Authority) -> None:
    impostor = group.member(3)
    for member in group.others(impostor):
        equip(member, authority.issue(member.name))
    equip(impostor, authority.issue("node2", beside="stolen"))
    for member in group.members:
        member.start()
    leader = await group.leader(among=group.others(impostor), within=20)
    refused = "the certificate does not belong to member node3"
    await eventually(lambda: refused in impostor.output or None, within=10, message=lambda: impostor.output)
    await two_are_heard(leader)


async def test_caller_without_a_certificate_is_not_answered(group: Group, authority: Authority) -> None:
    for member in group.members:
        equip(member, authority.issue(member.name))
        member.start()
    leader = await group.leader(within=20)
    async with grpc.aio.insecure_channel(leader.api_endpoint) as channel:
        plain: Any = channel.unary_unary("/primacy.consensus.v1.GroupService/GetStatus")
        with pytest.raises(grpc.aio.AioRpcError) as refused:
            await plain(pb.GetStatusRequest().SerializeToString(), timeout=3)
    assert refused.value.code() is grpc.StatusCode.UNAVAILABLE


@pytest.mark.parametrize("listener", ["LISTEN", "RAFT_LISTEN"])
def test_plain_text_off_loopback_is_refused(group: Group, listener: str) -> None:
    member = group.member(1)
    port = member.environment[f"PRIMACY_CONSENSUS_{listener}"].rpartition(":")[2]
    member.environment[f"PRIMACY_CONSENSUS_{listener}"] = f"0.0.0.0:{port}"
    member.start()
    assert member.wait() == 78
    assert "reachable from other machines" in member.output
