"""Views of findings: one block for each, what blocks their recovery, and an explanation as a tree.

The findings that a lost data centre or a failed source causes are summarised below it.
"""

from collections.abc import Collection, Iterator, Sequence
from datetime import datetime, timedelta
from typing import Final

from primacy.advice.v1.advice_pb2 import Advice
from primacy.analysis.v1 import analysis_pb2
from primacy.recovery.v1 import recovery_pb2

from services.ctl.text import (
    Cell,
    Line,
    Span,
    TreeLine,
    age_text,
    bad,
    columns,
    dim,
    drawn,
    duration_text,
    endpoint_text,
    enum_code,
    enum_word,
    good,
    grouped,
    indent,
    line,
    second_text,
    span_text,
    strong,
    time_text,
    tree_line,
    warn,
    wrapped,
)
from services.shared.wording import first_few
lazy from services.ctl.views.advice import advice_lines
lazy from services.shared.topology.findings import code_for
lazy from services.shared.topology.reading import STALE_AFTER


def blockers_lines(blocked: Sequence[recovery_pb2.BlockedFinding] | None, now: datetime) -> list[Line]:
    """Return the blocked findings with the reasons, or a warning if they are unknown."""
    if blocked is None:
        return [line(warn("blocked recoveries are unknown: no recovery service responds"))]
    return wrapped(content for entry in blocked for content in _blocked(entry, now))


def _blocked(entry: recovery_pb2.BlockedFinding, now: datetime) -> list[Line]:
    label = f" blocked{_blocked_for(entry, now)}: "
    head = line(bad(code_for(entry.orchestrator_code)), " ", endpoint_text(entry.instance), label, blocker_name(entry))
    return [head, *indent(blocker_body(entry))]


def _blocked_for(entry: recovery_pb2.BlockedFinding, now: datetime) -> str:
    return f" for {age_text(entry.since_time, now)}" if entry.HasField("since_time") else ""


def blocker_name(entry: recovery_pb2.BlockedFinding) -> Span:
    """Return the code of the blocker."""
    return warn(enum_code(recovery_pb2.Blocker, entry.blocker))


def blocker_body(entry: recovery_pb2.BlockedFinding) -> list[Line]:
    """Return the reason, its end and author, and how to unblock the finding."""
    until = f"until {time_text(entry.until_time)}" if entry.HasField("until_time") else ""
    limits = ", ".join(part for part in (until, f"by {entry.by}" if entry.by else "") if part)
    return [
        line(entry.reason),
        *([line(dim(limits))] if limits else []),
        *advice_lines(entry.advice),
    ]


def attempts_lines(attempts: Sequence[recovery_pb2.Attempt]) -> list[Line]:
    """Return one line per blocked or refused attempt: start, end, reason code, instance, requester, reason."""
    return columns([_attempt(attempt) for attempt in attempts])


def _attempt(attempt: recovery_pb2.Attempt) -> tuple[Cell, ...]:
    ended = attempt.HasField("end_time")
    at_once = attempt.begin_time == attempt.end_time
    until = "" if at_once else f"until {second_text(attempt.end_time)}" if ended else warn("still blocked")
    return (
        dim(second_text(attempt.begin_time)),
        until,
        bad(attempt.what),
        endpoint_text(attempt.instance) if attempt.instance else attempt.cluster,
        attempt.by,
        warn(attempt.refusal),
        attempt.reason,
    )


_NAMED: Final = 3
_SCREEN: Final = 20


def lost_center_lines(
    lost: Sequence[analysis_pb2.LostDataCenter], findings: Sequence[analysis_pb2.Finding]
) -> list[Line]:
    """Return the lost data centres, and how many of all findings each one causes, by kind."""
    return [content for center in lost for content in _center(center, findings)]


def _center(center: analysis_pb2.LostDataCenter, findings: Sequence[analysis_pb2.Finding]) -> list[Line]:
    caused = (finding for finding in findings if finding.lost_data_center == center.name)
    by_name = grouped((finding_name(finding), endpoint_text(finding.instance)) for finding in caused)
    rows = [(str(len(where)), bad(name), dim(first_few(where, _NAMED))) for name, where in by_name.items()]
    return [line(bad("CRITICAL"), " ", strong(lost_center_text(center))), *indent(columns(rows))]


