"""`primacy node …` on a real group: what operators type, what they read, what scripts get."""

import contextlib
import json
from pathlib import Path

import grpc

from lab.eventually import eventually
from lab.nodes.command_line import Done, primacy
from lab.nodes.consensus_group import STEADY, MemberProcess, consensus_group
from services.ctl.commands.store import NewGroup, Store
from services.shared.group_version import MAX_GROUP_VERSION


async def node_command(member: MemberProcess, *arguments: str) -> Done:
    host, _, port = member.api_endpoint.rpartition(":")
    return await primacy("node", *arguments, "--nodes", f"{host}:{int(port) - 3}")


async def test_operator_adds_a_member_moves_leadership_and_removes_another(tmp_path: Path) -> None:
    async with consensus_group(tmp_path, extra=STEADY) as group, contextlib.AsyncExitStack() as stack:
        leader = await group.start()
        follower = group.others(leader)[0]
        new = await group.joiner(stack, 4)
        new.start()

        where = ("--raft-endpoint", f"127.0.0.1:{new.raft_port}", "--api-endpoint", new.api_endpoint)
        tried = await node_command(follower, "add-member", "node4", "--id", "4", *where, "--plan")
        assert (tried.code, tried.err) == (0, "")
        assert tried.out.startswith("dry run, nothing was changed; result would be: node4 was added as member 4\n")
        added = await node_command(follower, "add-member", "node4", "--id", "4", *where)
        assert added.out.startswith("node4 was added as member 4\n")

        async def votes() -> bool:
            listed = await node_command(follower, "list", "--output", "json")
            kinds = {member["name"]: member["kind"] for member in json.loads(listed.out)["members"]}
            return kinds.get("node4") == "MEMBER_KIND_VOTER"

        await eventually(votes, within=30)

        blocked = await node_command(follower, "remove", leader.name)
        assert (blocked.code, blocked.out) == (1, "")
        assert "the change is blocked (LEADER_ITSELF)" in blocked.err
        moved = await node_command(follower, "transfer", "node4")
        assert moved.out.startswith("node4 leads in term ")
        removed = await node_command(follower, "remove", leader.name)
        assert removed.out.startswith(f"{leader.name} was removed\n")

        status = await node_command(follower, "status")
        assert status.out.startswith("led by node4 in term ")
        assert status.code == 0
        unknown = await node_command(follower, "promote-learner", "node9")
        assert unknown.code == 3
        assert "no member has the name or id 'node9'" in unknown.err


async def test_raise_version_reports_the_version(tmp_path: Path) -> None:
    async with consensus_group(tmp_path, 1) as group:
        group.members[0].start()
        await group.leader()
        raised = await node_command(group.members[0], "raise-version")
        assert raised.out == f"the group uses version {MAX_GROUP_VERSION}\n"


async def test_last_survivor_becomes_a_new_group_and_takes_new_members(tmp_path: Path) -> None:
    async with consensus_group(tmp_path) as group, contextlib.AsyncExitStack() as stack:
        leader = await group.start()
        survivor = group.others(leader)[0]
        members = survivor.environment["PRIMACY_CONSENSUS_MEMBERS"]
        for member in group.members:
            member.kill()
        store = ("--store", f"sqlite:///{survivor.database}")

        looked = await primacy("node", "inspect", *store, "--output", "json")
        assert json.loads(looked.out)["member_id"] == survivor.member_id
        assert json.loads(looked.out).keys() == Store.__annotations__.keys()
        refused = await primacy("node", "force-new-group", *store)
        assert refused.code == 1
        assert "nothing was changed" in refused.err
        done = await primacy("node", "force-new-group", *store, "--i-accept-loss", "--output", "json")
        assert done.code == 0
        assert json.loads(done.out)["group_id"] != json.loads(done.out)["former_group_id"]
        assert json.loads(done.out).keys() == NewGroup.__annotations__.keys()

        survivor.start()
        assert await group.leader(among=(survivor,)) is survivor
        status = await survivor.status()
        assert [member.member_id for member in status.members] == [survivor.member_id]
        assert members == survivor.environment["PRIMACY_CONSENSUS_MEMBERS"]  # It needs no other settings for that.

        new = await group.joiner(stack, 7)
        new.start()
        where = ("--raft-endpoint", f"127.0.0.1:{new.raft_port}", "--api-endpoint", new.api_endpoint)
        added = await node_command(survivor, "add-member", "node7", "--id", "7", *where)
        assert added.code == 0

        async def votes() -> bool:
            return (await new.status()).quorum_need == 2

        await eventually(votes, within=30, retry_on=grpc.aio.AioRpcError)


async def test_damaged_or_absent_store_is_one_clear_line(tmp_path: Path) -> None:
    absent = await primacy("node", "inspect", "--store", f"sqlite:///{tmp_path / 'none.db'}")
    assert absent.code == 1
    assert absent.out == ""
    assert absent.err.count("\n") == 1
