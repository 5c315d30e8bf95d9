"""The rules about agents: what a failover asks of them, what it may claim afterwards, ports, and virtual IPs."""

from copy import replace
from datetime import timedelta

import pytest
from primacy.recovery.v1.health_pb2 import AgentReport

from services.recovery.core.model.cluster.means import Means
from services.recovery.core.model.plan import LossState
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.servers.agents import LogOffer, PortRule, choose_port_rule
from services.recovery.core.model.step import RecoveryKind, RecoveryState, StepKind, StepState
from services.recovery.core.model.steps.command import Command, StepResult
from services.recovery.core.model.steps.fence import FenceCommand
from services.recovery.core.model.steps.rescue import RescueCommand, RescueResult
from services.recovery.core.procedures.engine.machine import RecoveryMachine
from services.recovery.health.agents import find_agent_problems, find_unwatched_servers, summarize_agents
from services.shared.registry.policy import LossRule, Policy
from services.shared.topology.gtid import MysqlGtidSet
from services.shared.topology.instance import Instance
from services.shared.topology.server import ServerSettings
from tests.support.recovery.driven import Crash, Journal, drive, resumed
from tests.support.recovery.fleet import FakeFleet
from tests.support.recovery.topologies import (
    ACKER,
    CLUSTER,
    NOW,
    READ,
    SEMI_SYNC,
    P,
    cluster_of,
    gtids,
    key,
    primary,
    replica,
    uuid,
)

TAIL = LogOffer(f"{uuid(1)}:101-110")
LOSSLESS = Policy(loss_rule=LossRule.LOSSLESS)


class FleetWithAgent(FakeFleet):
    """Its dead primary has logged 110 transactions; a rescue gets as far as `reaches`."""

    def __init__(self, failed: Instance | None = None, offer: LogOffer = TAIL, reaches: int = 110) -> None:
        super().__init__(failed or primary(), replica("a", 100, semi_sync=ACKER), replica("b", 90, semi_sync=ACKER))
        self.dead.add(P)
        self.offer, self.reaches = offer, reaches
        self.fence_state = StepState.DONE
        self.kills: list[bool] = []
        self.with_channel: set[str] = set()
        self.keep_channel: set[str] = set()

    def execute(self, command: Command) -> StepResult:
        number, host = command.step.number, command.step.instance.host if command.step.instance else ""
        if isinstance(command, FenceCommand) and command.by_agent:
            self.kills.append(command.kills)
            return StepResult(number, self.fence_state, dead=True, gone=True)
        if isinstance(command, RescueCommand):
            self.with_channel.add(host)
            server = self.servers[key(host)] = replace(self.servers[key(host)], executed_gtid_set=gtids(self.reaches))
            state, error = (StepState.DONE, "") if self.reaches == 110 else (StepState.FAILED, "too slow")
            logged = MysqlGtidSet.parse(gtids(110))
            return RescueResult(number, state, error=error, reading=server, offer=self.offer, logged=logged)
        if command.step.kind is StepKind.END_RESCUE:
            if host in self.keep_channel:
                return StepResult(number, StepState.FAILED, error="still stopping")
            self.with_channel.discard(host)
            return StepResult(number, StepState.DONE, reading=self.servers[key(host)])
        assert command.step.kind is not StepKind.PROMOTE or host not in self.with_channel
        return super().execute(command)


def fail_over(fleet: FakeFleet, policy: Policy, commands: int = 1000, *, stays: bool = True) -> Recovery:
    """Run a failover whose leader dies after so many commands; `stays`: the next one has the agent too."""
    recovery = Recovery("r-1", RecoveryKind.DEAD_PRIMARY, CLUSTER, P, start_time=NOW)
    machine, journal = (
        RecoveryMachine(recovery, cluster_of(policy=policy, means=Means(has_agent=lambda _: True))),
        Journal(recovery),
    )
    try:
        drive(machine, machine.start(fleet.snapshot(), NOW), journal, fleet, commands)
    except Crash:
        machine = RecoveryMachine(journal.recovery, cluster_of(policy=policy, means=Means(has_agent=lambda _: stays)))
        drive(machine, resumed(machine, fleet.snapshot()), journal, fleet)
    return journal.recovery


