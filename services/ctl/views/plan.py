"""Views of plans, preflight checks and topology changes: candidates with verdict and reason, statements, loss."""

from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from datetime import timedelta
from itertools import chain
from typing import Final

from primacy.analysis.v1 import analysis_pb2
from primacy.recovery.v1 import change_pb2, recovery_pb2
from primacy.topology.v1 import topology_pb2

from services.ctl.text import (
    Cell,
    Line,
    Span,
    Style,
    bad,
    columns,
    dim,
    duration_text,
    endpoint_text,
    enum_code,
    enum_word,
    good,
    grouped,
    indent,
    line,
    one_screen,
    section,
    span_text,
    strong,
    warn,
    wrapped,
)
from services.shared.mysql.settable import SETTABLE
from services.shared.topology.key import key_of
from services.shared.wording import quoted
lazy from services.ctl.views.findings import finding_name
lazy from services.ctl.views.impact import consequence_lines
lazy from services.shared.mysql.option_file import SECTION
lazy from services.shared.narration.loss import name_loss
lazy from services.shared.narration.recoveries import summarize_change

_VERDICTS: Final[Mapping[int, Style]] = {
    recovery_pb2.CANDIDATE_VERDICT_CHOSEN: Style.GOOD,
    recovery_pb2.CANDIDATE_VERDICT_ELIGIBLE: Style.PLAIN,
    recovery_pb2.CANDIDATE_VERDICT_REFUSED: Style.WARN,
}
_STATES: Final[Mapping[int, Style]] = {
    recovery_pb2.Step.STATE_DONE: Style.GOOD,
    recovery_pb2.Step.STATE_FAILED: Style.BAD,
    recovery_pb2.Step.STATE_UNKNOWN: Style.BAD,
    recovery_pb2.Step.STATE_RUNNING: Style.WARN,
    recovery_pb2.Step.STATE_SKIPPED: Style.DIM,
}
DEATHS: Final = (
    recovery_pb2.RECOVERY_KIND_UNSPECIFIED,
    recovery_pb2.RECOVERY_KIND_DEAD_PRIMARY,
    recovery_pb2.RECOVERY_KIND_DEAD_CO_PRIMARY,
    recovery_pb2.RECOVERY_KIND_DEAD_INTERMEDIATE,
    recovery_pb2.RECOVERY_KIND_DEAD_GROUP_MEMBER,
)
_MAX_NAMES: Final = 2
_LOSSES: Final[Mapping[int, Style]] = {
    recovery_pb2.Loss.STATE_PROVEN_NONE: Style.GOOD,
    recovery_pb2.Loss.STATE_UNKNOWN: Style.BAD,
}
_PRICES: Final = {name: settable.price for name, settable in SETTABLE.items()} | {
    "binlog_format": "the binary log has each changed row, and replicas are slow on tables without a key",
    "log_bin": SETTABLE["log_slave_updates"].price,
}


def plan_lines(
    plan: recovery_pb2.Plan, held_back: str = "", how_to_run: Sequence[Line] = (), *, full: bool = False
) -> list[Line]:
    """Return a plan: new primary, candidates, steps, possible loss, and what holds it back; `full` adds statements."""
    head = [
        line(strong(plan.impact.headline), dim("  (nothing was changed)")),
        *([line(bad("this would not happen automatically"), f": {held_back}")] if held_back else []),
        *([line(strong("refused"), " ", bad(plan.refusal_reason))] if plan.refusal else []),
    ]
    foot = [
        *consequence_lines(plan.impact),
        *([loss_line(plan.loss)] if full and plan.impact.primary_changes else []),
        *how_to_run,
    ]
    candidates = candidate_lines(plan.candidates)
    if full:
        steps = [content for step in plan.steps for content in planned_step_lines(step)]
        return [*head, *section("candidates", candidates), *section("steps", steps), *foot]
    lists = {"candidates": candidates, "steps": steps_by_server(plan.steps)}
    return one_screen(head, lists, [*data_lines(plan.steps), *foot, *full_plan_hint(plan.steps)])


def full_plan_hint(steps: Sequence[recovery_pb2.Step]) -> list[Line]:
    return [line(dim("--full shows each step with its statements"))] if steps else []


