"""Generates the page on performance, its details and the figures of the README from the output of `make benchmarks`."""

import json
import re
import tomllib
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from statistics import median
from typing import Any, Final

import mdformat

from docs.reference.pages import GENERATED_MARK, ROOT

PAGE: Final = Path(__file__).parents[1] / "concepts/benchmarks.md"
DETAILS_PAGE: Final = Path(__file__).with_name("measurements.md")
README: Final = ROOT / "README.md"
RESULTS: Final = Path(__file__).parents[2] / "benchmarks/results.jsonl"

Line = Mapping[str, Any]

_HEADLINE: Final = re.compile(
    r"(<!-- From results.jsonl: `make docs` -->).*?(<!-- End of results.jsonl -->)", re.DOTALL
)
_FLAVORS: Final = {"mysql": "MySQL", "mariadb": "MariaDB"}
_SERVICES: Final = ("consensus", "discovery", "analysis", "recovery", "gateway", "all")
_IDLE_PERCENT: Final = 15
"""Use of the processor before the run, above which the page warns of its figures."""
_PHASES: Final = {
    "suspect": "discovery waits for the kernel to free the memory of mysqld, and to close its connections",
    "confirm": "analysis waits for probes of the replicas",
    "decide": "the leader waits for the other nodes, checks the gates, and makes a dry run",
    "register": "the leader waits for the commit of the recovery",
    "plan": "the leader waits for the replicas to stop receiving",
    "apply": "the leader chooses, and waits for that commit, the relay log and the guards' readings",
    "promote": "the leader waits for the replica to become writable",
    "publish": "routers wait for the commit of the new primary",
    "repoint": "commits wait for the other replica, which gets its new source and logs in",
}
_OF_PRIMARY: Final = {"kill": "the primary is killed", "vanish": "its host vanishes"}
_PATHS: Final = {
    "client": ("write_outage_behind_client_ms", "the application uses [the Python client](../how-to/clients.md)"),
    "haproxy": ("write_outage_behind_haproxy_ms", "the application connects through HAProxy"),
    "forwarder": ("write_outage_ms", "the servers are behind TCP forwarders"),
    "leader": ("write_outage_ms", "the leading node dies with the primary"),
}
_FAULTS: Final = {
    "none": "no fault",
    "kill": "`kill -9`",
    "power-cut": "power cut",
    "site-power-cut": "site without power",
    "rolling-reboot": "rolling reboot",
    "blip": "network blip",
    "starved-nodes": "nodes starved",
    "restarted-nodes": "nodes restarted",
}
_NODE_ROWS: Final = {
    "start_to_healthy_s": "from the start until healthy, s",
    "start_cpu_s": "processor time of the start, s",
    "idle_percent_of_a_core": "idle, % of a core for each node",
    "failover_cpu_ms": "processor time of all nodes, ms",
    "follower_cpu_ms": "of that on followers, ms",
}
_READS: Final = {"commands": "commands", "methods": "methods of the API", "pages": "pages of the console"}
_USUAL_READS: Final = ("status", "topology", "history", "/")
_SLOWEST_READS: Final = 3
_FURTHER: Final = {
    "failover RTT_MS=40 DURABILITY=strict": "the outage at your distance; `BEFORE=commit` compares two versions",
    "failover PROFILE=busy": "the outage with 1,000 connections and a write load; needs sysbench",
    "failover MODE=stop": "a primary that hangs, and what it acknowledges when it continues",
    "sites": "sites that are cut off, short network outages, and virtual IPs",
    "consensus": "writes, elections and snapshots of the Raft group",
    "probe": "the cost of a probe",
    "analysis": "the cost of the rules",
    "routing": "the cost of 50 load balancers",
    "console": "the cost of 200 open pages",
}


def _results() -> list[Line]:
    return [json.loads(line) for line in RESULTS.read_text(encoding="utf-8").splitlines()]


