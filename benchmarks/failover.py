"""Write outage of a failover: `RUNS=10 PROFILE=small|stock|busy|large|backlog python -m benchmarks.failover`.

Three nodes with default settings on this machine; each run deploys a semi-synchronous primary with two replicas, lets
an application write to it, kills it, and measures from the last write it acknowledged to the first that its successor
did. `PROFILE` selects the servers and their load (see `profiles`), `MODE` the fault. Every line of the output states
the conditions, as read before the fault. `stated_outage_ms` is what primacy has recorded for the same failovers.

Modes: `kill` kills the primary with SIGKILL, `stop` hangs it with SIGSTOP and wakes it when the failover is over,
`leader` kills the node that leads together with the primary; `switchover` lets the primary, which is well, hand over to
a replica, back and forth; `positions` is the same where nobody uses GTIDs. `haproxy` is `kill` with a second
application behind a real HAProxy, `client` with one whose SQLAlchemy engine uses `primacy.client`. `telemetry` is
`kill`, in turn without telemetry and with traces and metrics sent to an OpenTelemetry receiver on this machine.
`FLAVOR=mariadb` measures MariaDB. There is no policy, unless `DURABILITY` sets one. Each fault waits until the
durability is in force.
`forwarder` is `kill` with each server behind a TCP forwarder, which accepts connections and then ends them.
`NAME=alternatives` compares `kill` and `vanish` with Group Replication and Galera.
`upstream` is the time until a new primary imports, on both flavours: see `upstream`.

`PROFILE=backlog` depends on the time of a flush, so `TMPDIR` must be on a disk.

With `RTT_MS`, nodes, servers and the application are in three sites: see `outages`.

`AGENT=1` measures each flavour with and without an agent on the primary's host, with the profile and with `small`, and
ends with a table of the medians. With an agent, the killed process frees its memory at the lowest priority.

`vanish` drops every packet to and from the primary, in both directions, as after a power cut. The runs are shared out
among MySQL and MariaDB, with and without semi-synchronous replication. Beside them, the primary of a second fleet
vanishes whose recovery begins two minutes later (profile `small` only): see `late`.

Once a primary that hung or vanished is back, an application writes to it over a connection that was open before, until
that fails.
"""

import asyncio
import itertools
import math
import os
import resource
import shutil
import tempfile
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, suppress
from copy import replace
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import grpc
import psutil
from primacy.consensus.v1 import registry_pb2
from primacy.recovery.v1 import policy_pb2, recovery_pb2

from benchmarks import outages, upstream
from benchmarks.handover import hand_over_again_and_again
from benchmarks.late import LateFailover
from benchmarks.phases import phases_of
from benchmarks.profiles import PROFILES, Profile, median_usage, prepare, read_configuration, read_usage, under_load
from benchmarks.report import percentile, progress, report, report_value, table
from benchmarks.writable import WritableWatch
from lab import Flavor, Fleet, Lab, LabInstance
from lab.engine_writer import writing_with_client
from lab.eventually import eventually
from lab.nodes.agent import agent_of
from lab.nodes.behind_haproxy import behind_haproxy
from lab.nodes.outcome import assert_conditions
from lab.nodes.receivers import Figures as ReceivedMetrics
from lab.nodes.receivers import Spans, otlp_receiver
from lab.nodes.suite import Suite, SuiteNode
from lab.replication import build_backlog, switch_gtid_off
from lab.writer import Outage, Writer, write_until_refused
from services.shared.registry.policy import Durability

BENCH: Final = "failover"
_TOPOLOGY: Final = "p -> r1 r2"
_WARM_WRITES: Final = 200
_OUTAGE_WITHIN_S: Final = 180.0
_SPARE_BYTES: Final = 3 * 10**9  # For the replicas and the nodes.
_AFTERWARDS_S: Final = 2.0
_DYING_S: Final = 0.02
_MODES: Final = (
    "kill",
    "stop",
    "leader",
    "vanish",
    "switchover",
    "positions",
    "haproxy",
    "client",
    "telemetry",
    "forwarder",
    "upstream",
)
_SWITCHOVERS: Final = ("switchover", "positions")
_PHASES: Final = (
    "suspect",
    "confirm",
    "decide",
    "register",
    "rescue",
    "plan",
    "apply",
    "promote",
    "publish",
    "repoint",
)
_FAIL: Final = {"stop": LabInstance.stop, "vanish": LabInstance.vanish}
_HEAL: Final = {"stop": LabInstance.resume, "vanish": LabInstance.reappear}