def steps_by_server(steps: Iterable[recovery_pb2.Step]) -> list[Line]:
    """Return the kinds of steps on each server, hook or store; those with the same steps share a line."""
    kinds = _distinct_by_key((_where(step), step_word(step)) for step in steps if _where(step))
    servers = _distinct_by_key((", ".join(words), where) for where, words in kinds.items())
    return [line(_some(names), ": ", words) for words, names in servers.items()]


def steps_by_purpose(steps: Iterable[recovery_pb2.Step]) -> list[Line]:
    """Return a line for each purpose of the steps, with their servers."""
    servers = _distinct_by_key((step.purpose or step.outcome, _where(step)) for step in steps)
    return [line(_some(names), ": ", purpose) for purpose, names in servers.items()]


def _distinct_by_key(pairs: Iterable[tuple[str, str]]) -> dict[str, list[str]]:
    """Return the distinct values of each key, in the order of their first occurrence."""
    return grouped(dict.fromkeys(pairs))


def _some(names: Sequence[str]) -> str:
    return ", ".join(names) if len(names) <= _MAX_NAMES else f"{names[0]} and {len(names) - 1} others"


def data_lines(steps: Iterable[recovery_pb2.Step]) -> list[Line]:
    """Return where the data of a server is exported to, and what replaces it."""
    return [
        line(strong(step_word(step)), f" {_where(step)}: {step.outcome}")
        for step in steps
        if step.kind in (recovery_pb2.STEP_KIND_EXPORT, recovery_pb2.STEP_KIND_COPY, recovery_pb2.STEP_KIND_COMPARE)
        and step.outcome
    ]


def warning_lines(plan: recovery_pb2.Plan) -> list[Line]:
    return [line(bad("warning"), f": {plan.warning}")] if plan.warning else []


def run_plan_line(epoch: int, successor: str = "") -> Line:
    """Return the options that run a plan only in the cluster as it was shown, with its new primary if it has one."""
    expect_successor = f" --expect-successor {successor}" if successor else ""
    return line(f"to run this plan, replace --plan with `--expect-epoch {epoch}{expect_successor}`")


def candidate_lines(candidates: Sequence[recovery_pb2.PromotionCandidate]) -> list[Line]:
    """Return one line per replica: rank, endpoint, verdict, reason."""
    return columns([_candidate(candidate) for candidate in candidates])


def _candidate(candidate: recovery_pb2.PromotionCandidate) -> Sequence[Cell]:
    verdict = enum_word(recovery_pb2.CandidateVerdict, candidate.verdict)
    refusal = enum_code(recovery_pb2.RefusalReason, candidate.refusal) + ": " if candidate.refusal else ""
    lacks = candidate.missing_gtid_set if candidate.missing_gtid_set not in candidate.reason else ""
    missing = [dim(f"  lacks {lacks}")] if lacks else []
    return (
        str(candidate.rank) if candidate.rank else "-",
        endpoint_text(candidate.instance),
        Span(verdict, _VERDICTS.get(candidate.verdict, Style.WARN)),
        line(refusal, candidate.reason, *missing),
    )


def planned_step_lines(step: recovery_pb2.Step) -> list[Line]:
    """Return a planned step: what it does, where, and its statements."""
    where = _where(step)
    outcome = f"  {step.outcome}" if step.outcome else ""
    head = line(f"{step.number:>2} ", f"{step_word(step):<9} {where}".rstrip(), outcome)
    return [head, *indent([line(dim(statement)) for statement in _terminated(step.statements)], by=5)]


def _where(step: recovery_pb2.Step) -> str:
    """Return the server, hook or store of a step."""
    return endpoint_text(step.instance) if step.instance else step.subject


def step_word(step: recovery_pb2.Step) -> str:
    return enum_word(recovery_pb2.StepKind, step.kind)


def steps_lines(recovery: recovery_pb2.Recovery) -> list[Line]:
    """Return the started steps: when (since the start of the recovery), what, result, and what remains by hand."""
    steps = recovery.steps
    heads = columns([(_offset(step, recovery), *_step(step)) for step in steps])
    return [content for step, head in zip(steps, heads, strict=True) for content in (head, *remaining_lines(step))]