def outage_series(fault: str) -> dict[str, dict[str, tuple[float, float, float]]]:
    """Return the outages after `kill` or `vanish`: server -> case -> minimum, median and maximum in milliseconds."""
    series: dict[str, dict[str, tuple[float, float, float]]] = {}
    for line in _where(_results(), section="outages", metric="write_outage_ms", fault=fault):
        case = f"{_fault(line).replace('`', '')}\n{line['durability']}"
        series.setdefault(_server(line), {})[case] = line["min"], line["p50"], line["max"]
    return series


def benchmarks_page() -> str:
    """Return the manual's page on performance."""
    lines = _results()
    return GENERATED_MARK + _formatted(
        "# Performance",
        "This page shows how long a failover takes, and what primacy costs. `make benchmarks` measures the figures on"
        " your machine and writes this page. The reference has [the details](../reference/measurements.md).",
        *_machine(lines),
        *_alternatives(_where(lines, section="alternatives"), _where(lines, section="commits")),
        *_outages(_where(lines, section="outages")),
        *_availability(_where(lines, section="availability")),
        *_idle(_where(lines, section="idle")),
        *_fleet(_where(lines, section="fleet")),
        *_reads(_where(lines, section="reads")),
    )


def measurements_page() -> str:
    """Return the reference's page with the details; a section without results names the command that measures it."""
    lines = _results()
    return GENERATED_MARK + _formatted(
        "# Measurements",
        "This page lists the details behind [Performance](../concepts/benchmarks.md), which names the hardware."
        " `make benchmarks FULL=1` also runs the benchmarks that take long.",
        *_phases(_where(lines, section="alternatives", mode="kill")),
        *_availability_cells(_where(lines, section="availability")),
        *_round_trips(_where(lines, section="round_trips")),
        *_paths(_where(lines, section="paths")),
        *_agent(_where(lines, section="agent")),
        *_planned(_where(lines, section="planned")),
        *_nodes(_where(lines, section="node")),
        "## Further benchmarks",
        "Each prints one JSON object per metric. Its module in `benchmarks/` describes its variables.",
        _table(("`make bench NAME=…`", "measures"), ((f"`{name}`", subject) for name, subject in _FURTHER.items())),
    )


def with_current_figures(readme: str) -> str:
    """Return the README with its generated part: the outages of primacy and its alternatives."""
    lines = _results()
    (machine,) = _where(lines, section="machine", of=None)
    outages = _where(lines, section="alternatives", metric="write_outage_ms")

    def row(system: str) -> tuple[str, ...]:
        cases = (_where(outages, system=system, mode=fault)[0] for fault in _OF_PRIMARY)
        return system, *(f"{case['p50'] / 1000:.1f} s ({_runs(case)})" for case in cases)

    systems = (system for system in _values(outages, "system") if "one node" not in system)
    figures = _formatted(
        _table(("writes stop when", *_OF_PRIMARY.values()), map(row, systems)),
        f"`make benchmarks` measured these medians with default settings, on one machine with {machine['cores']} cores"
        " for all nodes and servers. Distance between sites, a proxy and routine work add to them.",
    )
    return _HEADLINE.sub(lambda marks: f"{marks[1]}\n\n{figures}\n{marks[2]}", readme)


def _runs(line: Line) -> str:
    return "1 run" if line["n"] == 1 else f"{line['n']} runs"


def _formatted(*blocks: str) -> str:
    options = tomllib.loads((ROOT / ".mdformat.toml").read_text(encoding="utf-8"))
    return mdformat.text("\n\n".join(blocks), options=options, extensions=options["extensions"])


def _machine(lines: Sequence[Line]) -> Iterable[str]:
    def hardware(run: Line) -> str:
        return f"{run['cores']} cores, {run['memory_gib']} GiB of memory and Python {run['python']}"

    (machine,) = _where(lines, section="machine", of=None)
    runs = _where(lines, section="machine")
    yield (
        f"Nodes, servers and applications shared one machine with {hardware(machine)}. The speed of a virtual machine"
        " can halve from one minute to the next, so repeat a comparison before you trust a ratio below two."
    )
    for other in sorted({hardware(run) for run in runs} - {hardware(machine)}):
        sections = ", ".join(f"`{run['of']}`" for run in runs if hardware(run) == other)
        yield f"These sections ran on {other}: {sections}."
    if any(run["busy_percent"] > _IDLE_PERCENT for run in runs):
        yield "**Other work was running on that machine.** The times on an idle one are shorter."