@dataclass
class Figures:
    """What all runs gave."""

    configuration: dict[str, object] = field(default_factory=dict)
    usage: list[dict[str, float]] = field(default_factory=list)
    outages_ms: list[float] = field(default_factory=list)
    stated_ms: list[float] = field(default_factory=list)
    phases_ms: defaultdict[str, list[float]] = field(default_factory=lambda: defaultdict(list))
    late_ms: list[float] = field(default_factory=list)
    added_ms: list[float] = field(default_factory=list)
    routed_ms: list[float] = field(default_factory=list)
    returned_writes: list[float] = field(default_factory=list)
    returned_ms: list[float] = field(default_factory=list)
    lost: list[float] = field(default_factory=list)
    double: list[float] = field(default_factory=list)


@dataclass(frozen=True)
class Setup:
    """What is measured.

    Attributes:
        facts: What tells its figures from those of other setups; empty for the only one.
    """

    profile: Profile
    mode: str
    runs: int
    flavor: Flavor
    semi_sync: bool = True
    facts: Mapping[str, object] = field(default_factory=dict)
    telemetry: bool = False
    agent: bool = False
    durability: str = field(default_factory=lambda: os.environ.get("DURABILITY", ""))

    @property
    def is_asynchronous(self) -> bool:
        """Whether the case is about servers that cannot have the default durability, or must lose their last writes."""
        return not self.durability and (self.mode == "positions" or not self.semi_sync)

    async def deploy(self, lab: Lab) -> Fleet:
        """Start a fleet."""
        fleet = await lab.deploy(
            _TOPOLOGY,
            flavor=self.flavor,
            semi_sync=self.semi_sync,
            options=self.profile.options,
            behind_proxies=self.mode == "forwarder",
        )
        await prepare(fleet, self.profile)
        return fleet


async def main() -> None:
    """Run the benchmark as the environment asks."""
    profile = _profile(os.environ.get("PROFILE") or "small")
    runs, mode = int(os.environ.get("RUNS", "10")), os.environ.get("MODE") or profile.default_mode
    flavor = os.environ.get("FLAVOR", "")
    flavors = (Flavor(flavor),) if flavor else tuple(Flavor)
    if os.environ.get("RTT_MS"):
        if profile.name != "small" or os.environ.get("AGENT"):
            raise SystemExit("RTT_MS applies to PROFILE=small without agents")
        await outages.measure(outages.cases_of_environment(), flavors)
        return
    if mode not in _MODES:
        raise SystemExit(f"MODE={mode} is none of {', '.join(_MODES)}")
    if mode == "upstream":
        for measured in flavors:
            await upstream.measure(measured, runs)
        return
    if mode in _SWITCHOVERS and (profile.connections or profile.resident_bytes or profile.backlog):
        raise SystemExit(f"PROFILE={profile.name} applies to one primary, and MODE={mode} alternates between two")
    if os.environ.get("AGENT") == "1":
        await _compare_agents(profile, mode, runs, flavors)
        return
    setups = _setups(profile, mode, runs, flavors)
    figures: defaultdict[str, Figures] = defaultdict(Figures)
    for number, setup in enumerate(setups, start=1):
        await _measure(setup, figures[str(setup.facts)])
        if figures[str(setup.facts)].outages_ms and all(each.facts != setup.facts for each in setups[number:]):
            _report(figures[str(setup.facts)], setup)