def _offset(step: recovery_pb2.Step, recovery: recovery_pb2.Recovery) -> Cell:
    if not step.HasField("start_time") or not recovery.HasField("start_time"):
        return ""
    since = step.start_time.ToDatetime() - recovery.start_time.ToDatetime()
    return dim(f"+{span_text(max(timedelta(), since))}")


def _step(step: recovery_pb2.Step) -> Sequence[Cell]:
    state = enum_word(recovery_pb2.Step.State, step.state)
    elapsed = duration_text(step.elapsed) if step.HasField("elapsed") else ""
    return (
        f"{step.number:>2} {step_word(step)}",
        Span(state, _STATES.get(step.state, Style.PLAIN)),
        f"{elapsed:>6}",
        _where(step),
        bad(step.error) if step.error else step.outcome,
    )


_LONG_STEPS: Final = frozenset(
    (
        recovery_pb2.STEP_KIND_CATCH_UP,
        recovery_pb2.STEP_KIND_APPLY,
        recovery_pb2.STEP_KIND_EXPORT,
        recovery_pb2.STEP_KIND_COPY,
        recovery_pb2.STEP_KIND_INVENTORY,
        recovery_pb2.STEP_KIND_COMPARE,
        recovery_pb2.STEP_KIND_HOOK,
        recovery_pb2.STEP_KIND_CHANGE,
    )
)
"""Kinds that may wait for long; the others take milliseconds, so only their end is shown."""


def progress_line(step: recovery_pb2.Step) -> Line:
    """Return a step as a line of progress; empty if it is not worth one in this state."""
    is_brief = step.state == step.STATE_RUNNING and step.kind not in _LONG_STEPS and not step.outcome
    if is_brief or step.state in (step.STATE_UNSPECIFIED, step.STATE_PLANNED):
        return ()
    state = Span(f"{enum_word(recovery_pb2.Step.State, step.state):<7}", _STATES.get(step.state, Style.PLAIN))
    details = f"{_where(step)}  {step.error or step.outcome or step.purpose}".strip()
    return line(f"  {step_word(step):<9} ", state, " ", bad(details) if step.error else details)


def unfinished_lines(steps: Iterable[recovery_pb2.Step]) -> list[Line]:
    """Return the steps that are running or have not succeeded, and what remains to be done by hand."""
    lines = []
    for step in steps:
        if step.state in (step.STATE_RUNNING, step.STATE_FAILED, step.STATE_UNKNOWN) or step.remaining_statements:
            state = Span(enum_word(recovery_pb2.Step.State, step.state), _STATES.get(step.state, Style.PLAIN))
            detail = step.error or step.outcome or step.purpose
            lines.append(line(f"{step_word(step)} {_where(step)} ", state, detail and f": {detail}"))
            lines += remaining_lines(step)
    return lines


def remaining_lines(step: recovery_pb2.Step) -> list[Line]:
    """Return the statements that an operator must still execute after a failed step."""
    return indent([line(warn(f"remains: {statement}")) for statement in _terminated(step.remaining_statements)], by=5)


def brief_loss_line(loss: recovery_pb2.Loss, successor: str) -> Line:
    """Return the loss of a promotion. If nothing is lost, the proof and its assumptions are left to `--full`."""
    if loss.state != loss.STATE_PROVEN_NONE:
        return loss_line(loss)
    if loss.provisional:
        reason = "the old primary may still run, and is checked when it responds"
        return line(strong("loss"), " ", loss_word(loss), f": {reason}.")
    return line(good("No data loss"), f": {endpoint_text(successor)} has every acknowledged transaction.")


def loss_line(loss: recovery_pb2.Loss) -> Line:
    """Return the possible loss, with the evidence."""
    lost = f" {loss.gtid_set}" if loss.gtid_set else ""
    proof = f": {loss.proof}" if loss.proof else ""
    return line(strong("loss"), " ", loss_word(loss), lost, proof)


def loss_word(loss: recovery_pb2.Loss) -> Span:
    return Span(name_loss(loss), _LOSSES.get(loss.state, Style.WARN))