def _alternatives(lines: Sequence[Line], commits: Sequence[Line]) -> Iterable[str]:
    outages = _where(lines, metric="write_outage_ms")
    lost_count = sum(line["value"] for line in _where(lines, metric="lost_acknowledged_writes"))
    blip_count = sum(line["value"] for line in _where(lines, metric="blips_without_failover"))
    yield "## Beside Group Replication and Galera"
    yield (
        "In `make bench NAME=alternatives`, each system has three servers and its default settings, and primacy has"
        " three nodes. The outage lasts from the fault until another server acknowledges a write."
    )
    yield _table(
        ("write outage, ms, when", *_OF_PRIMARY.values()),
        (
            (system, *(_spread(*_where(outages, system=system, mode=fault)) for fault in _OF_PRIMARY))
            for system in _values(outages, "system")
        ),
    )
    yield (
        f"A figure with a range is the median of up to {max(line['n'] for line in outages)} runs; one without is a"
        f" single run. Acknowledged writes lost: {lost_count:.0f}. None of {blip_count:.0f} network outages of 1.5 s"
        " caused a failover in primacy."
    )
    yield "`make bench NAME=commits` inserts single rows. All servers share the processor, and have no distance."

    def row(first: Line) -> tuple[str, ...]:
        own = _where(commits, flavor=first["flavor"], system=first["system"])
        latencies = (f"{_where(own, metric='commit_ms', clients=count)[0]['p50']:.1f}" for count in (1, 16))
        rates = (_median(own, metric="commits_per_s", clients=count) for count in (1, 16))
        return _FLAVORS[first["flavor"]], first["system"], *latencies, *rates

    titles = ("server", "system", "commit, ms, 1 client", "16 clients", "commits a second, 1 client", "16 clients")
    yield _table(titles, map(row, _where(commits, metric="commit_ms", clients=1)))


def _outages(lines: Sequence[Line]) -> Iterable[str]:
    outages = _where(lines, metric="write_outage_ms")
    columns = {_server(line): {"flavor": line["flavor"]} for line in outages}
    names = ("fault", "rtt_ms", "timeout_s", "durability")
    cases = [
        dict(zip(names, case, strict=True))
        for case in sorted({tuple(map(line.get, names)) for line in outages}, key=_order)
    ]
    lost_count = sum(line["value"] for line in _where(lines, metric="lost_acknowledged_writes"))
    yield "## Write outage in three sites"
    yield (
        "The outage lasts from the fault of the primary until another server acknowledges a write. Each of three sites"
        " has a node with TLS and a server. The application and the leading node are in the site of the primary, and"
        " the application has a connection to each server, as a pool or a proxy does."
    )
    yield _table(
        ("fault", "[durability](../how-to/durability.md)", "runs", *columns),
        (
            (
                _fault(case),
                f"`{case['durability']}`",
                _where(outages, **case)[0]["n"],
                *("".join(map(_spread, _where(outages, **case, **column))) for column in columns.values()),
            )
            for case in cases
        ),
    )
    yield (
        "The figures are medians in milliseconds, with the shortest and the longest outage. Acknowledged writes lost in"
        f" all these runs: {lost_count:.0f}."
    )
    yield "![The write outage after a killed primary](../pictures/outage-kill.svg)"
    yield "![The write outage after the host of the primary has vanished](../pictures/outage-vanish.svg)"
    yield (
        "- Under strict durability, the outage lasts until a replica has logged in to the new primary.\n"
        "- When a host vanishes, most of the outage is the [failure timeout](failover.md#the-failure-timeout). "
        " MariaDB 11.4 and later need a second more.\n"
        "- A killed server closes its connections only after the kernel has freed its memory. These servers have less"
        " than 0.5 GB; for larger ones, [the agent](../reference/measurements.md#the-agent) saves that time."
    )


