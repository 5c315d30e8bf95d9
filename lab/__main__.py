"""The lab by hand.

python -m lab install                     installs the servers that tests use
python -m lab install --default           installs one version of each flavour, for the demo
python -m lab install-stores              installs the other programs that tests need
python -m lab up "p -> r1 r2(r3)"         runs a topology until interrupted
"""

import argparse
import asyncio
import contextlib
import signal
import sys
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from lab.browser import find_browser
from lab.clock import COMPILER
from lab.distribution import FURTHER_VERSIONS, find_distribution
from lab.errors import LabError, MissingPrerequisite
from lab.haproxy import OLDEST as OLDEST_HAPROXY
from lab.haproxy import SOURCE as HAPROXY
from lab.lab import Lab
from lab.stores import BIND, CARBON, KINDS, PROMETHEUS, find_program
from lab.template import find_template
from lab.topology import InvalidTopology
from services.shared.topology.server import Flavor


def main(arguments: list[str]) -> int:
    """Run one command; return the process's exit code."""
    options = _parser().parse_args(arguments)
    try:
        if options.command == "install":
            _install(() if options.default else FURTHER_VERSIONS)
        elif options.command == "install-stores":
            _install_stores()
        else:
            asyncio.run(_up(options.topology, Flavor(options.flavor), options.version, semi_sync=options.semi_sync))
    except (LabError, InvalidTopology) as error:
        _say(str(error))
        return 1
    return 0


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m lab", description="Real MySQL servers on loopback.")
    commands = parser.add_subparsers(dest="command", required=True)
    install = commands.add_parser("install", help="install the servers that tests use into the lab's cache")
    install.add_argument("--default", action="store_true", help="only one version of MySQL and one of MariaDB")
    commands.add_parser("install-stores", help="install the other programs that tests need into the lab's cache")
    up = commands.add_parser("up", help="run a topology until interrupted")
    up.add_argument("topology", help="such as 'p@east -> r1 r2@west(r3)'")
    up.add_argument("--flavor", choices=[flavor.value for flavor in Flavor], default=Flavor.MYSQL.value)
    up.add_argument("--version", default="", help="such as 8.0 or 8.0.21")
    up.add_argument("--semi-sync", action="store_true")
    return parser


def _install(further: Iterable[tuple[Flavor, str]]) -> None:
    _side_by_side(*(partial(_install_server, flavor) for flavor in Flavor))
    _side_by_side(*(partial(_install_server, flavor, version) for flavor, version in further))
    _say("ready")


def _install_server(flavor: Flavor, version: str = "") -> None:
    find_template(find_distribution(flavor, version, _say), _say)


def _install_stores() -> None:
    sources = (*(kind.source for kind in (*KINDS, CARBON)), PROMETHEUS, HAPROXY, OLDEST_HAPROXY, BIND, COMPILER)
    _side_by_side(partial(find_browser, _say), *(partial(find_program, source, _say) for source in sources))


def _side_by_side(*installations: Callable[[], object]) -> None:
    """Run installations, two at a time: most of their time goes to unpacking, which uses one core."""
    with ThreadPoolExecutor(2) as pool:
        for done in [pool.submit(installation) for installation in installations]:
            try:
                done.result()
            except MissingPrerequisite as error:
                _say(f"{error}: the tests that use it will be skipped")


async def _up(topology: str, flavor: Flavor, version: str, *, semi_sync: bool) -> None:
    ended = asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, ended.set)
    template = find_template(await asyncio.to_thread(find_distribution, flavor, version, _say), _say)
    async with Lab() as lab:
        fleet = await lab.deploy(topology, flavor=flavor, version=version, semi_sync=semi_sync)
        for instance in fleet:
            _say(f"{instance.name:<12} {instance.endpoint}  pid {instance.pid}  {instance.data_center}")
        _say(f"accounts and passwords: {template.credentials_file}")
        await ended.wait()


def _say(line: str) -> None:
    with contextlib.suppress(BrokenPipeError):
        sys.stderr.write(f"{line}\n")  # In one piece: installations run in threads.


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