def lost_center_text(center: analysis_pb2.LostDataCenter) -> str:
    """Return a description of the loss, in one sentence."""
    counts = f"{center.unreachable_count} of {center.server_count}"
    return f"data centre {center.name} is lost: {counts} servers do not respond"


FLAPS: Final = 4
"""Changes within an hour that count as flapping: a failure and its end are two."""


def findings_lines(
    findings: Sequence[analysis_pb2.Finding],
    staleness: timedelta | None,
    now: datetime,
    blocked: Sequence[recovery_pb2.BlockedFinding] | None = (),
    lost: Sequence[analysis_pb2.LostDataCenter] = (),
    *,
    everything: bool = False,
) -> list[Line]:
    """Return all findings, or a message that there are none or that the state is unknown.

    Args:
        findings: In the order of analysis.
        staleness: Age of the newest evidence; None = unknown.
        blocked: Findings without a recovery, and the reasons; None = no recovery service responded.
        lost: Lost data centres; the findings that they cause are summarised below them.
        everything: Show the findings that follow from another one in full, too.
    """
    by_instance = grouped((entry.instance, entry) for entry in blocked or ())
    lost = () if everything else lost
    shown = [
        finding
        for finding in findings
        if finding.kind != analysis_pb2.FINDING_KIND_NO_PROBLEM and not (lost and finding.lost_data_center)
    ]
    causes = set() if everything else {finding.instance for finding in shown if finding.actionable}
    consequences = grouped((_caused_by(finding, causes), finding) for finding in shown)
    body = lost_center_lines(lost, findings)
    for finding in consequences.pop("", []):
        following = consequences.pop(finding.instance, []) if finding.actionable else []
        advice = _blockers(finding, by_instance.get(finding.instance, ()), now) or advice_lines(finding.advice)
        body += [*finding_lines(finding, now), *indent([*_consequence_lines(following), *advice])]
    if blocked is None and findings:
        body += blockers_lines(None, now)
    return wrapped((body or [line(good("no problems found"))]) + staleness_lines(staleness))


def other_blockers_lines(
    findings: Sequence[analysis_pb2.Finding],
    blocked: Sequence[recovery_pb2.BlockedFinding],
    now: datetime,
    *,
    everything: bool = False,
) -> list[Line]:
    """Return the blocked recoveries that `findings_lines` does not show below their finding."""
    listed = {
        (finding.instance, finding.orchestrator_code)
        for finding in findings
        if everything or not finding.lost_data_center
    }
    return blockers_lines([entry for entry in blocked if (entry.instance, entry.orchestrator_code) not in listed], now)


def _caused_by(finding: analysis_pb2.Finding, causes: Collection[str]) -> str:
    """Return the server among `causes` whose recovery would also end a finding; empty if there is none."""
    if finding.kind == analysis_pb2.FINDING_KIND_NO_WRITABLE_PRIMARY:
        return finding.instance if finding.instance in causes else ""
    if finding.kind == analysis_pb2.FINDING_KIND_FIRST_TIER_REPLICA_FAILING_TO_CONNECT_TO_PRIMARY:
        return next((source for source in finding.sources if source in causes), "")
    return ""


def _consequence_lines(findings: Sequence[analysis_pb2.Finding]) -> list[Line]:
    by_name = grouped((finding_name(finding), finding.instance) for finding in findings)
    return [line(dim("causes "), bad(name), dim(f" on {first_few(where, _NAMED)}")) for name, where in by_name.items()]


def _blockers(
    finding: analysis_pb2.Finding, entries: Sequence[recovery_pb2.BlockedFinding], now: datetime
) -> list[Line]:
    """Return what blocks the recovery for this finding."""
    own = (entry for entry in entries if entry.orchestrator_code == finding.orchestrator_code)
    return [content for entry in own for content in _conclusion(entry, now)]


def is_alarm(finding: analysis_pb2.Finding) -> bool:
    """Return whether a finding needs an operator's attention, and should trigger a monitoring alarm."""
    if finding.pending or finding.severity == analysis_pb2.SEVERITY_INFO:
        return False
    return finding.severity == analysis_pb2.SEVERITY_CRITICAL or not finding.skippable


