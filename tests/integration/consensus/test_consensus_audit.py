"""Who changed what is known to all members, and outlives the one that was asked."""

import json
import os
import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import grpc
import pytest
from primacy.consensus.v1 import audit_pb2, audit_pb2_grpc
from primacy.consensus.v1 import registry_pb2 as pb
from primacy.consensus.v1 import registry_pb2_grpc as pb_grpc

from lab.eventually import eventually
from lab.nodes.certificates import Authority, Certificate
from lab.nodes.command_line import primacy
from lab.nodes.consensus_group import STEADY, MemberProcess, consensus_group
from services.shared.runtime.config.nodes import NodeAddress, Service
from tests.support.tls_members import accepts_callers, equip

HOSTILE = "\u202e\"'\\" * 200


@asynccontextmanager
async def registry_for(
    certificate: Certificate, member: MemberProcess
) -> AsyncIterator[pb_grpc.RegistryServiceAsyncStub]:
    files = (file.read_bytes() for file in (certificate.ca, certificate.key, certificate.cert))
    named = (("grpc.ssl_target_name_override", member.name),)
    async with grpc.aio.secure_channel(member.api_endpoint, grpc.ssl_channel_credentials(*files), named) as channel:
        yield pb_grpc.RegistryServiceStub(channel)


def switch(value: str) -> pb.SetSettingRequest:
    """Return a request of Ann, who calls herself Carl."""
    return pb.SetSettingRequest(request_id=str(uuid.uuid4()), name="recoveries", value=value, owner="carl", reason="-")


def downtime(reason: str) -> pb.BeginDowntimeRequest:
    """Return a request of Bob about one server."""
    instance = "db1:3306"
    return pb.BeginDowntimeRequest(
        request_id=str(uuid.uuid4()), instance=instance, owner="bob", reason=reason, force=True
    )


async def test_changes_of_two_people_are_listed_after_the_leader_was_killed(tmp_path: Path) -> None:
    authority = Authority(tmp_path / "certificates")
    ann, bob = authority.issue("ann", "admin"), authority.issue("bob", "operator")
    log = tmp_path / "audit.log"
    async with consensus_group(tmp_path, extra={**STEADY, "audit_log": str(log)}) as group:
        for member in group.members:
            equip(member, authority.issue(member.name))
            member.start()
        leader = await group.leader(within=20)
        follower, other = group.others(leader)
        for member in group.members:
            await accepts_callers(member)
        async with registry_for(ann, follower) as registry:
            await registry.SetSetting(switch("off"), timeout=5)
        async with registry_for(bob, leader) as registry:
            with pytest.raises(grpc.aio.AioRpcError):
                await registry.SetSetting(switch("on"), timeout=5)
            await registry.BeginDowntime(downtime(HOSTILE), timeout=5)
            await registry.BeginDowntime(downtime("upgrade"), timeout=5)

        async def listed(*arguments: str) -> str:
            node = NodeAddress("127.0.0.1", int(other.api_endpoint.rpartition(":")[2]) - Service.CONSENSUS.value)
            files = {"CERT": bob.cert, "KEY": bob.key, "CA": bob.ca}
            environment = {f"PRIMACY_CTL_TLS_{name}_FILE": str(file) for name, file in files.items()}
            done = await primacy(
                "history", "--calls", *arguments, "--nodes", str(node), environment={**os.environ, **environment}
            )
            assert done.code == 0, done.err
            return done.out

        async def known(count: int) -> bool:
            stub = audit_pb2_grpc.AuditServiceStub(other.channel)
            records = (await stub.ListAuditRecords(audit_pb2.ListAuditRecordsRequest())).records
            return log.exists() and len(records) == len(log.read_bytes().splitlines()) == count

        await eventually(partial(known, 4), within=10)
        leader.kill()
        await group.leader(among=(follower, other), within=20)
        async with registry_for(ann, other) as registry:
            await registry.SetSetting(switch("on"), timeout=5)
        await eventually(partial(known, 5), within=10)

        lines = (await listed()).splitlines()
        assert len(lines) == 5, lines
        assert all(each.isprintable() for each in lines)
        assert lines[-1].endswith("SetSetting     ok            name=recoveries value=off reason=-"), lines
        records = json.loads(
            await listed("--text", "recoveries", "--since", "1h", "--method", "setSetting", "--output", "json")
        )["calls"]
        assert [(each["caller"], each["claimed_name"], each["status"]) for each in records] == [
            ("cert:ann", "carl", "OK"),
            ("cert:bob", "carl", "PERMISSION_DENIED"),
            ("cert:ann", "carl", "OK"),
        ]
        assert json.loads(records[0]["replaced"])["setting"]["value"] == "off"
    written = log.read_text(encoding="utf-8").splitlines()
    assert sorted(json.loads(each)["caller"] for each in written) == ["cert:ann"] * 2 + ["cert:bob"] * 3