async def _compare_agents(large: Profile, mode: str, runs: int, flavors: Sequence[Flavor]) -> None:
    profiles = list(dict.fromkeys((PROFILES["small"], large)))
    rows = [["write outage", "", *(profile.name for profile in profiles), "ratio"]]
    for flavor, agent in itertools.product(flavors, (False, True)):
        medians_ms = []
        for profile in profiles:
            setup, figures = Setup(profile, mode, runs, flavor, facts={"agent": agent}, agent=agent), Figures()
            await _measure(setup, figures)
            _report(figures, setup)
            medians_ms.append(percentile(figures.outages_ms, 0.5))
        cells = (*(f"{median:.0f} ms" for median in medians_ms), f"{medians_ms[-1] / medians_ms[0]:.2f}")
        rows.append([flavor.value, "with an agent" if agent else "without an agent", *cells])
    table(*rows)


def _profile(name: str) -> Profile:
    """Return the profile of that name; exit with the reason if this machine cannot run it."""
    if name not in PROFILES:
        raise SystemExit(f"PROFILE={name} is none of {', '.join(PROFILES)}")
    profile = PROFILES[name]
    if profile.connections and shutil.which("sysbench") is None:
        raise SystemExit(f"PROFILE={name} needs sysbench on the PATH")
    needed_bytes = profile.resident_bytes + _SPARE_BYTES
    if profile.resident_bytes and psutil.virtual_memory().available < needed_bytes:
        raise SystemExit(f"PROFILE={name} needs {needed_bytes / 1e9:.0f} GB of available memory")
    # Servers and sysbench inherit the limit of open files, whose usual 1,024 is too few for `busy`.
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    return profile


def _setups(profile: Profile, mode: str, runs: int, flavors: Sequence[Flavor]) -> list[Setup]:
    if mode == "telemetry":
        # In turn, because the load of a machine changes.
        without = Setup(profile, mode, math.ceil(runs / 2), flavors[0], facts={"telemetry": "off"})
        return [without, replace(without, telemetry=True, facts={"telemetry": "on"})] * 2
    if mode != "vanish":
        return [Setup(profile, mode, runs, flavors[0])]
    kinds = [(flavor, semi_sync) for flavor in flavors for semi_sync in (True, False)]
    return [
        Setup(
            profile,
            mode,
            math.ceil(runs / len(kinds)),
            flavor,
            semi_sync,
            {"flavor": flavor.value, "semi_sync": semi_sync},
        )
        for flavor, semi_sync in kinds
    ]


@asynccontextmanager
async def _telemetry(*, sent: bool) -> AsyncIterator[dict[str, str]]:
    """Yield the settings of the services; while traces and metrics are sent, something receives them."""
    if not sent:
        yield {}
        return
    exporter = "otlp_proto_grpc"
    async with otlp_receiver(Spans(), ReceivedMetrics()) as collector:
        yield {
            "OTEL_EXPORTER_OTLP_ENDPOINT": collector,
            "PRIMACY_ALL_SPANS_EXPORTER": exporter,
            "PRIMACY_ALL_METRICS_EXPORTER": exporter,
        }


async def _measure(setup: Setup, figures: Figures) -> None:
    with tempfile.TemporaryDirectory(prefix="primacy-bench-") as directory:
        async with Lab() as lab, _telemetry(sent=setup.telemetry) as settings:
            progress(f"starting a fleet and three nodes {dict(setup.facts) or ''}")
            fleet = await setup.deploy(lab)
            if setup.mode == "positions":
                await switch_gtid_off(*fleet)
            figures.configuration = {"profile": setup.profile.name, "semi_sync": setup.semi_sync}
            figures.configuration |= await read_configuration(fleet)
            async with Suite(
                fleet, Path(directory), asynchronous=setup.is_asynchronous, settings=settings, default_timers=True
            ) as suite:
                if setup.durability:
                    figures.configuration["durability"] = setup.durability
                    await suite.set_policy(durability=Durability[setup.durability.upper().replace("-", "_")])
                if setup.mode in _SWITCHOVERS:
                    conditions = figures.configuration | median_usage([await read_usage(fleet.primary)])
                    await hand_over_again_and_again(suite, fleet, setup.runs, setup.mode, conditions)
                    return
                with_late = setup.mode == "vanish" and setup.profile.name == "small"
                late = LateFailover(suite, await setup.deploy(lab)) if with_late else None
                if late is not None:
                    await suite.settled(fleet)
                    await late.begin()
                for run in range(1, setup.runs + 1):
                    await _run(suite, fleet, setup, figures)
                    progress(f"run {run} of {setup.runs}: {figures.outages_ms[-1]:.0f} ms, {figures.lost[-1]:.0f} lost")
                    if run < setup.runs:
                        fleet = await _next_fleet(lab, suite, fleet, setup)
                if late is not None:
                    figures.late_ms.append(await late.finish())