def lost_replicas_lines(replicas: Sequence[str]) -> list[Line]:
    """Return the replicas that do not replicate from the new primary; nothing if all do."""
    if not replicas:
        return []
    names = ", ".join(endpoint_text(replica) for replica in replicas)
    return [line(strong("replicas left behind"), " ", bad(names))]


def phases_line(recovery: recovery_pb2.Recovery) -> list[Line]:
    """Return the duration of each phase; nothing if it was not measured."""
    timed = [f"{phase.phase} {duration_text(phase.elapsed)}" for phase in recovery.phases]
    return [line(strong("time"), " ", dim(", ".join(timed)))] if timed else []


_WORDS: Final[dict[int, tuple[Callable[[str], Span], str]]] = {
    analysis_pb2.ADVICE_SEVERITY_CRITICAL: (bad, "breaks"),
    analysis_pb2.ADVICE_SEVERITY_WARNING: (warn, "risk"),
    analysis_pb2.ADVICE_SEVERITY_NOTE: (dim, "note"),
}


def would_break(response: analysis_pb2.PreflightResponse) -> bool:
    """Return whether something would break a failover, or could not be checked."""
    severities = chain(
        (advice.severity for advice in response.advice), (check.severity for check in response.undecided)
    )
    return bool(response.unread) or not response.read or analysis_pb2.ADVICE_SEVERITY_CRITICAL in severities


def preflight_lines(response: analysis_pb2.PreflightResponse, *, brief: bool = False, full: bool = False) -> list[Line]:
    """Return the findings, the checks that could not run, and a summary. Equal findings share one entry.

    Args:
        brief: Omit the notes, and the findings that the option file fixes.
        full: Show the effect and the fix of each note. Otherwise a note takes one line.
    """
    shown = [advice for advice in response.advice if not (brief and (advice.in_option_file or _is_note(advice)))]
    lines: list[Line] = []
    for findings in _grouped_by(shown, _fix_of):
        if full or not _is_note(findings[0]):
            lines += _entry_lines(findings, response.read)
        else:
            lines += _head_lines(findings, response.read)
    for checks in _grouped_by(response.undecided, lambda check: (check.severity, check.check, check.reason)):
        lines.append(_undecided_line(checks, response.read))
    lines += [line(bad("unread"), " ", strong(endpoint_text(endpoint)), "  no data") for endpoint in response.unread]
    hint = [line(dim("--full explains the notes"))] if not full and any(map(_is_note, shown)) else []
    return [*lines, _summary_line(response), *hint]


def fleet_preflight_lines(response: analysis_pb2.PreflightResponse) -> list[Line]:
    """Return each failed check once, with the names of all clusters that fail it."""

    def entry(head: Line, clusters: Iterable[str]) -> list[Line]:
        names = ", ".join(sorted({name or "all clusters" for name in clusters}))
        return [*wrapped([head], hang=7), *wrapped(indent([line("in ", strong(names))], 7), hang=3)]

    lines: list[Line] = []
    for findings in _grouped_by(response.advice, lambda advice: (advice.severity, advice.check)):
        first, (style, word) = findings[0], _WORDS.get(findings[0].severity, (warn, "unknown"))
        example = "for example, " * any(advice.problem != first.problem for advice in findings)
        head = line(style(f"{word:<6}"), f" {first.check}: {example}{first.problem}")
        lines += entry(head, (advice.cluster for advice in findings))
    for checks in _grouped_by(response.undecided, lambda check: check.check):
        head = line(warn("?     "), f" {checks[0].check}: could not be checked")
        lines += entry(head, (check.cluster for check in checks))
    if response.unread:
        lines += wrapped([line(bad("unread"), " ", strong(", ".join(response.unread)))], hang=7)
    hint = [line(dim("`primacy preflight CLUSTER` shows the fixes"))] if lines else []
    return [*lines, _summary_line(response), *hint]


def apply_hint(report: analysis_pb2.PreflightResponse, cluster: str) -> list[Line]:
    has_work = report.advice and report.fixes
    return [line(f"To correct the settings: primacy preflight {quoted(cluster)} --apply")] if has_work else []


