"""Three data centres made of network namespaces, installed as `docs/how-to/install.md` describes. Needs root.

async with deploy(Layout("pair", "p@dc1 -> r1@dc2")) as sites:
    with sites.network.cut_off(subnet("dc1")):
        ...
    print(sites.ledger.writes)

`deploy` writes primacy's files itself, and its hosts have only addresses. `install_world` gives them names and a name
server, and sets primacy up with the commands that users run: see `world.py`.
"""

from lab.sites.deployment import Sites, deploy, require_privileges
from lab.sites.network import SITES, subnet
from lab.sites.node import CLUSTER
from lab.sites.server import ASYNCHRONOUS, SQL_ERRORS, Layout, OptionFile, SemiSync, Server
from lab.sites.world import Environment, Naming, World, install_world

__all__ = [
    "ASYNCHRONOUS",
    "CLUSTER",
    "SITES",
    "SQL_ERRORS",
    "Environment",
    "Layout",
    "Naming",
    "OptionFile",
    "SemiSync",
    "Server",
    "Sites",
    "World",
    "deploy",
    "install_world",
    "require_privileges",
    "subnet",
]
