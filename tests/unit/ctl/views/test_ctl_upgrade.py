"""The list of clusters whose protection changes at the end of an upgrade."""

from primacy.analysis.v1.analysis_pb2 import Condition
from primacy.recovery.v1.health_pb2 import ClusterHealth

from services.ctl.views.upgrade import list_protection_changes
from services.recovery.health.group import report_not_ready
from services.recovery.health.protection import NOT_FLUSHED
from services.recovery.health.starts import STARTS_WRITABLE


def test_only_clusters_that_change_are_listed():
    writable = report_not_ready(STARTS_WRITABLE, "writes may be lost, because db1:3306 may start writable", "roll it")
    unflushed = Condition(reason=NOT_FLUSHED, evidence="writes may be lost, because db7:3306 does not flush")
    clusters = [
        ClusterHealth(name="shop", conditions=[Condition(reason="no-ready-replica", further_causes=[writable])]),
        ClusterHealth(name="crm", conditions=[Condition(reason="no-ready-replica")]),
        ClusterHealth(name="logs", conditions=[unflushed]),
    ]
    shop, logs = list_protection_changes(clusters)
    assert shop.startswith(f"shop: {writable.evidence}. After the upgrade, the cluster is no longer failed over")
    assert shop.endswith("To do: roll it")
    assert logs.startswith(f"logs: {unflushed.evidence}. After the upgrade, the cluster gets a flush")