def _phases(kills: Sequence[Line]) -> Iterable[str]:
    systems = _values(_where(kills, metric="phase_promote_ms"), "system")
    yield "## The phases of a failover"
    yield (
        "These are the medians after `kill -9` in `make bench NAME=alternatives`, in milliseconds. `publish` runs"
        " beside `repoint`, and writes resume shortly before that ends."
    )
    yield _table(
        ("phase", "who waits for what", *systems),
        (
            (f"`{phase}`", wait, *(_median(kills, metric=f"phase_{phase}_ms", system=system) for system in systems))
            for phase, wait in _PHASES.items()
        ),
    )


def _order(case: Sequence[Any]) -> tuple[Any, ...]:
    fault, rtt_ms, timeout_s, durability = case
    return fault, rtt_ms, -timeout_s, durability


def _fault(case: Line) -> str:
    fault = "`kill -9`" if case["fault"] == "kill" else f"the host vanishes, failure timeout {case['timeout_s']} s"
    return fault + (f", {case['rtt_ms']} ms between sites" if case["rtt_ms"] else "")


def _durability(cell: Line) -> str:
    return str(cell["mode"].split("/")[4])


def _longest(cells: Iterable[Line]) -> str:
    """Return the longest outage in seconds, among the cells that leave a usable replica; "" if there are none."""
    outages = [cell["value"] for cell in cells if not cell["awaits_servers"]]
    return f"{max(outages):.1f}" if outages else ""


def _measured_faults(cells: Iterable[Line]) -> dict[str, str]:
    """Return the faults that the cells have, each with its title."""
    measured = {cell["mode"].split("/")[1] for cell in cells}
    return {fault: title for fault, title in _FAULTS.items() if fault in measured}


def _availability(cells: Sequence[Line]) -> Iterable[str]:
    faults = _measured_faults(cells)

    def row(durability: str) -> tuple[str, ...]:
        own = [cell for cell in cells if _durability(cell) == durability]
        by_fault = (_longest(cell for cell in own if cell["mode"].split("/")[1] == fault) for fault in faults)
        return f"`{durability}`", *by_fault

    yield "## Availability during routine work"
    yield (
        "`make bench NAME=availability` checks that primacy neither causes nor prolongs an outage. In each case, a"
        " fault happens during routine work, such as a backup, a schema change or a reboot, while an application writes"
        " through HAProxy."
    )
    if not cells:
        return
    yield _table(("longest time without writes, s", *faults.values()), map(row, sorted(set(map(_durability, cells)))))
    yield (
        "The table leaves out the cases in which the work leaves no usable replica, so that writes may wait until a"
        " server returns. The reference has"
        " [the method](../reference/measurements.md#availability-during-routine-work)."
    )
    yield (
        f"Each of the {len(cells)} cases ran once. Acknowledged writes lost:"
        f" {sum(cell['lost_writes'] for cell in cells)}. False statuses: {len(_where(cells, status_true=False))}. Cases"
        f" that needed an operator, for example to rebuild the old primary: {len(_where(cells, person_needed=True))}."
    )
    if missed := [cell for cell in cells if cell["failures"]]:
        yield "These cases missed their target:"
        yield "\n".join(f"- {_describe_case(cell)}: {cell['failures'][0].partition(':')[0]}." for cell in missed)


def _describe_case(cell: Line) -> str:
    activity, fault, flavor, server_count = cell["mode"].split("/")[:4]
    return f"{server_count} {_FLAVORS[flavor]} servers, {_FAULTS[fault]} during the work `{activity}`"


