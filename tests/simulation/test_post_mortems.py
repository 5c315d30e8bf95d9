"""`primacy history` leads from the list of incidents to a post-mortem that has the cause, the actions and the loss."""

import re

from tests.simulation import scripts
from tests.simulation.fleet import Fleet
from tests.simulation.script_steps import run, set_read_only, wait


async def print_post_mortem(fleet: Fleet) -> str:
    await run(fleet, "history")
    listed = fleet.workstation.output
    assert re.match(r"(Incidents )?\S+ \S+ shop: no writes for ", listed), listed
    (incident_id,) = re.findall(r"inc-\S+", listed)
    await run(fleet, f"history {incident_id}")
    return fleet.workstation.output


def test_automatic_failover() -> None:
    async def script(fleet: Fleet) -> None:
        await run(fleet, "cluster name set p.dc1:3306 shop")
        primary = fleet.clusters[0].members[0]
        await wait(fleet, 30)
        primary.kill()
        await wait(fleet, 25)
        primary.start()
        await wait(fleet, 25)
        text = await print_post_mortem(fleet)
        assert text.startswith("# shop: no writes for ")
        assert "**Data loss:** None" in text
        assert re.search(r"primacy: p\.dc1\S* has failed, \S+ is the new primary", text)

    scripts.run(script, scripts.THREE, node_count=1, has_default_durability=True)


def test_failover_that_a_person_has_to_request() -> None:
    async def script(fleet: Fleet) -> None:
        await run(fleet, "cluster name set p.dc1:3306 shop")
        primary, _, replica = fleet.clusters[0].members
        await wait(fleet, 30)
        replica.kill()
        primary.kill()
        await wait(fleet, 40)
        await run(fleet, "failover shop --accept-loss --reason 'rack 7 has no power'")
        await wait(fleet, 15)
        replica.start()
        primary.start()
        await wait(fleet, 25)
        text = await print_post_mortem(fleet)
        assert "rack 7 has no power" in text.partition("**What people did:**")[2].partition("## Timeline")[0]
        assert "Advice: start mysqld" in text
        assert "**Data loss:** None found when p.dc1:3306 returned." in text

    scripts.run(script, scripts.THREE, node_count=1, has_default_durability=True)


def test_primary_that_is_left_read_only_during_a_pause() -> None:
    async def script(fleet: Fleet) -> None:
        await run(fleet, "cluster name set p.dc1:3306 shop")
        await wait(fleet, 30)
        await run(fleet, "pause shop --reason 'schema migration'")
        set_read_only(fleet.clusters[0].members[0], "ON")
        await wait(fleet, 45)
        set_read_only(fleet.clusters[0].members[0], "OFF")
        await run(fleet, "resume shop")
        await wait(fleet, 20)
        text = await print_post_mortem(fleet)
        assert "read-only" in text.partition("**Cause:**")[2].partition("**")[0]
        assert "Outage: It ends, after 45 s." in text

    scripts.run(script, scripts.THREE, node_count=1, has_default_durability=True)
