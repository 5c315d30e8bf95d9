"""Advises on a server that may start writable. Pure. See `core/model/cluster/starts.py`."""

from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.operations import dialect_of
from services.recovery.core.model.servers.option_files import advise_rolling_restart
from services.recovery.core.procedures.durability.startup_options import get_writable_option_file
from services.shared.advice.advice import Advice, WaitUntil, by_hand
from services.shared.topology.instance import Instance


def advise_read_only_start(cluster: Cluster, server: Instance) -> Advice:
    """Return the one-time remedy for a server without evidence of a read-only start."""
    cause = cluster.writable_starts.get(server.key)
    unit = "mariadb" if dialect_of(server).mariadb else "mysql"
    roll = advise_rolling_restart(cluster.snapshot.scope_argument(cluster.cluster_id), unit).steps
    file = get_writable_option_file(cluster, server)
    if cause and (file is None or "read_only" in file.options):
        return by_hand(f"correct that on {server.key.host}, so that the server starts with `read_only = ON`")
    if file is None:
        agent = by_hand(
            f"install an agent that keeps the option file of {server.key}:"
            f" `primacy access invite --agent {server.key.host}`"
        )
        lines = by_hand(f"add the lines that `primacy preflight {server.key} --apply` prints to its option file")
        return agent | lines.then(*roll) if server.traits.takes_agent_option_file else lines.then(*roll)
    if "read_only" in file.options:
        return by_hand(
            f"remove the setting that overrides `read_only` in the agent's option file for {server.key}"
        ).then(*roll)
    return Advice.of(WaitUntil("its agent has stored the option file"))
