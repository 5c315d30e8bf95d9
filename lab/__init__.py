"""Real servers on loopback for tests, benchmarks and the demo.

    async with Lab() as lab:
        fleet = await lab.deploy("p@east -> r1 r2@west(r3)", semi_sync=True)
        await fleet["p"].query("SELECT @@version")
        fleet["p"].kill()

`parse_topology` has the grammar, `Lab.deploy` the options. `python -m lab install` installs the servers
ahead; without it the first deployment does.
"""

from lab.accounts import Account, Credentials
from lab.crowd import Crowd
from lab.errors import LabError, MissingPrerequisite, ServerFailed, ServerUnavailable
from lab.fleet import Fleet
from lab.instance import LabInstance
from lab.lab import Lab
from lab.proxy import TcpProxy
from lab.topology import InvalidTopology, parse_topology
from lab.writer import Acknowledgement, Outage, Writer
from services.shared.topology.server import Flavor

__all__ = [
    "Account",
    "Acknowledgement",
    "Credentials",
    "Crowd",
    "Flavor",
    "Fleet",
    "InvalidTopology",
    "Lab",
    "LabError",
    "LabInstance",
    "MissingPrerequisite",
    "Outage",
    "ServerFailed",
    "ServerUnavailable",
    "TcpProxy",
    "Writer",
    "parse_topology",
]