async def _next_fleet(lab: Lab, suite: Suite, old: Fleet, setup: Setup) -> Fleet:
    await _acknowledge(suite)
    await suite.forget(old)
    for instance in old:
        instance.close()
    for node in suite.nodes:
        node.start()
    await suite.leader()
    fleet = await setup.deploy(lab)
    await eventually(lambda: _discovered(suite, fleet), within=60, retry_on=grpc.aio.AioRpcError, message=suite.logs)
    return fleet


async def _acknowledge(suite: Suite) -> None:
    """Take note of what was recovered, as an operator does: or the fleet's brake would hold the next runs back."""
    request = policy_pb2.AcknowledgeRequest(owner="bench", reason="seen", all=True)
    await eventually(
        lambda: suite.running[0].recovery.Acknowledge(request, timeout=5),
        within=30,
        retry_on=grpc.aio.AioRpcError,
        message=suite.logs,
    )


async def _discovered(suite: Suite, fleet: Fleet) -> bool:
    await suite.discover(fleet.primary)
    return True


async def _run(suite: Suite, fleet: Fleet, setup: Setup, figures: Figures) -> None:
    mode = setup.mode
    await suite.settled(fleet)
    primary, leader = fleet.primary, await suite.leader()
    if not setup.is_asynchronous:
        await eventually(lambda: _has_durability_state(leader, primary), within=90, message=suite.logs)
        await assert_conditions(leader, set(), within=90)
    async with AsyncExitStack() as stack:
        if setup.agent:
            await stack.enter_async_context(agent_of(suite, primary.directory / "agent", primary))
        load = await stack.enter_async_context(under_load(primary, setup.profile))
        backlog = stack.enter_context(ExitStack())
        if setup.profile.backlog:
            backlog.callback(await build_backlog(primary, fleet.replicas, setup.profile.backlog))
        watch = stack.enter_context(WritableWatch(tuple(fleet)))
        writer = stack.enter_context(Writer((primary, *fleet.replicas)))
        routed = None
        if mode == "haproxy":
            routed = (await stack.enter_async_context(behind_haproxy(suite, fleet))).writer
        elif mode == "client":
            routed = await stack.enter_async_context(writing_with_client(suite, fleet))
        await eventually(lambda: writer.count >= _WARM_WRITES, within=30)
        figures.usage.append(await read_usage(primary) | load)
        connected = primary.connect(account=primary.credentials.app, timeout_s=_OUTAGE_WITHIN_S)
        pid, killed = primary.pid, time.time()
        _FAIL.get(mode, LabInstance.kill)(primary)
        backlog.close()
        if mode == "vanish":
            killed = time.time()  # It took a moment until packets were dropped.
        if setup.agent and mode == "kill":
            asyncio.get_running_loop().call_later(_DYING_S, _yield_processor, pid)
        if mode == "leader":
            leader.kill()
        outage = await eventually(lambda: writer.outage(primary.endpoint), within=_OUTAGE_WITHIN_S, message=suite.logs)
        assert outage is not None
        recovery = await eventually(
            lambda: _ended(suite, primary.endpoint, killed),
            within=60,
            retry_on=grpc.aio.AioRpcError,
            message=suite.logs,
        )
        assert recovery is not None
        if mode in _HEAL and primary.running:
            _HEAL[mode](primary)
            count, seconds = await asyncio.to_thread(write_until_refused, connected, within_s=_OUTAGE_WITHIN_S)
            figures.returned_writes.append(count)
            figures.returned_ms.append(seconds * 1e3)
        if routed is not None:
            outage_ms = await eventually(lambda: routed.outage_ms(primary.port), within=_OUTAGE_WITHIN_S)
            assert outage_ms is not None
            figures.routed_ms.append(outage_ms)
            figures.added_ms.append(outage_ms - outage.duration_ns / 1e6)
        await asyncio.sleep(_AFTERWARDS_S)  # A time to watch for a second writer, not a wait for something.
    _collect(figures, outage, recovery, watch)
    for phase, elapsed_ms in phases_of(recovery, killed).items():
        figures.phases_ms[phase].append(elapsed_ms)
    successor = next(each for each in fleet if each.endpoint == outage.first.endpoint)
    figures.lost.append(len(await writer.lost_ids(successor)))