def _availability_cells(cells: Sequence[Line]) -> Iterable[str]:
    yield "## Availability during routine work"
    yield (
        "`make bench NAME=availability` installs primacy by its documented commands, and runs every pair of activity,"
        " fault, flavour, number of servers, durability, promotion rule and"
        " [environment](../../benchmarks/availability/environments.py); `SEED` chooses which networks meet which"
        " deployments. `semi-sync` clusters have `--rebuild-automatically`, and only MariaDB pairs have agents. With"
        " slow or hanging DNS, the servers are set up as `primacy preflight` advises, so the figures leave out"
        " [the longer outage](../concepts/supported.md#dns-outages) without that. Each case has these targets:"
    )
    yield (
        "- While the primary works, the application gets no error, except that a switchover closes its connections."
        " It waits only for the network, a switchover, or the timeout of a pair that has lost its replica.\n"
        "- When the primary dies, writes resume within 10 s plus those timeouts, or 16 s after a power cut, if a DBA"
        " would promote a replica without hesitation.\n"
        "- No acknowledged write is lost, the status is true, and the cluster heals without a person. The exception"
        " is a former primary with extra commits after a power cut, which is rebuilt on request. A lost quorum"
        " needs one command."
    )
    if not cells:
        return
    yield (
        f"The figures are for `SEED={cells[0]['seed']}` and {cells[0]['nodes']} nodes a cluster, at a median load"
        f" average of {median(cell['load_average'] for cell in cells):.0f}."
        " [results.jsonl](../../benchmarks/results.jsonl) has one line for each case."
    )


def _round_trips(lines: Sequence[Line]) -> Iterable[str]:
    yield "## Round trips"
    yield (
        "Between distant sites, the outage consists of round trips. [The simulator](../contributing/simulator.md)"
        " counts those that follow one another, and a test holds them to a budget. Multiply a count by the round-trip"
        " time between your sites to estimate what distance adds. Under strict durability, add about 15: the login of"
        " a real replica takes nearly 20, most of them for queries that it sends one by one."
    )
    yield _table(
        ("durability", *_FLAVORS.values()),
        (
            (f"`{name}`", *(_median(lines, durability=name, flavor=flavor) for flavor in _FLAVORS))
            for name in _values(lines, "durability")
        ),
    )
    yield "`python -m tests.simulation.round_trips` shows the counts for each kind of link."


def _paths(lines: Sequence[Line]) -> Iterable[str]:
    yield "## Clients and proxies"
    yield (
        "An application that follows the published primary also waits for the publication and for a new login."
        " `make bench NAME=failover MODE=client` measures this for the Python client, and `MODE=haproxy` for HAProxy."
    )
    if lines:
        yield _table(
            ("`kill -9` of a MySQL primary", "outage, ms"),
            ((text, _spread(*_where(lines, mode=mode, metric=metric))) for mode, (metric, text) in _PATHS.items()),
        )


def _agent(lines: Sequence[Line]) -> Iterable[str]:
    yield "## The agent"
    yield (
        "The kernel needs about 0.1 s for each gigabyte of a killed server before it closes the connections."
        " [The agent](../how-to/agent.md) does not wait for that. `make bench NAME=failover PROFILE=large AGENT=1`"
        " compares a small server with one of 6 GB."
    )
    if outages := _where(lines, metric="write_outage_ms"):
        yield _table(
            ("outage, ms", "small server", "6 GB"),
            (
                (
                    f"{name} {'with' if agent else 'without'} an agent",
                    *(
                        _spread(*_where(outages, flavor=flavor, agent=agent, profile=size))
                        for size in ("small", "large")
                    ),
                )
                for flavor, name in _FLAVORS.items()
                for agent in (False, True)
            ),
        )