def _is_fresh(staleness: timedelta | None) -> bool:
    """Return whether evidence of this age is recent enough to prove that there is no problem; None = unknown."""
    return staleness is not None and staleness <= STALE_AFTER


def staleness_lines(staleness: timedelta | None) -> list[Line]:
    """Return a warning if the evidence is old or of unknown age."""
    if staleness is None:
        return [line(warn("the age of the probe results is unknown: check the discovery service"))]
    if not _is_fresh(staleness):
        return [line(warn(f"the newest probe result is {span_text(staleness)} old: check the discovery service"))]
    return []


def finding_lines(finding: analysis_pb2.Finding, now: datetime) -> list[Line]:
    """Return a finding: what and where, then the reason, then the numbers behind it."""
    since = f" for {age_text(finding.detect_time, now)}" if finding.HasField("detect_time") else ""
    action = line("  ", dim("can be recovered")) if finding.actionable else line()
    head: list[Cell] = [*_severity(finding), bad(finding_name(finding)), " "]
    head += [strong(endpoint_text(finding.instance)), since]
    cluster = f"cluster {finding.cluster_alias or finding.cluster_id}"
    marks = [line(warn(", ".join(words)))] if (words := _marks(finding)) else []
    body = [line(finding.description), *([counts_line(finding.counts)] if finding.counts.replicas else [])]
    return [line(*head, "  ", dim(cluster), action), *indent([*marks, *body])]


def _severity(finding: analysis_pb2.Finding) -> list[Cell]:
    word = enum_code(analysis_pb2.Severity, finding.severity)
    mark = {analysis_pb2.SEVERITY_CRITICAL: bad, analysis_pb2.SEVERITY_WARNING: warn}.get(finding.severity, dim)
    return [mark(word), " "]


def _marks(finding: analysis_pb2.Finding) -> list[str]:
    marks = {
        "may be temporary": finding.pending,
        "in downtime": finding.downtimed,
        "all replicas in downtime": finding.replicas_downtimed,
    }
    words = [word for word, holds in marks.items() if holds]
    if finding.recent_change_count >= FLAPS:
        words.append(f"flapping: {finding.recent_change_count} changes within an hour")
    return words


def _name(kind: analysis_pb2.FindingKind.ValueType) -> str:
    return enum_word(analysis_pb2.FindingKind, kind)


def finding_name(finding: analysis_pb2.Finding) -> str:
    return _name(finding.kind)


def counts_line(counts: analysis_pb2.ReplicaCounts) -> Line:
    """Return the numbers of replicas by state, in one line."""
    extra = [("lagging", counts.lagging), ("delayed", counts.delayed), ("in downtime", counts.downtimed)]
    words = [
        f"{counts.replicas} {'replica' if counts.replicas == 1 else 'replicas'}",
        f"{counts.valid} responding",
        f"{counts.replicating} replicating",
        f"{counts.failing_to_connect} cannot connect to the source",
        *(f"{number} {word}" for word, number in extra if number),
    ]
    return line(dim(", ".join(words)))


def change_line(change: analysis_pb2.FindingChange) -> Line:
    return line(
        dim(second_text(change.change_time)),
        "  ",
        strong(endpoint_text(change.instance)),
        f"  {_name(change.before)} -> {_name(change.after)}",
        dim(f"  after {duration_text(change.lasted)}"),
    )


type Blocked = Sequence[recovery_pb2.BlockedFinding]

_NOT_ASKED: Final = "rules: not evaluated, because the instance has no known replicas"


