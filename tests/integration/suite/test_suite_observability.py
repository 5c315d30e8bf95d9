"""A real failover leaves one trace, metrics, and one message to people."""

import asyncio
import json
import re
import uuid
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from lab import Lab
from lab.eventually import eventually
from lab.nodes.outcome import assert_failed_over, ended_recovery, protect
from lab.nodes.receivers import Figures, Spans, message_receiver, otlp_receiver
from lab.nodes.suite import Suite
from lab.ports import ports_in_a_row
from services.shared.runtime.config.nodes import Service
from tests.support.alert_rules import Prometheus, check_alerts, metrics_in_use, panel_queries, promtool, series_of

pytestmark = [pytest.mark.timeout(120), pytest.mark.mysql]


ELSEWHERE = (
    "primacy_recovery_store_seconds",
    "primacy_recovery_store_right",
    "primacy_recovery_degraded_seconds",
    "primacy_recovery_cluster_explained",
    "primacy_consensus_peer_match_lag",
)
"""Metrics that exist only with key-value stores, with a problem of the group or a pair, or with several nodes."""


async def scrape(port: int) -> str:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
    async with asyncio.timeout(5):
        text = (await reader.read()).decode()
    writer.close()
    return text


async def test_failover_leaves_a_trace_metrics_and_a_message(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> r1 r2", semi_sync=True)
    spans, figures, messages = Spans(), Figures(), list[dict[str, Any]]()
    ports = ports_in_a_row(4)
    async with otlp_receiver(spans, figures) as collector, message_receiver(messages) as inbox:
        file = tmp_path / "primacy.toml"
        file.write_text(f"""
            [recovery]
            notify = ["severity=critical cluster=none* json://127.0.0.1:1", "json://127.0.0.1:{inbox}"]
            [[hooks.pre_failover]]
            name = "deploys"
            exec.argv = ["/bin/true"]
        """)
        settings = {
            "OTEL_EXPORTER_OTLP_ENDPOINT": collector,
            "OTEL_BSP_SCHEDULE_DELAY": "200",
            "PRIMACY_RECOVERY_SPANS_EXPORTER": "otlp_proto_grpc",
            "PRIMACY_CONSENSUS_SPANS_EXPORTER": "otlp_proto_grpc",
            "PRIMACY_DISCOVERY_METRICS_LISTEN": f"127.0.0.1:{ports}",
            "PRIMACY_ANALYSIS_METRICS_LISTEN": f"127.0.0.1:{ports + 1}",
            "PRIMACY_RECOVERY_METRICS_LISTEN": f"127.0.0.1:{ports + 2}",
            "PRIMACY_CONSENSUS_METRICS_LISTEN": f"127.0.0.1:{ports + 3}",
            "PRIMACY_GATEWAY_METRICS_SOURCES": json.dumps([f"127.0.0.1:{port}" for port in range(ports, ports + 4)]),
            "PRIMACY_CONFIG": str(file),
            "PRIMACY_RECOVERY_LINK_URL": "https://primacy.example/{recovery_id}",
        }
        async with (
            Suite(fleet, tmp_path, nodes=1, settings=settings) as suite,
            Prometheus(tmp_path, [suite.node(1).node.endpoint(Service.GATEWAY)]) as prometheus,
        ):
            await protect(suite, fleet)

            async def protected() -> bool:
                read = await prometheus.query("primacy_recovery_recoveries_total")
                return bool(read and await prometheus.query("primacy_recovery_promotable_replicas"))

            await eventually(protected, within=30, retry_on=OSError, message=suite.logs)
            fleet.primary.kill()
            await assert_failed_over(suite, fleet, fleet.primary)
            recovery = await ended_recovery(suite, fleet.primary)

            trace = uuid.UUID(recovery.recovery_id).bytes
            expected = {"recovery dead_primary", "suspicion", "probe", "decide", "promote", "publish", "propose"}

            def is_traced() -> bool:
                assert expected <= {span.name for span in spans.spans if span.trace_id == trace}
                return True

            await eventually(is_traced, within=20, message=suite.logs)
            of_recovery = [span for span in spans.spans if span.trace_id == trace]
            root = next(span for span in of_recovery if span.name == "recovery dead_primary")
            assert not root.parent_span_id
            promote = next(span for span in of_recovery if span.name == "promote")
            assert promote.parent_span_id == root.span_id
            assert any("read_only" in each.value.string_value for each in promote.attributes)

            async def complete() -> list[str]:
                discovery, _, recovered, _ = served = [await scrape(port) for port in range(ports, ports + 4)]
                assert 'primacy_discovery_instances{state="down"} 1.0' in discovery
                assert 'primacy_recovery_recoveries_total{kind="dead_primary",state="succeeded"} 1.0' in recovered
                assert "primacy_recovery_last_failover_age_seconds{" in recovered
                names = {name for text in served for name in re.findall(r"^# TYPE (\w+)", text, re.MULTILINE)}
                missing = metrics_in_use() - names - set(ELSEWHERE)
                assert not missing, "alerts and dashboards use metrics that no service has"
                assert re.search(r'reason="server-down"} 3', recovered), "a server may be restarting for 15 s"
                return served

            served = await eventually(complete, within=30)
            series = {each: value for text in served for each, value in series_of(text, "node1").items()}
            (cluster,) = (await suite.node(1).health()).clusters
            check_alerts(tmp_path, [(series, [("PrimacyClusterUnhealthy", cluster.name)])])

            await eventually(lambda: messages, within=20, message=suite.logs)
            (message,) = messages
            assert "is the new primary" in message["title"]
            assert "Loss: none." in message["message"]
            assert f"https://primacy.example/{recovery.recovery_id}" in message["message"]
            assert fleet.credentials.management.password not in str(messages)

            async def audited_methods() -> list[str]:
                records = await suite.node(1).audit_records()
                return [each.method.rpartition("/")[2] for each in records if each.recovery_id == recovery.recovery_id]

            sent = await eventually(audited_methods, within=20, message="another leader would send it again")
            assert sent == ["Send"]
            whole = await scrape(suite.node(1).node.base_port + Service.GATEWAY.value)
            assert whole.count("primacy_gateway_metrics_up{") == whole.count("} 1\n") == len(served)
            assert "primacy_recovery_leader 1.0" in whole
            promtool("check", "metrics", stdin=whole.partition("\r\n\r\n")[2])

            for panel, query in panel_queries().items():
                if "vector(0)" in query or not any(name in query for name in ELSEWHERE):
                    # After a scrape that took more than a second, all series are stale until the next one.
                    await eventually(partial(prometheus.query, query), within=10, message=f"{panel} shows something")
            failovers = 'increase(primacy_recovery_recoveries_total{kind="dead_primary",state="succeeded"}[10m]) > 0'
            assert await eventually(lambda: prometheus.query(failovers), within=10), "the first one of a node counts"
            lines = [
                json.loads(each)
                for each in suite.node(1).processes[Service.RECOVERY].log.splitlines()
                if each[:1] == "{"
            ]
            steps = [each for each in lines if each["event"] == "recovery.step_done"]
            traces = {each["trace_id"] for each in steps if each["recovery_id"] == recovery.recovery_id}
            assert traces == {recovery.trace_id}
