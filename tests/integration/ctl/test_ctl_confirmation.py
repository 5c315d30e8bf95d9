"""At a terminal, a command shows what its plan gives up, asks if that is data, and binds its request to the plan."""

import pytest
from primacy.advice.v1.impact_pb2 import Consequence, Impact
from primacy.recovery.v1 import cluster_pb2, planned_work_pb2, policy_pb2, recovery_pb2, topology_pb2

from lab.nodes.suite import free_base_port
from services.shared.runtime.config.nodes import NodeAddress
from tests.integration.ctl.ctl_world import FakeNode, running
from tests.support.terminal import at_terminal

ID = "3e11fa47-71ca-11e1-9e33-c80aa9429562"
LOSS = Impact(headline="Do it", gives_up=[Consequence(kind=Consequence.KIND_DATA, key="rows", text="Erases 72 rows.")])
PAUSE = Impact(headline="Do it", gives_up=[Consequence(kind=Consequence.KIND_WRITES, key="pause", text="A pause.")])
PLAN = {"impact": LOSS, "successor": "b:3306"}
COMMANDS = {
    "server rebuild a": recovery_pb2.StartRebuildResponse(plan=PLAN),
    "failover a:3306": recovery_pb2.StartFailoverResponse(plan=PLAN),
    "failover a:3306 --if-failed --no-wait": recovery_pb2.StartRecoveryResponse(plan=PLAN),
    f"cancel {ID} --no-wait": recovery_pb2.CancelRecoveryResponse(impact=LOSS),
    "acknowledge --all --reason test": policy_pb2.AcknowledgeResponse(impact=LOSS),
    "server forget a": cluster_pb2.ForgetMembersResponse(declaration={"impact": LOSS}),
    "adopt a": cluster_pb2.AdoptPrimaryResponse(declaration={"impact": LOSS}),
    "resume shop": cluster_pb2.ResumeClusterResponse(declaration={"impact": LOSS}),
    "server replication skip a": topology_pb2.SkipTransactionResponse(change={"impact": LOSS}),
}


async def run(line: str, response, answer: str):
    """Return the exit code, the output, and the requests that were no dry runs."""
    method = response.DESCRIPTOR.name.removesuffix("Response")
    async with running(FakeNode(NodeAddress("127.0.0.1", free_base_port(1)), {method: response})) as node:
        code, output = await at_terminal(f"{line} --nodes {node.node}", answer)
    return code, output, [request for name, request in node.asked if name == method and not request.validate_only]


@pytest.mark.parametrize("line", COMMANDS)
async def test_request_that_gives_up_data_is_sent_only_with_its_confirmed_plan(line: str) -> None:
    code, output, sent = await run(line, COMMANDS[line], "n")
    assert (code, sent) == (1, [])
    assert output.startswith("Do it data: Erases 72 rows.")

    _, _, sent = await run(line, COMMANDS[line], "y")
    assert [request.confirmed for request in sent] == [LOSS]


@pytest.mark.parametrize(
    ("line", "response"),
    [
        ("server replication detach a", topology_pb2.DetachResponse(change={"impact": PAUSE})),
        ("server rejoin a", recovery_pb2.StartRejoinResponse(plan={"impact": PAUSE})),
        ("drain a", planned_work_pb2.DrainResponse(progress={"impact": PAUSE})),
        ("roll shop true", planned_work_pb2.RollResponse(progress={"impact": PAUSE})),
    ],
    ids=["detach", "rejoin", "drain", "roll"],
)
async def test_request_that_gives_up_no_data_is_bound_without_a_question(line: str, response) -> None:
    _, output, sent = await run(line, response, "n")
    assert ("A pause." in output, "Continue?" in output) == (True, False)
    assert [request.confirmed for request in sent] == [PAUSE]


async def test_yes_skips_the_plan() -> None:
    _, _, (request,) = await run("server rebuild a --yes", COMMANDS["server rebuild a"], "n")
    assert not request.HasField("confirmed")
