"""Transactions that a replica has received only in part."""

from lab import Fleet, LabInstance
from services.shared.topology.server import Flavor
from tests.support.recovery.lab_world import rows

CHANGES = {
    "its last rows": "INSERT INTO app.large VALUES " + ", ".join(f"({n}, REPEAT('x', 100000))" for n in range(120)),
    "its only statement": f"CREATE PROCEDURE app.large_one() SELECT '{'x' * 4_000_000}'",
}


async def send_slowly(p: LabInstance, fleet: Fleet, change: str) -> None:
    """Commit something large that reaches the replicas in pieces, with long breaks."""
    p.network.spare(lambda _: False)
    await p.network.delay(0.2)
    await p.execute(change, account=fleet.credentials.root, timeout_s=60)


async def has_half(replica: LabInstance) -> bool:
    """Return whether a replica received something that it does not get on with."""
    read, executed, state = await progress(replica)
    return read != executed and "has read all relay log" in state and await rows(replica) == [1]


async def progress(replica: LabInstance) -> tuple[int, int, str]:
    """Return up to where a replica received and applied, and what its applier says of itself."""
    if replica.flavor is Flavor.MYSQL:
        (channel,) = await replica.query("SHOW REPLICA STATUS")
        words = "Read_Source_Log_Pos", "Exec_Source_Log_Pos", "Replica_SQL_Running_State"
    else:
        (channel,) = await replica.query("SHOW ALL SLAVES STATUS")
        words = "Read_Master_Log_Pos", "Exec_Master_Log_Pos", "Slave_SQL_Running_State"
    read, executed, state = (channel[word] for word in words)
    return int(read), int(executed), str(state)