def _planned(lines: Sequence[Line]) -> Iterable[str]:
    yield "## Planned work"
    yield (
        "`make bench NAME=planned` takes two applications through [planned work](../how-to/planned-work.md), one with"
        " the Python client and one behind HAProxy. Each has 16 pooled connections, and commits 60 transactions a"
        " second. The longest stall includes their ordinary pauses of up to 100 ms. With `BUSY=1`, 8 endless loops"
        " per core run beside them. `MODE=upgrade` upgrades MySQL 8.0 to 8.4, and in `MODE=crowd` HAProxy holds 800"
        " further connections."
    )

    def row(call: Line) -> tuple[str, ...]:
        same = _where(lines, **{name: call[name] for name in ("flavor", "case", "client", "busy")})
        metrics = ("longest_stall_ms", "slowest_call_ms", "application_errors", "read_only_errors")
        cells = ("".join(map(_spread, _where(same, metric=metric))) for metric in metrics)
        case = f"`{call['case']}`" + (", busy" if call["busy"] else "")
        return _FLAVORS[call["flavor"]], case, call["client"], *cells

    if calls := _where(lines, metric="slowest_call_ms"):
        titles = ("server", "case", "client", "longest stall, ms", "slowest call, ms", "failed", "with error 1290")
        yield _table(titles, map(row, calls))


def _nodes(lines: Sequence[Line]) -> Iterable[str]:
    def cell(metric: str, durability: str, column: Line) -> str:
        figures = _where(lines, metric=metric, durability=durability, **column)
        return "".join(f"{line['p50']:,.{0 if metric.endswith(('_ms', '_mb')) else 1}f}" for line in figures)

    yield "## Nodes on one machine"
    yield (
        "`make bench NAME=node` runs one node, and then three, under `primacy up`, as the demo does. They watch three"
        " MySQL servers. The processor time of a failover is counted from the kill to the next write."
    )
    columns = {
        ("1 node" if line["nodes"] == 1 else f"{line['nodes']} nodes"): {"nodes": line["nodes"]} for line in lines
    }
    if columns:
        rows = (
            (
                f"`kill -9`, `{durability}`: {text}" if durability else text,
                *(cell(metric, durability, column) for column in columns.values()),
            )
            for durability in _values(lines, "durability")
            for metric, text in _NODE_ROWS.items()
            if _where(lines, metric=metric, durability=durability)
        )
        yield _table(("median", *columns), rows)


def _idle(lines: Sequence[Line]) -> Iterable[str]:
    def row(title: str, digits: int, **facts: object) -> tuple[str, ...]:
        return title, *(f"{_where(lines, service=name, **facts)[0]['value']:.{digits}f}" for name in _SERVICES)

    yield "## An idle node"
    yield (
        "In `make bench NAME=idle`, three nodes watch three servers, without TLS and metrics. Each service has its own"
        " interpreter, as under systemd. `primacy up` runs them in one, with about half the memory. The reference says"
        " [what to provide](../reference/group.md#sizing)."
    )
    yield _table(
        ("", *_SERVICES),
        (
            row("leader, % of a core", 1, metric="cpu_percent_of_a_core", role="leader"),
            row("follower, % of a core", 1, metric="cpu_percent_of_a_core", role="follower"),
            row("memory (PSS), MB", 0, metric="pss_mb"),
        ),
    )
    yield 'Consensus spends its time on the heartbeats of Raft. `consensus.profile = "wan"` sends a third as many.'


def _fleet(lines: Sequence[Line]) -> Iterable[str]:
    def outage(kill: Line) -> str:
        if (seconds := kill["value"]) is None:
            return "not measured"
        return f"no failover in {seconds:.0f} s" if kill["successor"] == "none" else f"{seconds * 1000:,.0f} ms"

    def cells(start: Line) -> tuple[str, ...]:
        run = _where(lines, instances=start["instances"])

        def total(metric: str) -> float:
            figures = _where(run, metric=metric)
            return float(sum(line["value"] for line in figures if line.get("process") != "the scripted fleet"))

        (ages,) = _where(run, metric="age_of_readings_s")
        unfinished = f"{start['published']} of {start['clusters']} clusters after "
        return (
            f"{start['instances']:,}",
            f"{unfinished if start['published'] < start['clusters'] else ''}{start['value']:.0f} s",
            "".join(f"{line['value']:.0f} %" for line in _where(run, metric="early_cpu_percent_of_a_core")),
            f"{total('cpu_percent_of_a_core'):.0f} %",
            f"{total('resident_mb'):,.0f} MB",
            f"{ages['p50']:.1f} s, {ages['p99']:.1f} s",
            *("".join(map(outage, _where(run, metric=f"{when}kill_to_successor_s"))) for when in ("", "early_")),
        )

    yield "## Large fleets"
    yield (
        "One node watches scripted servers, in clusters of 3 to 40, whose positions move all the time. Two clusters"
        " are real, replicate asynchronously, and lose their primaries."
        " A cluster is protected only after its primary is published, and a"
        " node without enough processor time starts slowly. `make bench NAME=fleet INSTANCES=3000` measures"
        " another size."
    )
    yield _table(
        (
            "servers",
            "start",
            "use of a core in the next minute",
            "afterwards",
            "resident memory",
            "age of readings: median, p99",
            "write outage",
            "the same during the start",
        ),
        map(cells, sorted(_where(lines, metric="start_to_all_published_s"), key=lambda line: line["instances"])),
    )


