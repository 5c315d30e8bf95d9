"""The command of each request that advice can name makes the real command line send exactly that request."""

import inspect
import shlex
from collections.abc import Callable
from contextvars import copy_context
from typing import Any

import grpc
import pytest
import typer

from services.analysis.core.checks.outages import discovery_of
from services.ctl.app import app
from services.ctl.client import Suite
from services.ctl.session import SHELL, Shell
from services.recovery.core.model import advised
from services.shared.advice.advice import Request
from services.shared.registry.items import FLEET, Scope
from services.shared.registry.policy import Durability, LossRule, Mode, WithoutObservers
from services.shared.runtime.config.nodes import NodeAddress
from services.shared.topology.key import InstanceKey
from tests.support.advice import message_of

_PRIMACY = typer.main.get_command(app)
SERVER = InstanceKey("db1", 3306)
ID = "3e11fa47-71ca-11e1-9e33-c80aa9429562"
CLUSTER = Scope(ID)
_OF_CALLER = ("request_id", "owner", "reason", "expected_epoch")
_DEFAULTS = ("timeout", "observation_period", "wait")
"""How long a call waits. The command line always spells that out."""

REQUESTS: dict[Callable[..., Request], list[Request]] = {
    **{
        request: [request(SERVER), request(InstanceKey("::1", 3306))]
        for request in (
            advised.recover, advised.switchover, advised.rejoin, advised.acknowledge_setback, advised.export_errant,
            advised.stop_waiting_for_replicas, advised.adopt, advised.split, advised.forget, advised.undrain,
            advised.set_partner, advised.inject_errant, advised.purge_logs,
            advised.delete_server_key, advised.confirm_data, discovery_of,
            advised.verify, advised.drain, advised.set_password,
        )
    },
    **{
        request: [request(SERVER), request(SERVER, "the old shop")]
        for request in (
            advised.start_replication, advised.restart_replication, advised.reset_replication, advised.reattach,
            advised.repoint, advised.skip_transaction, advised.failover, advised.stop_replication, advised.detach,
        )
    },
    **{request: [request("shop")] for request in (advised.enable_gtid, advised.resume, advised.forget_router)},
    **{
        request: [request("shop", ""), request("shop", "legacy")]
        for request in (advised.accept_upstream, advised.remove_upstream)
    },
    **{request: [request()] for request in (advised.acknowledge_all, advised.enable_recoveries)},
    advised.rebuild: [advised.rebuild(SERVER), advised.rebuild(SERVER, from_primary=True)],
    advised.resume_with_loss: [advised.resume_with_loss("shop", SERVER)],
    advised.force_writes: [advised.force_writes("shop")],
    advised.accepting_loss: [advised.accepting_loss(advised.failover(SERVER, name)) for name in ("", "dr")],
    advised.failover_to: [advised.failover_to(SERVER, InstanceKey("db9", 3306))],
    advised.switchover_to: [advised.switchover_to(SERVER, InstanceKey("db9", 3306))],
    advised.cancel: [advised.cancel(ID)],
    advised.begin_downtime: [advised.begin_downtime(CLUSTER, ID), advised.begin_downtime(Scope("", SERVER), "db1")],
    advised.relocate: [advised.relocate(SERVER, InstanceKey("db9", 3306))],
    advised.acknowledge: [advised.acknowledge(SERVER), advised.acknowledge(ID)],
    advised.read_only: [advised.read_only(SERVER, on=True), advised.read_only(SERVER, on=False)],
    advised.end_downtime: [advised.end_downtime(CLUSTER, ID), advised.end_downtime(Scope("", SERVER), str(SERVER))],
    advised.set_policy: [
        advised.set_policy(FLEET, "fleet", mode=Mode.ACT),
        advised.set_policy(Scope(instance=SERVER), str(SERVER), mode=Mode.ACT),
        advised.set_policy(CLUSTER, ID, durability=Durability.SEMI_SYNC),
        advised.set_policy(CLUSTER, ID, min_observers=1, without_observers=WithoutObservers.ACT),
        advised.set_policy(
            CLUSTER, ID, durability=Durability.ASYNC, loss_rule=LossRule.AVAILABILITY_FIRST, fence_required=False
        ),
    ],
}  # fmt: skip


class Sent(Exception):
    """Ends a command at the awaited call; its argument is the request."""


class _Nodes(Suite):
    """A client that is its own channel. Every call but the awaited one gets an empty response, or its policy back."""

    def __init__(self, method: str) -> None:
        super().__init__([NodeAddress("node", 14050)], 1)
        self._path = f"/{method}"

    async def current(self) -> tuple[NodeAddress, ...]:
        return self.nodes

    def channel(self, endpoint: str) -> Any:
        return self

    def get_state(self, **_: bool) -> grpc.ChannelConnectivity:
        return grpc.ChannelConnectivity.READY

    def unary_unary(self, path: str, response_deserializer: Callable[[bytes], Any], **_: Any) -> Any:
        async def respond(request: Any) -> Any:
            response = response_deserializer(b"")
            if path.endswith("/SetPolicy"):
                response.policy.CopyFrom(request.policy)
            return response

        def call(request: Any, **_: Any) -> Any:
            if path == self._path and not getattr(request, "validate_only", False):
                raise Sent(request)
            return respond(request)

        return call

    unary_stream = stream_stream = unary_unary


def _normal(message: Any) -> Any:
    for name in (*_OF_CALLER, *_DEFAULTS):
        if name in message.DESCRIPTOR.fields_by_name:
            message.ClearField(name)
    if "update_mask" in message.DESCRIPTOR.fields_by_name:
        message.update_mask.paths.sort()
    return message


@pytest.mark.parametrize(
    "advice", [request for requests in REQUESTS.values() for request in requests], ids=lambda request: request.command
)
def test_command_sends_its_request(advice: Request) -> None:
    def run() -> None:
        SHELL.set(Shell(lambda *_: _Nodes(advice.method)))
        _PRIMACY.main(shlex.split(advice.command), standalone_mode=False)

    with pytest.raises(Sent) as sent:
        copy_context().run(run)

    assert _normal(sent.value.args[0]) == _normal(message_of(advice))


def test_every_request_is_tried() -> None:
    functions = (function for name, function in inspect.getmembers(advised, inspect.isfunction) if name[0] != "_")
    builders = {function for function in functions if function.__annotations__.get("return") is advised.Request}
    assert builders
    assert builders <= REQUESTS.keys()
