"""A real member tells what a traced call did, and sends that and its metrics to a collector."""

import re
from pathlib import Path

from primacy.consensus.v1 import lease_pb2 as pb

from lab.eventually import eventually
from lab.nodes.consensus_group import LEASE, consensus_group, new_id
from lab.nodes.receivers import Figures, Spans, otlp_receiver
from lab.stores import Carbon

TRACE_ID = "4bf92f3577b34da6a3ce929d0e0e4736"


async def test_call_that_brings_a_trace_is_told_step_by_step_and_others_are_not(tmp_path: Path) -> None:
    async with consensus_group(tmp_path, 1, extra={"spans_exporter": "console", "profile": "wan"}) as group:
        member = group.member(1)
        member.start()
        await group.leader(within=60)
        request = pb.AcquireRequest(name=LEASE, session_id=new_id())
        await member.leases.Acquire(request, timeout=10)
        metadata = (("traceparent", f"00-{TRACE_ID}-00f067aa0ba902b7-01"),)
        await member.leases.Acquire(request, timeout=10, metadata=metadata)

        # The span of the call ends after those within it, so it is sent last.
        call = "/primacy.consensus.v1.LeaseService/Acquire"
        whole = re.compile(rf'^    "name": "{call}",$.*?^}}$', re.MULTILINE | re.DOTALL)
        await eventually(lambda: whole.search(member.output), within=30, message=lambda: member.output[-3000:])
        output = member.output
        spans = re.findall(r'^    "name": "(.*)",\s+"context": {\s+"trace_id": "0x(\w+)"', output, re.MULTILINE)
        # One read in a hundred begins a trace, and the wait for a leader repeats one.
        sampled = {trace_id for name, trace_id in spans if name.endswith("/GetStatus")}
        names = [name for name, trace_id in spans if trace_id not in sampled]
        assert sorted(names) == [call, "apply", "persist", "propose", "replicate"]
        traces = set(re.findall(r'"trace_id": "0x(\w+)"', output))
        assert traces - sampled == {TRACE_ID}


async def test_collector_gets_spans_and_metrics_over_otlp(tmp_path: Path) -> None:
    spans, figures = Spans(), Figures()
    sent = {"spans_exporter": "otlp_proto_grpc", "metrics_exporter": "otlp_proto_grpc", "metrics_interval": "200ms"}
    options = {**sent, "profile": "wan"}
    async with otlp_receiver(spans, figures) as collector, consensus_group(tmp_path, 1, extra=options) as group:
        member = group.member(1)
        member.environment["OTEL_EXPORTER_OTLP_ENDPOINT"] = collector
        member.start()
        await group.leader(within=60)
        metadata = (("traceparent", f"00-{TRACE_ID}-00f067aa0ba902b7-01"),)
        await member.leases.Acquire(pb.AcquireRequest(name=LEASE, session_id=new_id()), timeout=10, metadata=metadata)

        async def arrived() -> bool:
            return "propose" in spans.names and "primacy.consensus.is_leader" in figures.names

        await eventually(arrived, within=30, message=lambda: f"{spans.names} {figures.names} {member.output[-2000:]}")


async def test_carbon_stores_the_metrics(tmp_path: Path) -> None:
    async with Carbon(tmp_path) as carbon:
        address = carbon.address.removeprefix("carbon://")
        options = {"metrics_exporter": f"graphite://{address}/db.ha", "metrics_interval": "1s"}
        async with consensus_group(tmp_path, 1, extra={**options, "profile": "wan"}) as group:
            member = group.member(1)
            member.start()
            await group.leader(within=60)
            series = "db.ha.node1.primacy_consensus_is_leader"
            await eventually(lambda: 1 in carbon.values(series), within=30, message=lambda: member.output[-2000:])