def fix_lines(plan: recovery_pb2.TopologyChange, report: analysis_pb2.PreflightResponse) -> list[Line]:
    """Return the planned fixes of a preflight and their price. Servers with the same statements share them."""
    servers = grouped((tuple(step.statements), endpoint_text(step.instance)) for step in plan.steps)
    changes = (section(f"on {', '.join(names)}", _statements(statements)) for statements, names in servers.items())
    fixes = [report.fixes[step.instance] for step in plan.steps if step.instance in report.fixes]
    statements = " ".join(statement for step in plan.steps for statement in step.statements)
    prices = price_lines(statements.split())
    if any(fix.channel_timers for fix in fixes):
        prices.append(
            line("replication timers: each replica reconnects once to apply them, and commits may wait meanwhile")
        )
    if any(fix.super_read_only for fix in fixes):
        prices.append(line("super_read_only: administrators can no longer write on a replica"))
    return [
        *(content for change in changes for content in change),
        *section("not changed", [_left_out_line(omitted) for omitted in plan.left_out if not _is_by_hand(omitted)]),
        *section("price", prices),
    ]


def restart_lines(
    report: analysis_pb2.PreflightResponse, cluster: str, plan: recovery_pb2.TopologyChange
) -> list[Line]:
    """Return the option files that an operator must write with their price, and the restarts that settings need.

    Args:
        report: The preflight after the changes of `plan`.
    """
    roll = line(f"  primacy roll {quoted(cluster)} -- ssh {{host}} sudo systemctl restart UNIT")
    texts = _distinct_by_key(
        (omitted.reason, endpoint_text(omitted.instance)) for omitted in filter(_is_by_hand, plan.left_out)
    )
    if texts:
        is_unprotected = {"not-protected", "no-log"} <= {advice.check for advice in report.advice}
        blocks = (f"{'each of ' * (len(names) > 1)}{', '.join(names)} {text}\n" for text, names in texts.items())
        return [
            *(line(text) for block in blocks for text in block.split("\n")),
            *section("price", price_lines(" ".join(texts).split())),
            line("Keep the lines that a file already has. Then restart the servers, one at a time:"),
            roll,
            *(
                [line("A rolling restart needs a replica with binary logging, so first restart one replica by hand.")]
                * is_unprotected
            ),
        ]
    in_files = (advice.instance for advice in report.advice if advice.in_option_file or advice.check == "no-log")
    names = ", ".join(map(endpoint_text, sorted({*report.restarts, *in_files})))
    return [line(f"Some settings need a restart of {names}:"), roll] if names else []


def _is_by_hand(omitted: change_pb2.LeftOut) -> bool:
    """Return whether a preflight has left a server out because no agent writes its option file."""
    return omitted.refusal == change_pb2.CHANGE_REFUSAL_UNSUPPORTED


def price_lines(variables: Iterable[str]) -> list[Line]:
    by_price = grouped((_PRICES[name], name) for name in sorted(_PRICES.keys() & variables))
    return [line(f"{', '.join(names)}: {price}") for price, names in by_price.items()]


def _is_note(advice: analysis_pb2.PreflightAdvice) -> bool:
    return advice.severity == analysis_pb2.ADVICE_SEVERITY_NOTE


def _fix_of(advice: analysis_pb2.PreflightAdvice) -> Hashable:
    """Return the key of a finding's entry. Different checks share an entry if the same statements fix them."""
    return advice.severity, tuple(advice.statements) or advice.check, advice.remedy


def _grouped_by[T](items: Iterable[T], key: Callable[[T], Hashable]) -> list[list[T]]:
    """Return the items with equal keys, in the order of their first occurrence."""
    return list(grouped((key(item), item) for item in items).values())


def _entry_lines(findings: Sequence[analysis_pb2.PreflightAdvice], read: Sequence[str]) -> list[Line]:
    """Return findings that have the same fix: each check with its effect, and then the fix."""
    lines: list[Line] = []
    for of_check in _grouped_by(findings, lambda advice: (advice.check, advice.reason)):
        lines += [*_head_lines(of_check, read), *indent([line(dim(of_check[0].reason))], 7)]
    remedy = [line("to do: ", findings[0].remedy)] if findings[0].remedy else []
    return [*lines, *indent([*_statements(findings[0].statements), *remedy], 7)]


