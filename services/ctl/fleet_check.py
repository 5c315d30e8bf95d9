"""Checks a fleet file without nodes, with the code that recovery and consensus run on it."""

from primacy.consensus.v1.state_pb2 import WriteDeclarationsRequest

from services.consensus.api.declarations import check_without_group
from services.recovery.jobs.fleet.declared import DeclaredFleet
from services.recovery.jobs.fleet.difference import Difference
from services.shared.registry.fleet_file import locate_mistakes, parse_fleet_file
from services.shared.registry.items import Registry
from services.shared.topology.snapshot import TopologySnapshot


def check_fleet_file(document: str, *, prune: bool, force: bool) -> None:
    """Raise `InvalidField` with the line of each mistake, as if the file had all declarations of the fleet."""
    nothing = DeclaredFleet(Registry(), TopologySnapshot(0, None, {}, {}), {})
    difference = Difference(nothing, parse_fleet_file(document), "", prune=prune, force=force, is_offline=True)
    difference.add_refusals(check_without_group(WriteDeclarationsRequest(items=[item for item, _ in difference.items])))
    if difference.mistakes:
        raise locate_mistakes(document, difference.mistakes)
