"""Reports the servers whose connections are not encrypted, or whose keys are not the pinned ones. Pure."""

from collections.abc import Iterator, Sequence
from typing import Final

from primacy.analysis.v1.analysis_pb2 import Condition

from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.servers.option_files import advise_rolling_restart
from services.recovery.core.rules.advice.server_keys import advise_new_keys
from services.recovery.health.group import report_not_ready
from services.recovery.health.sentences import format_names
from services.shared.advice.advice import Advice, ByHand, by_hand
from services.shared.advice.login import has_unpinned_keys, missing_tls_remedy
from services.shared.topology.instance import Instance
from services.shared.topology.key import is_loopback_host

NO_TLS: Final = "no-tls"
KEY_CHANGED: Final = "key-changed"
_DISTRUST: Final = by_hand(
    "stop its replicas and change the replication password, because their channels log in there without checking a pin"
).when("another program may have taken its address")
_ROTATE: Final = ByHand("unless the network is private, rotate primacy's passwords, whose hashes have crossed it")


def check_keys_of_primary(cluster: Cluster, primary: Instance) -> Iterator[Condition]:
    """Yield a problem if the primary has new keys. The dry run of a failover shows what those of a replica prevent."""
    if has_unpinned_keys(primary):
        evidence = (
            f"there is no automatic failover, and {primary.key} is not made writable after its restart,"
            " until its new keys are accepted"
        )
        advice = advise_new_keys([*cluster.servers, primary]) | _DISTRUST
        yield report_not_ready(KEY_CHANGED, evidence, advice, primary.key)


def check_encryption(cluster: Cluster) -> Iterator[Condition]:
    """Yield one problem for all servers that cannot encrypt, unless the whole cluster is on this node's own host."""
    if all(server.key.is_loopback or is_loopback_host(server.verified_address) for server in cluster.servers):
        return
    if servers := [server for server in cluster.servers if server.has_tls is False]:
        names = format_names([str(server.key) for server in servers])
        evidence = f"statements and rows reach {names} without TLS, so they can be read on the network"
        yield report_not_ready(NO_TLS, evidence, _advise_certificates(cluster, servers).then(_ROTATE), servers[0].key)


def _advise_certificates(cluster: Cluster, servers: Sequence[Instance]) -> Advice:
    for server in servers:
        gets_certificate = server.traits.lacks_default_certificate and server.key in cluster.option_files
        if not gets_certificate:
            return by_hand(missing_tls_remedy(server))
    return advise_rolling_restart(cluster.snapshot.scope_argument(cluster.cluster_id))