def _yield_processor(pid: int) -> None:
    """Let a killed server free its memory with idle CPU time only: in production it has a host of its own."""
    with suppress(psutil.NoSuchProcess):
        for thread in psutil.Process(pid).threads():
            with suppress(ProcessLookupError):
                os.sched_setscheduler(thread.id, os.SCHED_IDLE, os.sched_param(0))


async def _has_durability_state(node: SuiteNode, primary: LabInstance) -> bool:
    listed = await node.registry.ListDurabilityStates(registry_pb2.ListDurabilityStatesRequest(), timeout=5)
    return any(state.primary == primary.endpoint for state in listed.durability_states)


async def _ended(suite: Suite, failed: str, killed: float) -> recovery_pb2.Recovery | None:
    """Return the recovery of this kill; an earlier fleet may have had a server at the same port."""
    for node in suite.running:
        for recovery in await _recoveries(node):
            is_later = recovery.start_time.ToNanoseconds() / 1e9 > killed
            if is_later and recovery.HasField("end_time") and recovery.instance == failed:
                return recovery
    return None


async def _recoveries(node: SuiteNode) -> list[recovery_pb2.Recovery]:
    kind = recovery_pb2.RECOVERY_KIND_DEAD_PRIMARY
    return [recovery for recovery in await node.recoveries() if recovery.kind == kind]


def _collect(figures: Figures, outage: Outage, recovery: recovery_pb2.Recovery, watch: WritableWatch) -> None:
    figures.outages_ms.append(outage.duration_ns / 1e6)
    if recovery.HasField("outage"):
        figures.stated_ms.append(recovery.outage.ToNanoseconds() / 1e6)
    stated = f"{figures.stated_ms[-1]:.0f} ms" if recovery.HasField("outage") else "none"
    progress(f"outage: the application measured {figures.outages_ms[-1]:.0f} ms, primacy states {stated}")
    figures.double.append(watch.double_writer_samples)


def _report(figures: Figures, setup: Setup) -> None:
    mode, facts = setup.mode, {**figures.configuration, **median_usage(figures.usage), **setup.facts}
    report(BENCH, mode, "write_outage_ms", figures.outages_ms, **facts)
    report(BENCH, mode, "stated_outage_ms", figures.stated_ms, **facts)
    report(BENCH, mode, f"write_outage_behind_{mode}_ms", figures.routed_ms, **facts)
    report(BENCH, mode, f"added_by_{mode}_ms", figures.added_ms, **facts)
    report(BENCH, mode, "late_write_outage_ms", figures.late_ms, **facts)
    report(BENCH, mode, "writes_acknowledged_after_return", figures.returned_writes, **facts)
    report(BENCH, mode, "write_time_after_return_ms", figures.returned_ms, **facts)
    for phase in sorted(figures.phases_ms, key=_PHASES.index):
        report(BENCH, mode, f"phase_{phase}_ms", figures.phases_ms[phase], **facts)
    report_value(BENCH, mode, "lost_acknowledged_writes", sum(figures.lost), **facts)
    report_value(BENCH, mode, "double_writer_samples", sum(figures.double), **facts)
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    report_value(BENCH, mode, "cpu_s", usage.ru_utime + usage.ru_stime, **facts)
    progress(f"median {percentile(figures.outages_ms, 0.5):.0f} ms")


if __name__ == "__main__":
    asyncio.run(main())
