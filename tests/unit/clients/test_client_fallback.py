"""Which server a client uses while no node responds. The Go client runs the same cases.

In each case, the last primary is db1, as of 100 s ago. Unless a reading says otherwise, its server is read-only, and
has run for 1,000 s with the `read_only` of its start. `replicas` says that it has `none` now, or has `never` had one.
`expected` is an endpoint, or some words of the refusal.
"""

import json
from pathlib import Path

import pytest
from primacy.client.fallback import LastPrimary, Reading, Undecided, choose_primary
from primacy.client.logins import normalized

CASES = json.loads((Path(__file__).parents[3] / "clients/testdata/fallback.json").read_text())


def reading_of(server):
    return Reading(
        identity=server.get("identity", server["endpoint"]),
        is_writable=server.get("writable", False),
        time_s=100,
        uptime_s=server.get("uptime", 1000),
        server_uuid=server.get("uuid", ""),
        server_id=server.get("id", ""),
        was_opened={"start": False, "statement": True, "unknown": None}[server.get("origin", "start")],
        replicates=server.get("replicates", False),
        is_galera=server.get("galera", False),
        is_alone="replicas" in server,
        had_no_replica=server.get("replicas") == "never",
        gtids=server.get("gtids", ""),
        replicated_gtids=server.get("gtids", ""),
    )


@pytest.mark.parametrize("case", CASES, ids=lambda case: case["name"])
def test_choice(case):
    last = known = case["last"]
    if known is not None:
        servers = known.get("members", ()), known.get("replaced", ())
        last = LastPrimary("db1", 0, known.get("uuid", ""), known.get("closed", False), *servers)
    readings = {server["endpoint"]: None if "silent" in server else reading_of(server) for server in case["readings"]}
    if " " in case["expected"]:
        with pytest.raises(Undecided, match=case["expected"]):
            choose_primary(last, readings)
    else:
        assert choose_primary(last, readings).endpoint == case["expected"]


def test_primary_that_was_left_while_it_was_silent_is_not_used_again():
    first, second = (reading_of({"endpoint": name, "writable": True, "origin": "statement"}) for name in ("db1", "db2"))
    last = choose_primary(LastPrimary("db1", 0), {"db1": None, "db2": second})
    with pytest.raises(Undecided, match="was replaced"):
        choose_primary(last, {"db2": None, "db1": first})


@pytest.mark.parametrize(
    ("typed", "endpoint"), [("DB1", "db1:3306"), (" db1:3307\n", "db1:3307"), ("[::1]", "[::1]:3306")]
)
def test_servers_as_people_type_them(typed, endpoint):
    assert normalized(typed) == endpoint


@pytest.mark.parametrize(
    "typed", ["db1,db2", "db1:3306,db2:3306", "db1:port", "mysql://db1", "app@db1", "::1", ":3306"]
)
def test_other_text_is_no_server(typed):
    with pytest.raises(ValueError, match="is not a server"):
        normalized(typed)
