"""Three data centres made of network namespaces, installed as `docs/how-to/install.md` describes. Needs root.

async with deploy(Layout("pair", "p@dc1 -> r1@dc2")) as sites:
    with sites.network.cut_off(subnet("dc1")):
        ...
    print(sites.ledger.writes)
"""

from lab.sites.deployment import Sites, deploy, require_privileges
from lab.sites.network import SITES, subnet
from lab.sites.node import CLUSTER
from lab.sites.server import SQL_ERRORS, Layout, OptionFile, SemiSync, Server

__all__ = [
    "CLUSTER",
    "SITES",
    "SQL_ERRORS",
    "Layout",
    "OptionFile",
    "SemiSync",
    "Server",
    "Sites",
    "deploy",
    "require_privileges",
    "subnet",
]
