"""Every public method reports all invalid fields of a request in one error, and takes clusters by name."""

from pathlib import Path
from typing import Any, Final

import grpc
import pytest
from google.protobuf.message_factory import GetMessages
from google.rpc import error_details_pb2
from grpc_status import rpc_status

from lab import Lab
from lab.nodes.command_line import primacy
from lab.nodes.outcome import protect
from lab.nodes.suite import Suite
from services.shared.runtime.config.nodes import Service
from services.shared.runtime.rpc.contract import contract_files, public_method_descriptors
from services.shared.runtime.rpc.status import parse_error

pytestmark = [pytest.mark.timeout(180), pytest.mark.mysql]

_DURATION: Final = {"seconds": -1}
_TIME: Final = {"seconds": 2**40}
_MEMBER: Final = {"member_id": 2**63, "raft_endpoint": "node4", "api_endpoint": "node4", "preference": 101}
INVALID: Final[dict[str, Any]] = {
    **dict.fromkeys(("instance", "source", "successor", "expected_successor"), "db1:port"),
    **dict.fromkeys(("request_id", "recovery_id"), "no UUID"),
    **dict.fromkeys(("owner", "reason", "channel", "domain"), "two\nlines"),
    **dict.fromkeys(("timeout", "catch_up_timeout", "delay", "hold", "expire_after"), _DURATION),
    **dict.fromkeys(("at_time", "begin_time", "end_time", "since_time", "until_time"), _TIME),
    **dict.fromkeys(("member", "new_member"), _MEMBER),
    **dict.fromkeys(("kind", "rule"), 999),
    **dict.fromkeys(("kinds", "states"), (999,)),
    "old_member_id": 2**63,
    "page_size": 1001,
    "page_token": "!",
}
"""An invalid value for each name of a field, which has the same meaning in all requests."""


def invalid_paths(request: Any) -> set[str]:
    """Return the fields that a request sets; of the alternatives in a `oneof`, it keeps only the last."""
    names = {field.name for field, _ in request.ListFields()}
    members = {name for name in names if INVALID[name] is _MEMBER}
    return names - members | {f"{name}.{attribute}" for name in members for attribute in _MEMBER}


async def reported_paths(channel: Any, path: str, request: Any) -> set[str]:
    # A stream is refused before its first response, so it can be called like any other method.
    with pytest.raises(grpc.aio.AioRpcError) as refusal:
        await channel.unary_unary(path)(request.SerializeToString(), timeout=30)
    status, details = rpc_status.from_call(refusal.value), error_details_pb2.BadRequest()  # type: ignore[arg-type]
    assert status is not None, (path, refusal.value)
    assert any(detail.Unpack(details) for detail in status.details), (path, status)
    return {violation.field for violation in details.field_violations}


async def assert_all_invalid_fields_are_reported(channel: Any) -> None:
    messages, unreported = GetMessages(contract_files()), {}
    for path, method in public_method_descriptors().items():
        request_type = messages[method.input_type.removeprefix(".")]
        fields = {name: value for name, value in INVALID.items() if name in request_type.DESCRIPTOR.fields_by_name}
        if fields:
            request = request_type(**fields)
            unreported[path] = invalid_paths(request) - await reported_paths(channel, path, request)
    assert len(unreported) > 80
    assert {path: fields for path, fields in unreported.items() if fields} == {}


def requests_about(cluster: str, replica: str) -> dict[str, Any]:
    """Return a valid request for each public method that takes a cluster, by path. None changes much."""
    common = {"cluster": cluster, "validate_only": True, "reason": "test", "alias": "blog", "client_id": "test"}
    special: dict[str, dict[str, Any]] = {
        "SetPolicy": {"policy": {"cluster_id": cluster, "mode": "MODE_ACT"}},
        "DeletePolicy": {"policy": {"cluster_id": cluster}},
        "ConfigureServers": {"fixes": {replica: {}}},
        "SetStandby": {"standby": replica, "name": "far"},
        **{name: {"instance": replica} for name in ("AddServer", "StartRebuild", "Drain", "Undrain")},
    }
    messages, requests = GetMessages(contract_files()), {}
    for path, method in public_method_descriptors().items():
        request_type = messages[method.input_type.removeprefix(".")]
        names = request_type.DESCRIPTOR.fields_by_name
        assert [name for name in names if "cluster" in name] in ([], ["cluster"]), path
        if "cluster" in names or method.name in special:
            fields = {name: value for name, value in common.items() if name in names}
            requests[path] = request_type(**fields, **special.get(method.name, {}))
    return requests


async def refusal_of(channel: Any, path: str, request: Any) -> str:
    """Return the reason for which a call fails before its first response; empty if it does not."""
    call = channel.unary_stream(path)(request.SerializeToString(), timeout=30)
    try:
        await call.read()
    except grpc.aio.AioRpcError as error:
        return parse_error(error).reason or error.code().name
    finally:
        call.cancel()
    return ""


async def test_every_public_method_reports_all_invalid_fields_and_takes_a_cluster_by_name(
    lab: Lab, tmp_path: Path
) -> None:
    fleet = await lab.deploy("p -> r1")
    async with Suite(fleet, tmp_path, nodes=1) as suite:
        await protect(suite, fleet, within=120)
        node, replica = suite.node(1), fleet["r1"].endpoint
        assert (await primacy("cluster", "name", "set", replica, "shop", "--nodes", str(node.node))).code == 0
        channel = node.channel(Service.RECOVERY)
        await assert_all_invalid_fields_are_reported(channel)

        async def refusals(cluster: str) -> dict[str, str]:
            requests = {path.rpartition("/")[2]: (path, ask) for path, ask in requests_about(cluster, replica).items()}
            return {name: await refusal_of(channel, *call) for name, call in requests.items()}

        unknown = await refusals("nothing")
        by_member, by_name = await refusals(replica), await refusals("shop")
    assert len(unknown) > 35
    # GetEpoch reports 0 for a name without a primary.
    assert {name: reason for name, reason in unknown.items() if reason != "CLUSTER_UNKNOWN"} == {"GetEpoch": ""}
    not_taken = ("CLUSTER_UNKNOWN", "INVALID_FIELD")
    assert [name for name, reason in by_name.items() if reason in not_taken] == []
    assert [name for name, reason in by_member.items() if reason in not_taken] == []
