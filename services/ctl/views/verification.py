"""Views of the comparison of a replica with its primary."""

from collections.abc import Iterator, Sequence
from datetime import datetime

from primacy.consensus.v1.cluster_pb2 import Verification
from primacy.recovery.v1.health_pb2 import ClusterHealth
from primacy.recovery.v1.planned_work_pb2 import VerifyResponse
from primacy.topology.v1.topology_pb2 import SchemaComparison, Shortfall

from services.ctl.text import Line, age_text, bad, dim, good, indent, line, printable, warn
from services.shared.wording import and_more
lazy from services.shared.advice.convert import advice_from_proto


def last_verification_lines(cluster: ClusterHealth, now: datetime) -> list[Line]:
    """Return the last result for each replica with its age."""
    verifications = cluster.planned_work.verifications
    lines = [text for verification in verifications for text in verification_lines(verification, now)]
    unverified = {replica.endpoint for replica in cluster.replicas} - {
        verification.replica for verification in verifications
    }
    return lines + ([line(dim(f"rows not verified: {', '.join(sorted(unverified))}"))] if unverified else [])


def result_lines(response: VerifyResponse) -> list[Line]:
    """Return the result for each replica, after the most important consequence: that there is no failover."""
    lines, refusal = [], response.failover_refusal
    if response.HasField("failover_refusal"):
        lines.append(line(bad("There is no automatic failover"), printable(f": {refusal.evidence}.")))
        lines += indent([line(printable(f"To do: {advice_from_proto(refusal.advice).text}"))])
    schemas = {schema.replica: schema for schema in response.schemas}
    for verification in response.verifications:
        lines += verification_lines(verification, schema=schemas.get(verification.replica))
    return lines


def is_noticeable(schema: SchemaComparison) -> bool:
    """Return whether applications would notice a difference."""
    return any(difference.lack != Shortfall.LACK_NOTE for difference in schema.differences)


def _schema_lines(schema: SchemaComparison) -> Iterator[Line]:
    for difference in schema.differences:
        yield line("note: " if difference.lack == Shortfall.LACK_NOTE else "not ready: ", printable(difference.text))
    yield from (line(warn("not compared"), printable(f": {gap}")) for gap in schema.not_compared)


def progress_line(running: Sequence[Verification]) -> Line:
    slowest = min(running, key=lambda verification: verification.row_count)
    heading, cursor = f"verifying {', '.join(verification.replica for verification in running)}", slowest.cursor
    if not cursor.table:
        return line(heading)
    rows = f"{slowest.row_count:,} of about {max(slowest.row_count, slowest.estimated_row_count):,} rows"
    return line(f"{heading}: {rows}, in {printable(f'{cursor.database}.{cursor.table}')}")


def verification_lines(
    verification: Verification, now: datetime | None = None, schema: SchemaComparison | None = None
) -> list[Line]:
    """Return the result, with its age at a time, and below it each table that is not equal."""
    details = [
        line(
            printable(result.table),
            ": " if result.differs else " was not compared: ",
            printable(result.reason + (f" at {'; '.join(result.keys)}" if result.keys else "")),
        )
        for result in sorted(verification.results, key=lambda result: not result.differs)
    ]
    if (unlisted_count := verification.different_table_count + verification.uncompared_table_count - len(details)) > 0:
        details.append(line(and_more(unlisted_count, "{}")))
    if verification.state == Verification.STATE_RUNNING:
        return [progress_line([verification]), *indent(details)]
    outcome = {
        Verification.STATE_EQUAL: good("equals"),
        Verification.STATE_DIFFERENT: bad("differs from"),
    }.get(verification.state, warn("was not fully compared with"))
    if schema is not None:
        details += _schema_lines(schema)
        outcome = bad("differs from") if is_noticeable(schema) else outcome
    elif verification.state == Verification.STATE_EQUAL:
        outcome = good("has the rows of")
    scope = f" in {', '.join(verification.tables)}" if verification.tables else ""
    age = f" (verified {age_text(verification.end_time, now)} ago)" if now else ""
    count = verification.equal_table_count
    summary = verification.problem or f"{verification.row_count:,} rows read, {count} table{'s' * (count != 1)} equal"
    summary += f", {verification.ignored_table_count} ignored by the policy" * bool(verification.ignored_table_count)
    heading = line(f"{verification.replica} ", outcome, printable(f" {verification.primary}{scope}{age}"))
    return [heading, *indent([*details, line(printable(summary))])]
