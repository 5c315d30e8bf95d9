"""The sequential round trips of a failover, as the simulator counts them: `python -m benchmarks.round_trips`."""

import itertools

from benchmarks.report import report_value
from services.shared.topology.server import Flavor
from tests.simulation.model.world import Link
from tests.simulation.round_trips import round_trips

if __name__ == "__main__":
    for flavor, durability in itertools.product(Flavor, ("semi-sync", "strict")):
        count = round_trips(flavor, durability, list(Link))
        report_value("round_trips", "kill", "round_trips", count, flavor=flavor.value, durability=durability)
