"""Replication groups of MySQL: makes members of servers that were deployed as primaries.

XCom needs its own port at each member; they are leased for the life of this process, as all ports of the lab are.
"""

import asyncio
from collections.abc import Sequence
from typing import Final

from lab.eventually import eventually
from lab.instance import LabInstance
from lab.ports import PortLease, lease_port

GROUP_NAME: Final = "5f0e3a7c-0d3c-4f0e-9a53-6d0c2a1b7e11"
_JOIN_WITHIN_S: Final = 60.0
_held: Final[list[PortLease]] = []


async def form_group(*members: LabInstance) -> None:
    """Make servers a group with one primary, the first; return when all are online.

    A member that vanishes is put out after 5 s, the least that MySQL can: nothing is added to that here.

    Raises:
        AssertionError: One did not come online.
    """
    leases = [lease_port() for _ in members]
    _held.extend(leases)
    addresses = [f"127.0.0.1:{lease.port}" for lease in leases]
    await asyncio.gather(*(_prepare(each, at, addresses) for each, at in zip(members, addresses, strict=True)))
    first, *others = members
    await first.execute(
        "SET GLOBAL group_replication_bootstrap_group = ON",
        "START GROUP_REPLICATION",
        "SET GLOBAL group_replication_bootstrap_group = OFF",
        timeout_s=_JOIN_WITHIN_S,
    )
    await asyncio.gather(*(each.execute("START GROUP_REPLICATION", timeout_s=_JOIN_WITHIN_S) for each in others))
    await eventually(lambda: all_online(members), within=_JOIN_WITHIN_S, message="every member is online")


async def all_online(members: Sequence[LabInstance]) -> bool:
    """Return whether each of these members has all of them as online, and nobody else."""
    for each in members:
        states = await members_seen_by(each)
        if states != {member.port: "ONLINE" for member in members}:
            return False
    return True


async def members_seen_by(member: LabInstance) -> dict[int, str]:
    """Return the states of members, by port, as one of them sees them."""
    rows = await member.query(
        "SELECT MEMBER_PORT AS port, MEMBER_STATE AS state FROM performance_schema.replication_group_members"
    )
    return {int(row["port"]): str(row["state"]) for row in rows if row["port"]}


async def group_primary(member: LabInstance) -> int:
    """Return the port of the primary, as a member sees it; 0 while there is none."""
    rows = await member.query(
        "SELECT MEMBER_PORT AS port FROM performance_schema.replication_group_members"
        " WHERE MEMBER_ROLE = 'PRIMARY' AND MEMBER_STATE = 'ONLINE'"
    )
    return int(rows[0]["port"]) if rows else 0


async def _prepare(member: LabInstance, address: str, addresses: Sequence[str]) -> None:
    account = member.credentials.replication
    settings = {
        "group_name": f"'{GROUP_NAME}'",
        "local_address": f"'{address}'",
        "group_seeds": f"'{','.join(addresses)}'",
        "member_expel_timeout": "0",
        "recovery_get_public_key": "ON",
        "recovery_reconnect_interval": "1",
    }
    if not await member.query("SELECT 1 FROM mysql.plugin WHERE name = 'group_replication'"):
        await member.execute("INSTALL PLUGIN group_replication SONAME 'group_replication.so'")
    await member.execute(
        *(f"SET GLOBAL group_replication_{name} = {value}" for name, value in settings.items()),
        f"CHANGE REPLICATION SOURCE TO SOURCE_USER='{account.user}', SOURCE_PASSWORD='{account.password}'"
        " FOR CHANNEL 'group_replication_recovery'",
    )
