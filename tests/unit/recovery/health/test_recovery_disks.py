"""The warnings about disks and binary logs."""

from copy import replace
from datetime import timedelta

import pytest
from primacy.recovery.v1.health_pb2 import AgentReport

from services.recovery.core.model.binary_logs import LogUsage
from services.recovery.health.disks import find_disk_problems, find_missing_purge_grants
from services.shared.registry.policy import Policy
from tests.support.recovery.topologies import primary, replica

GIB = 1 << 30
PURGEABLE = LogUsage(31 * GIB, purgeable_bytes=30 * GIB)
KEPT = LogUsage(31 * GIB, kept_bytes=30 * GIB, kept_for="b, which does not respond")
POLICY = Policy(purge_logs_older_than=timedelta(hours=1))


def with_free(percent: int) -> AgentReport:
    return AgentReport(free_percent={"/data": 50, "/log": percent}, size_bytes={"/data": GIB, "/log": 100 * GIB})


CASES = {
    "enough space": (with_free(20), PURGEABLE, Policy(), ""),
    "low because of logs": (with_free(19), PURGEABLE, Policy(), "`primacy server purge-logs"),
    "the policy is about to purge": (with_free(19), replace(PURGEABLE, is_purged=True), POLICY, ""),
    "it cannot": (with_free(19), replace(PURGEABLE, obstacle="the cluster is paused"), POLICY, "is paused"),
    "a member needs them": (with_free(19), KEPT, POLICY, "30.0 GiB are kept for b"),
    "low because of data": (with_free(5), LogUsage(GIB), POLICY, ""),
    "nearly full of data": (with_free(4), LogUsage(GIB), POLICY, "a purge would not help"),
    "an earlier agent": (AgentReport(free_percent={"/log": 4}), None, Policy(), "4 % of its disk free in /log"),
    "too full to list them": (with_free(0), None, POLICY, "extend the volume"),
    "above the size": (AgentReport(), KEPT, Policy(max_log_size=GIB), "more than 1.0 GiB"),
    "neither an agent nor a size": (AgentReport(), None, POLICY, "never purged"),
}


@pytest.mark.parametrize(("report", "usage", "policy", "text"), CASES.values(), ids=CASES)
def test_warning(report: AgentReport, usage: LogUsage | None, policy: Policy, text: str) -> None:
    warnings = [
        f"{cause.evidence} {cause.advice.text}" for cause in find_disk_problems(primary(), report, usage, policy)
    ]
    assert [text in warning for warning in warnings] == ([True] if text else []), warnings


def test_grant_for_purges_is_never_advised_on_a_replica() -> None:
    a = replica("a")
    p = primary(reading=a.reading)
    usages = {p.key: PURGEABLE, a.key: replace(PURGEABLE, missing_grants=("GRANT x",))}
    (warning,) = find_missing_purge_grants([a, p], usages)
    assert (warning.instance, warning.advice.text) == (str(a.key), f"run `GRANT x` on {p.key}")
    (warning,) = find_missing_purge_grants([a], usages)
    assert warning.advice.text == "run `GRANT x` on the primary"
    assert not list(find_missing_purge_grants([p], usages))