def conclusion_lines(
    explanations: Sequence[analysis_pb2.Explanation], blocked: Blocked | None, now: datetime
) -> list[Line]:
    """Return what is wrong with each server, why primacy does not act, and what to do; blocked servers come first.

    Servers that are neither blocked nor fit on the screen get one line each.
    """
    ordered = sorted(explanations, key=lambda explanation: (not _of(explanation, blocked), -_severity_of(explanation)))
    lines: list[Line] = []
    is_shortened = False
    for number, explanation in enumerate(ordered):
        findings, entries = _problems_of(explanation), _of(explanation, blocked) or ()
        state = bad(", ".join(map(finding_name, findings))) if findings else good("no problem")
        lines += wrapped([line(strong(endpoint_text(explanation.instance)), ": ", state)])
        body = wrapped(indent(_explanation_body(explanation, entries, now)))
        fits = not is_shortened and len(lines) + len(body) + len(ordered) - number <= _SCREEN
        if fits or entries or not number or not body:
            lines += body
        else:
            is_shortened = True
    more = "`primacy explain HOST:PORT` shows one server; " * is_shortened + (
        "--full shows each probe result, detection rule and safety check"
    )
    return wrapped([*lines, *(blockers_lines(None, now) if blocked is None else ()), line(dim(more))])


def _severity_of(explanation: analysis_pb2.Explanation) -> int:
    return max((finding.severity for finding in _problems_of(explanation)), default=0)


def _explanation_body(explanation: analysis_pb2.Explanation, blocked: Blocked, now: datetime) -> list[Line]:
    findings = _problems_of(explanation)
    body = [line(finding.description) for finding in findings if finding.description]
    if blocked:
        body += [content for entry in blocked for content in _conclusion(entry, now)]
    elif findings:
        body += [line(warn("Not recovered: "), held.reason) for held in explanation.suppressions]
        body += advice_lines(next((finding for finding in findings if finding.advice.options), findings[0]).advice)
    if findings and explanation.witnesses:
        body.append(line(dim(f"Last reading: {explanation.witnesses[0].seen}")))
    return body


def _conclusion(entry: recovery_pb2.BlockedFinding, now: datetime) -> list[Line]:
    head = line(warn(f"Blocked{_blocked_for(entry, now)}"), " (", blocker_name(entry), f"): {entry.reason}")
    return [head, *advice_lines(entry.advice)]


def _problems_of(explanation: analysis_pb2.Explanation) -> list[analysis_pb2.Finding]:
    is_healthy = explanation.finding.kind == analysis_pb2.FINDING_KIND_NO_PROBLEM
    return [*([] if is_healthy else [explanation.finding]), *explanation.others]


def explain_lines(
    explanations: Sequence[analysis_pb2.Explanation], blocked: Blocked | None, now: datetime
) -> list[Line]:
    """Return a tree for each explanation, including the blockers of its finding.

    Args:
        blocked: Blocked findings of the same instances; None = no recovery service responded.
    """
    return drawn(explanation_tree(explanation, _of(explanation, blocked), now) for explanation in explanations)


def _of(explanation: analysis_pb2.Explanation, blocked: Blocked | None) -> Blocked | None:
    return None if blocked is None else [entry for entry in blocked if entry.instance == explanation.instance]


def explanation_tree(explanation: analysis_pb2.Explanation, blocked: Blocked | None, now: datetime) -> TreeLine:
    """Return the finding about one instance with its evidence and consequences; arguments as above."""
    finding = explanation.finding
    healthy = finding.kind == analysis_pb2.FINDING_KIND_NO_PROBLEM
    findings = _problems_of(explanation)
    name = bad(", ".join(map(finding_name, findings))) if findings else good("no problem")
    parts: list[TreeLine | Cell] = [finding.description] if finding.description and not healthy else []
    parts += [
        tree_line(line(bad(finding_name(finding)), f": {finding.description}"), _sentence("fix: ", finding.advice))
        for finding in explanation.others
    ]
    parts.append(counts_line(finding.counts))
    if explanation.witnesses:
        parts.append(tree_line("seen", map(_witness, explanation.witnesses)))
    if finding.observers:
        parts.append(tree_line("nodes", map(_observer, finding.observers)))
    parts.append(_rules(explanation.rules))
    if explanation.suppressions:
        parts.append(tree_line("suppressed", map(_suppression, explanation.suppressions)))
    if not healthy and (blocked is None or blocked or not explanation.suppressions):
        parts.append(_blocker_branches(blocked, now))
    return tree_line(line(strong(endpoint_text(explanation.instance)), ": ", name), parts)


