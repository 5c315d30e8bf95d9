"""The search of the audit log finds what a person means, whatever form the request had."""

import pytest
from primacy.consensus.v1 import audit_pb2, registry_pb2
from primacy.recovery.v1 import recovery_pb2

from services.consensus.api.journal_server import build_filter
from services.consensus.core.state.commands import PublishPrimary
from services.shared.runtime.rpc.audit import message_text
from tests.support.machine_script import GRANT, Script

SHOP, MALL = "0b8e4d3a-0000-4000-8000-00000000000a", "0b8e4d3a-0000-4000-8000-00000000000b"
REQUESTS = {
    "by alias": recovery_pb2.StartSwitchoverRequest(cluster="shop"),
    "by former primary": recovery_pb2.StartSwitchoverRequest(cluster="db1:3306"),
    "by id": registry_pb2.SetPolicyRequest(policy={"cluster_id": SHOP}),
    "other cluster": registry_pb2.SetPolicyRequest(policy={"cluster_id": MALL}, reason='a "quick" fix in C:\\tmp'),
    "other server": recovery_pb2.StartSwitchoverRequest(cluster="olddb1:3306", reason="Ann's wish\nand more"),
}


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("shop", ["by alias", "by former primary", "by id"]),
        ("SHO", ["by alias", "by former primary", "by id"]),
        ("mall", ["other cluster", "other server"]),
        ('"quick" fix', ["other cluster"]),
        ("c:\\tmp", ["other cluster"]),
        ("ann's wish\nand", ["other server"]),
        ('"cluster": "shop"', ["by alias"]),
        ("absent", []),
    ],
)
def test_text_finds_the_calls_about_a_cluster_and_reasons_as_they_were_typed(text: str, found: list[str]) -> None:
    script = Script()
    script.apply(GRANT)
    primaries = ((SHOP, "shop", "db1"), (SHOP, "shop", "db2"), (MALL, "mall", "olddb1"))
    for cluster_id, alias, host in primaries:
        script.apply(PublishPrimary(f"request-{host}", 1, cluster_id, alias, host, 3306, f"uuid-{host}", ""))
    matches = build_filter(audit_pb2.ListAuditRecordsRequest(text=text), script.machine)

    records = {name: audit_pb2.AuditRecord(arguments=message_text(request)) for name, request in REQUESTS.items()}
    assert [name for name, record in records.items() if matches(record)] == found