def _head_lines(findings: Sequence[analysis_pb2.PreflightAdvice], read: Sequence[str]) -> list[Line]:
    """Return a line for each distinct problem, with the servers that have it."""
    style, word = _WORDS.get(findings[0].severity, (warn, "unknown"))
    return [
        line(style(f"{word:<6}"), " ", _servers_span(equal, read), f"  {equal[0].check}: {equal[0].problem}")
        for equal in _grouped_by(findings, lambda advice: (advice.check, advice.problem))
    ]


def _servers_span(
    entries: Iterable[analysis_pb2.PreflightAdvice | analysis_pb2.UndecidedCheck], read: Sequence[str]
) -> Span:
    endpoints = dict.fromkeys(entry.instance or entry.cluster for entry in entries)
    if len(read) > _MAX_NAMES and endpoints.keys() == set(read):
        return strong(f"all {len(read)} servers")
    return strong(", ".join(map(endpoint_text, endpoints)))


def _statements(statements: Sequence[str]) -> list[Line]:
    return [line(good(statement)) for statement in _terminated(statements)]


def _terminated(statements: Sequence[str]) -> list[str]:
    """Return statements with their semicolons; the lines of an option file stay as they are."""
    return list(statements) if SECTION in statements[:1] else [f"{statement};" for statement in statements]


def _undecided_line(checks: Sequence[analysis_pb2.UndecidedCheck], read: Sequence[str]) -> Line:
    _, word = _WORDS.get(checks[0].severity, (warn, "unknown"))
    text = f"could not be checked (worst case: {word}): {checks[0].reason}"
    return line(warn("?     "), " ", _servers_span(checks, read), f"  {checks[0].check}: {text}")


def _summary_line(response: analysis_pb2.PreflightResponse) -> Line:
    """Return the counts of the findings. A check that fails on several servers counts once."""
    failed_checks = {(advice.severity, advice.check) for advice in response.advice}
    by_severity = Counter(severity for severity, _ in failed_checks)
    notes = by_severity[analysis_pb2.ADVICE_SEVERITY_NOTE]
    counts = (
        f"{by_severity[analysis_pb2.ADVICE_SEVERITY_CRITICAL]} would break a failover",
        f"{by_severity[analysis_pb2.ADVICE_SEVERITY_WARNING]} could lose data or delay it",
        f"{notes} note{'' if notes == 1 else 's'}",
        f"{len({check.check for check in response.undecided})} not checked",
    )
    unread = f"; servers not read: {len(response.unread)}" if response.unread else ""
    style = bad if would_break(response) else good
    return line(style(f"{response.check_count} checks on {len(response.read)} servers: {', '.join(counts)}{unread}"))


_CHANGE_STATES: Final[Mapping[int, tuple[str, Style]]] = {
    recovery_pb2.TopologyChange.STATE_RUNNING: ("running", Style.WARN),
    recovery_pb2.TopologyChange.STATE_SUCCEEDED: ("done", Style.GOOD),
    recovery_pb2.TopologyChange.STATE_PARTLY: ("partly done", Style.WARN),
    recovery_pb2.TopologyChange.STATE_UNDONE: ("failed and rolled back", Style.BAD),
    recovery_pb2.TopologyChange.STATE_FAILED: ("failed, not all changes were rolled back", Style.BAD),
}


def change_lines(change: recovery_pb2.TopologyChange, result: str = "") -> list[Line]:
    """Return a change: the request, the steps by server, their results, and the sentence `result` if it succeeded."""
    return [
        line(strong(summarize_change(change)), ": ", _state(change)),
        *([line(bad(change.error))] if change.error else []),
        *section("steps", _step_lines(change)),
        *section("not changed", _left_out_lines(change)),
        *_note_lines(change),
        *([line(warn("warning"), f": {change.lost_protection}")] if change.state and change.lost_protection else []),
        *([line(dim(f"recovery {change.recovery_id}"))] if change.recovery_id else []),
        *([line(good(result))] if result and change.state == change.STATE_SUCCEEDED else []),
    ]