@pytest.mark.parametrize("commands", [1000, *range(1, 10)])
def test_a_rescue_proves_that_nothing_is_lost_whenever_the_leader_dies(commands: int) -> None:
    fleet = FleetWithAgent()
    finished = fail_over(fleet, replace(LOSSLESS, fence_required=True), commands)
    assert (finished.state, fleet.writable()) == (RecoveryState.SUCCEEDED, ["a"]), finished.error
    assert finished.loss is not None
    assert finished.loss.state is LossState.PROVEN_NONE


@pytest.mark.parametrize("commands", range(1, 10))
def test_a_leader_without_the_agent_leaves_no_temporary_channel(commands: int) -> None:
    fleet = FleetWithAgent()
    assert fail_over(fleet, Policy(), commands, stays=False).state.succeeded
    assert not fleet.with_channel


def test_a_replica_that_keeps_the_temporary_channel_is_not_promoted() -> None:
    fleet = FleetWithAgent()
    fleet.keep_channel.add("a")
    fail_over(fleet, Policy())
    assert "a" not in fleet.writable()


def test_what_a_rescue_did_not_fetch_is_the_loss_and_policy_may_refuse_it() -> None:
    loss = fail_over(FleetWithAgent(reaches=104), Policy()).loss
    assert loss is not None
    assert (loss.state, loss.gtid_set) == (LossState.BOUNDED, f"{uuid(1)}:105-110")
    assert "the rescue failed: too slow" in loss.proof
    assert fail_over(FleetWithAgent(reaches=104), LOSSLESS).state is RecoveryState.FAILED


def test_a_rescue_without_a_firewall_saves_the_transactions_and_proves_nothing() -> None:
    fleet = FleetWithAgent()
    fleet.fence_state = StepState.FAILED
    loss = fail_over(fleet, Policy()).loss
    assert loss is not None
    assert (loss.state, fleet.servers[key("a")].executed_gtid_set) == (LossState.UNKNOWN, gtids(110))


def test_a_failed_rescue_does_not_weaken_the_proof_of_semi_sync() -> None:
    assert fail_over(FleetWithAgent(primary(semi_sync=SEMI_SYNC), reaches=100), LOSSLESS).state.succeeded


@pytest.mark.parametrize(
    ("offer", "sync_binlog", "state"),
    [
        (replace(TAIL, doubt="damaged"), 1, LossState.UNKNOWN),
        (replace(TAIL, rebooted=True), 0, LossState.UNKNOWN),
        (replace(TAIL, rebooted=True), 1, LossState.PROVEN_NONE),
        (TAIL, 0, LossState.PROVEN_NONE),
    ],
)
def test_only_a_complete_log_proves_anything(offer: LogOffer, sync_binlog: int, state: LossState) -> None:
    failed = primary(settings=ServerSettings(sync_binlog=sync_binlog, flush_log_at_commit=1))
    loss = fail_over(FleetWithAgent(failed, offer), Policy()).loss
    assert loss is not None
    assert loss.state is state


@pytest.mark.parametrize(("ignored", "kills"), [((), True), ((".",), False)])
def test_a_silent_primary_is_killed_only_if_a_replica_could_replace_it(ignored: tuple[str, ...], kills: bool) -> None:
    fleet = FleetWithAgent(primary(reading=replace(primary().reading, error_number=0)))
    fail_over(fleet, Policy(promotion_ignore_hosts=ignored))
    assert fleet.kills == [kills]