def _reads(lines: Sequence[Line]) -> Iterable[str]:
    timed = [line for line in lines if "p50" in line]
    sizes = sorted(_values(timed, "instances"))

    def row(title: str, **facts: object) -> tuple[str, ...]:
        times = ([line["p50"] for line in _where(timed, instances=size, **facts)] for size in sizes)
        return title, *(f"{median(seconds):.2f}" if seconds else "" for seconds in times)

    def row_of(line: Line) -> tuple[str, ...]:
        words, _, condition = line["call"].replace("{", "").replace("}", "").partition(", ")
        title = {"commands": f"`primacy {words}`", "methods": f"`{words}`", "pages": f"the page `#{words}`"}[
            line["mode"]
        ]
        title = "the first page" if words == "first page" else ", ".join(filter(None, (title, condition)))
        return row(title, mode=line["mode"], call=line["call"])

    yield "## Commands, the API and the console"
    yield (
        "`make bench NAME=reads` times every command and public method that reads, and every page of the console in"
        " Chromium, on one node with a full history. The large fleet is scripted, and a call about one cluster names"
        " its largest, with 200 servers."
    )
    if not timed:
        yield "`make benchmarks SECTIONS=reads` adds the figures to this page."
        return
    largest = _where(timed, instances=sizes[-1])
    slowest = sorted(largest, key=lambda line: -line["p50"])[:_SLOWEST_READS]
    yield _table(
        ("seconds", *(f"{size:,} servers" for size in sizes)),
        (
            *(row(f"median of {len(_where(largest, mode=mode))} {name}", mode=mode) for mode, name in _READS.items()),
            *(row_of(line) for line in largest if line["call"] in _USUAL_READS and line not in slowest),
            *map(row_of, slowest),
        ),
    )
    yield (
        f"Each call had at most {_runs(max(timed, key=lambda line: line['n']))}. The last {_SLOWEST_READS} rows are the"
        f" slowest calls that finished with {sizes[-1]:,} servers."
    )
    for line in lines:
        if line not in timed:
            yield f"`{line['call']}` with {line['instances']:,} servers is not in the table, because {line['reason']}."


def _where(lines: Iterable[Line], **facts: object) -> list[Line]:
    return [line for line in lines if all(line.get(name) == value for name, value in facts.items())]


def _values(lines: Iterable[Line], name: str) -> list[Any]:
    return list(dict.fromkeys(line[name] for line in lines))


def _server(line: Line) -> str:
    return f"{_FLAVORS[line['flavor']]} {line['version'].partition('-')[0]}"


def _median(lines: Iterable[Line], **facts: object) -> str:
    (line,) = _where(lines, **facts)
    return f"{line['p50' if 'p50' in line else 'value']:,.0f}"


def _spread(line: Line) -> str:
    return f"**{line['p50']:,.0f}**" + (f" ({line['min']:,.0f} to {line['max']:,.0f})" if line["n"] > 1 else "")


def _table(header: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    return "\n".join(f"| {' | '.join(map(str, row))} |" for row in (header, ["---"] * len(header), *rows))