def _witness(witness: analysis_pb2.Witness) -> Cell:
    """Return a server that the finding depends on: its last reading, the age of it, and what it showed."""
    mark = good("valid") if witness.valid else warn("not valid")
    age = f", read {duration_text(witness.age)} ago" if witness.HasField("age") else ", never read"
    return line(endpoint_text(witness.instance), ": ", mark, dim(f"{age}; {witness.seen}"))


def _observer(observer: analysis_pb2.ObserverVerdict) -> Cell:
    """Return the view of one node."""
    standing = enum_word(analysis_pb2.ObserverVerdict.Standing, observer.standing)
    agrees = observer.standing == analysis_pb2.ObserverVerdict.STANDING_AGREES
    code = dim(f", its finding is {code_for(observer.orchestrator_code)}" if observer.orchestrator_code else "")
    return line(f"{observer.node}: ", good(standing) if agrees else warn(standing), code)


def _rules(rules: Sequence[analysis_pb2.RuleTrace]) -> TreeLine:
    """Return every rule in order; the first one that applies decides."""
    if not rules:
        return tree_line(dim(_NOT_ASKED))
    deciding = next((rule for rule in rules if rule.decides), None)
    outcome = (
        line(strong(_name(deciding.kind)), f": decided by rule {deciding.number}") if deciding else good("none applies")
    )
    return tree_line(line("rules: ", outcome), [_rule(rule) for rule in rules])


def _rule(rule: analysis_pb2.RuleTrace) -> TreeLine:
    if rule.decides:
        outcome = strong("decides")
    else:
        outcome = warn("applies, but an earlier rule has decided") if rule.holds else dim("does not apply")
    return tree_line(line(f"{rule.number} {_name(rule.kind)}: ", outcome), _conditions(rule))


def _conditions(trace: analysis_pb2.RuleTrace) -> Iterator[Cell]:
    """Yield the conditions of a rule that applies; otherwise only those that are not met."""
    return (_condition(condition) for condition in trace.conditions if trace.holds or not condition.holds)


def _condition(condition: analysis_pb2.ConditionTrace) -> Cell:
    """Return a condition: `+` = met, `-` = not met."""
    mark = good("+ ") if condition.holds else dim("- ")
    return line(mark, condition.text, dim(f": {condition.seen}" if condition.seen else ""))


def _gates(gates: Sequence[recovery_pb2.GateState]) -> TreeLine:
    """Return every gate in order, with its state."""
    closed = ", ".join(gate.name for gate in gates if not gate.open)
    state = line("closed: ", warn(closed)) if closed else good("all open")
    return tree_line(line("safety checks (gates): ", state), map(_gate, gates))


def _sentence(label: str, advice: Advice) -> list[Line]:
    return [line(label, advice.text)] if advice.options else []


def _suppression(suppression: analysis_pb2.Suppression) -> TreeLine:
    advice = _sentence("to unblock: ", suppression.advice)
    return tree_line(line(warn(suppression.name), f": {suppression.reason}"), advice)


def _gate(gate: recovery_pb2.GateState) -> TreeLine:
    """Return a gate: the observed values and, if it is closed, what would open it."""
    if gate.open:
        return tree_line(line(f"{gate.name}: ", good("open"), dim(f", {gate.description}")))
    advice = _sentence("to open it: ", gate.advice)
    return tree_line(line(f"{gate.name}: ", warn("closed"), f", {gate.description}"), advice)


def _blocker_branches(blocked: Blocked | None, now: datetime) -> TreeLine:
    """Return the blockers and how to unblock each."""
    if blocked is None:
        return tree_line(line("blockers: ", warn("not known, because no recovery service responds")))
    if not blocked:
        return tree_line(line("blockers: ", good("none")))
    names = ", ".join(blocker_name(entry).text for entry in blocked)
    return tree_line(line("blockers: ", warn(names)), [_blocker(entry, now) for entry in blocked])


def _blocker(entry: recovery_pb2.BlockedFinding, now: datetime) -> TreeLine:
    gates = [_gates(entry.gates)] if entry.gates else []
    return tree_line(line(blocker_name(entry), _blocked_for(entry, now)), [*blocker_body(entry), *gates])