@pytest.mark.parametrize(
    ("read_only", "running_s", "is_replaced", "is_failing_over", "rule"),
    [
        (False, None, True, False, PortRule.CLOSE),
        (False, 5, True, False, PortRule.KEEP),
        (False, 61, True, False, PortRule.OPEN),
        (True, 5, True, False, PortRule.OPEN),
        (True, None, True, False, PortRule.CLOSE),
        (False, None, False, True, PortRule.CLOSE),
        (False, 5, False, True, PortRule.KEEP),
        (False, None, False, False, PortRule.OPEN),
    ],
)
def test_port_rule(
    read_only: bool, running_s: int | None, is_replaced: bool, is_failing_over: bool, rule: PortRule
) -> None:
    running_for = None if running_s is None else timedelta(seconds=running_s)
    server = primary(read_only=read_only, super_read_only=read_only, reading=READ)
    assert choose_port_rule(server, running_for, is_replaced=is_replaced, is_failing_over=is_failing_over) is rule


@pytest.mark.parametrize(("tx_read_only", "rule"), [(False, PortRule.KEEP), (True, PortRule.OPEN)])
def test_port_stays_blocked_while_privileged_accounts_could_write(tx_read_only: bool, rule: PortRule) -> None:
    server = primary(read_only=True, tx_read_only=tx_read_only, reading=READ)
    assert choose_port_rule(server, timedelta(seconds=5), is_replaced=True, is_failing_over=False) is rule


HOLDS, LACKS = AgentReport(virtual_ips={"10.0.0.9": True}), AgentReport(virtual_ips={"10.0.0.9": False})


@pytest.mark.parametrize(
    ("own", "of_candidate", "reasons"),
    [
        (HOLDS, LACKS, []),
        (AgentReport(silent=True), AgentReport(silent=True), []),
        (LACKS, LACKS, ["virtual-ip-missing"]),
        (HOLDS, HOLDS, ["virtual-ip-misplaced"]),
        (HOLDS, AgentReport(), ["virtual-ip-unmanaged"]),
        (AgentReport(silent=True, virtual_ips={"10.0.0.9": True}), LACKS, ["virtual-ip-unmanaged"]),
        (
            HOLDS,
            AgentReport(virtual_ips={"10.0.0.9": False}, problems=["cannot manage 10.0.0.9"]),
            ["virtual-ip-unmanaged"],
        ),
        (AgentReport(running=True, gate_closed=True), AgentReport(), ["gate-closed"]),
    ],
)
def test_the_verdict_has_what_keeps_applications_away(
    own: AgentReport, of_candidate: AgentReport, reasons: list[str]
) -> None:
    assert [cause.reason for cause in find_agent_problems({P: own, key("a"): of_candidate}, P, key("a"))] == reasons


def test_agent_that_cannot_watch_a_running_server_is_a_warning_and_promises_nothing() -> None:
    reports = {P: AgentReport(process="an earlier one", problems=["cannot watch its process: systemd has its port"])}
    members = [primary(reading=replica("a").reading), replica("a")]
    assert [cause.reason for cause in find_unwatched_servers(reports, members)] == ["agent-not-watching"]
    assert "has no working agent" in summarize_agents(reports, P, members, Policy())
    assert not list(find_unwatched_servers(reports, [primary(), replica("a")]))


def test_agent_that_refuses_the_leader_is_a_warning_and_promises_nothing() -> None:
    reports = {P: AgentReport(process="mysqld", running=True, leader_refusal="its certificate was revoked")}
    members = [primary(), replica("a")]
    assert [cause.reason for cause in find_unwatched_servers(reports, members)] == ["agent-refuses-leader"]
    assert "has no working agent" in summarize_agents(reports, P, members, Policy())


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_no_rescue_is_promised_from_an_encrypted_log(is_encrypted: bool) -> None:
    members = [primary(settings=ServerSettings(binlog_encryption=is_encrypted)), replica("a")]
    summary = summarize_agents({P: AgentReport(process="mysqld")}, P, members, Policy())
    assert ("cannot fetch its binary log" in summary) is is_encrypted