def change_plan_lines(
    change: recovery_pb2.TopologyChange, how_to_run: Sequence[Line] = (), *, full: bool = False
) -> list[Line]:
    """Return a planned change; `full` adds its statements."""
    if full:
        return [*change_lines(change), *wrapped(consequence_lines(change.impact)), *how_to_run]
    return one_screen(
        [line(strong(change.impact.headline), ": ", _state(change))],
        {"steps": steps_by_purpose(change.steps), "not changed": _left_out_lines(change)},
        [*_note_lines(change), *consequence_lines(change.impact), *how_to_run, *full_plan_hint(change.steps)],
    )


def _left_out_lines(change: recovery_pb2.TopologyChange) -> list[Line]:
    return list(map(_left_out_line, change.left_out))


def _left_out_line(omitted: change_pb2.LeftOut) -> Line:
    return line(endpoint_text(omitted.instance), ": ", omitted.reason)


def _note_lines(change: recovery_pb2.TopologyChange) -> list[Line]:
    return [line(warn("note "), note) for note in change.notes]


def _state(change: recovery_pb2.TopologyChange) -> Line:
    if change.refusal:
        return line(bad("refused"), ": ", change.refusal_reason)
    if not change.state:
        return line("planned", dim("  (nothing was changed)"))
    word, style = _CHANGE_STATES[change.state]
    if change.kind == change_pb2.CHANGE_KIND_ENABLE_CLUSTER_GTID and change.state == change.STATE_FAILED:
        word = "stopped"  # It rolls nothing back.
    return line(Span(word, style))


def _step_lines(change: recovery_pb2.TopologyChange) -> list[Line]:
    lanes = {step.lane for step in change.steps}
    lines: list[Line] = []
    for lane in sorted(lanes):
        steps = [step for step in change.steps if step.lane == lane]
        if len(lanes) > 1:
            lines.append(line(dim(f"in parallel: {endpoint_text(steps[0].instance)}")))
        lines += [content for step in steps for content in _change_step(step, planned=not change.state)]
    return lines


def _change_step(step: recovery_pb2.Step, *, planned: bool) -> Sequence[Line]:
    head = line(f"{step.number:>2} {endpoint_text(step.instance)}  {step.purpose}")
    if not planned:
        return _outcome_lines(step, head)
    sent = [line(dim(statement)) for statement in _terminated(step.statements)]
    until = [line(dim(f"-- wait until it {step.wait}"))] if step.wait else []
    undo = [line(dim(f"-- undo: {'; '.join(step.undo_statements)};"))] if step.undo_statements else []
    return [head, *indent([*sent, *until, *undo], by=5)]


def _outcome_lines(step: recovery_pb2.Step, head: Line) -> Sequence[Line]:
    if step.state in (step.STATE_UNSPECIFIED, step.STATE_PLANNED):
        return [line(head, dim("  not started"))]
    if step.kind == recovery_pb2.STEP_KIND_UNDO:
        state = warn("undone") if step.state == step.STATE_DONE else bad("not undone")
    else:
        style = {step.STATE_DONE: Style.GOOD, step.STATE_RUNNING: Style.WARN}.get(step.state, Style.BAD)
        state = Span(enum_word(recovery_pb2.Step.State, step.state), style)
    elapsed = f" {duration_text(step.elapsed)}" if step.HasField("elapsed") else ""
    result = bad(step.error) if step.error else Span(step.outcome)
    details = [line(result)] if result.text not in ("", step.purpose) else []
    return [line(head, "  ", state, dim(elapsed)), *indent(details, by=5), *remaining_lines(step)]


def errant_lines(
    instances: Sequence[topology_pb2.Instance], findings: Sequence[analysis_pb2.Finding] = ()
) -> list[Line]:
    """Return the replicas whose errant transactions are known or may exist, and findings about other servers."""
    if not instances and not findings:
        return [line("no server has errant transactions")]
    ordered = sorted(instances, key=lambda instance: key_of(instance.endpoint))
    rows = [(endpoint_text(instance.endpoint), _errant(instance)) for instance in ordered]
    rows += [
        (endpoint_text(finding.instance), line(bad(finding.gtid_set), f"  {finding_name(finding)}"))
        for finding in findings
    ]
    return columns(rows)


def _errant(instance: topology_pb2.Instance) -> Line:
    if instance.errant_gtid_set:
        return line(bad(instance.errant_gtid_set))
    return line(warn("not known"), ": ", instance.errant_gtid_unknown_reason)
