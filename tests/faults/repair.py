"""The operator between two rounds: runs the remedies that primacy prints, then restores what is still broken."""

import contextlib
import time

from primacy.analysis.v1 import analysis_pb2

from lab.sites import SQL_ERRORS, SemiSync, Server, Sites
from lab.sites.node import Api
from tests.faults.checker import EVIDENCE_S, Checker, finding_text
from tests.faults.claims import Violation, remedy_commands


async def run_remedies(sites: Sites, checker: Checker) -> bool:
    """Run each remedy that consists of commands once, and check that its finding ends; return whether there was one."""
    for current in await sites.call(Api.advised_findings):
        checker.outcome.note(f"finding {finding_text(current)}: {current.advice.text}")
    attempted: list[list[str]] = []
    while True:
        findings = [finding for finding in await sites.call(Api.advised_findings) if remedy_commands(finding.advice)]
        finding = next((finding for finding in findings if remedy_commands(finding.advice) not in attempted), None)
        if finding is None:
            return bool(attempted)
        attempted.append(remedy_commands(finding.advice))
        await _run_remedy(sites, checker, finding)


async def _run_remedy(sites: Sites, checker: Checker, finding: analysis_pb2.Finding) -> None:
    name = finding_text(finding)
    for line in remedy_commands(finding.advice):
        await checker.check_settles()  # A command is refused while a recovery runs.
        result = await sites.command(line)
        checker.outcome.note(f"remedy for {name}: primacy {line}: exit code {result.code} {result.err.strip()}")

    async def uncured() -> str:
        remedies = {finding_text(current): current.advice.text for current in await sites.call(Api.advised_findings)}
        return f"{name} remains after `{finding.advice.text}`" if remedies.get(name) == finding.advice.text else ""

    checker.outcome.checked.add("remedy")
    await checker.forbid(Violation.USELESS_REMEDY, uncured)


async def restore(sites: Sites, checker: Checker) -> bool:
    """Clone the servers that do not replicate or have other rows; return whether the cluster is complete again.

    The operator lets each recovery end first: it may repair a server, and declarations are refused while it runs.
    """
    await checker.check_recoveries_end()
    primary = await sites.primary()
    sites.direct.address = primary.host.address
    await sites.command(f"adopt {primary} --accept-loss")  # Beside a rival, a restarted primary is fenced again.
    await checker.check_recoveries_end()
    replicas = [server for server in sites.servers if server is not primary]
    broken = [replica for replica in replicas if not await _is_intact(replica, primary)]
    semi_sync = f"rpl_semi_sync_{'master' if primary.mariadb else 'source'}_enabled"
    changed = set(broken)
    if await primary.variable("read_only") not in ("0", "OFF"):
        checker.outcome.note(f"operator: makes {primary} writable")
        await primary.promote()
        changed.add(primary)
    if broken == replicas:
        await primary.sql(f"SET GLOBAL {semi_sync} = OFF")  # Commits that wait would block the dump.
    for replica in broken:
        checker.outcome.note(f"operator: restores {replica} from a dump")
        await sites.clone(replica, primary)
    if sites.layout.semi_sync is not SemiSync.OFF and await primary.variable(semi_sync) == "0":
        checker.outcome.note(f"operator: enables semi-synchronous replication on {primary}")
        await primary.sql(f"SET GLOBAL {semi_sync} = ON")
        changed.add(primary)
    for server in changed:
        await sites.command(f"discover {server}")  # Saves the wait for the next probe.
    if findings := await sites.call(Api.findings):
        await sites.require("acknowledge --all --reason repaired")
    for finding in findings:
        if finding.kind == analysis_pb2.FINDING_KIND_PRIMARY_SET_BACK:  # Its remedy, once the data is equal again.
            checker.outcome.note(f"operator: acknowledges the setback of {finding.instance}")
            await sites.require(f"acknowledge --setback {finding.instance} --reason repaired")
    for replica in broken:  # It may have had drift; its dump has ended that.
        await checker.check_recoveries_end()
        await sites.command(f"acknowledge --same-data {replica} --reason restored")
    since = time.time()
    if problem := await checker.persists(lambda: checker.outage(since, replicas), 2 * EVIDENCE_S):
        checker.outcome.note(f"operator: abandons the cluster: {problem}")
    return not problem


async def _is_intact(replica: Server, primary: Server) -> bool:
    prefix = "Slave" if replica.mariadb else "Replica"
    with contextlib.suppress(*SQL_ERRORS):
        for channel in map(replica.distribution.row_of_today, await replica.sql("SHOW REPLICA STATUS")):
            if channel[f"{prefix}_IO_Running"] == channel[f"{prefix}_SQL_Running"] == "Yes":
                return await replica.rows() <= await primary.rows()
    return False
