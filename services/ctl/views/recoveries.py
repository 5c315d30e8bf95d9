"""Views of recoveries: a list, the summary of one, or its whole record."""

from collections.abc import Mapping, Sequence
from datetime import timedelta
from typing import Final

from primacy.recovery.v1 import recovery_pb2 as pb

from services.ctl.text import (
    Line,
    Span,
    bad,
    dim,
    duration_text,
    endpoint_text,
    enum_word,
    good,
    line,
    one_screen,
    plain,
    second_text,
    section,
    span_text,
    strong,
    time_text,
    warn,
    wrapped,
)
from services.shared.topology.key import is_endpoint
lazy from services.ctl.views.plan import (
    brief_loss_line,
    candidate_lines,
    data_lines,
    loss_line,
    loss_word,
    lost_replicas_lines,
    phases_line,
    remaining_lines,
    steps_by_server,
    steps_lines,
    unfinished_lines,
)
lazy from services.shared.narration.recoveries import narrate
lazy from services.shared.topology.findings import code_for

_AUTOMATIC: Final = "automatic"
"""`started_by` of a recovery that no caller requested."""
_NEVER_FLAPPING: Final = frozenset(
    (pb.RECOVERY_KIND_SWITCHOVER, pb.RECOVERY_KIND_REJOIN, pb.RECOVERY_KIND_REBUILD, pb.RECOVERY_KIND_FORCED_FAILOVER)
)
"""Kinds that do not begin a failover cooldown."""


def recoveries_lines(recoveries: Sequence[pb.Recovery], cluster_names: Mapping[str, str] = frozendict()) -> list[Line]:
    """Return two lines per recovery, in the order given: what happened, then its times, loss, cluster and id."""
    lines: list[Line] = []
    for recovery in recoveries:
        _, state, what, took, loss, cluster, _ = recovery_cells(recovery)
        if outage := narrate(recovery).outage:
            took = line(f"{outage} without writes (took ", took, ")")
        facts = (
            cell for cell in (state, took, loss, line(cluster_names.get(recovery.cluster_id, cluster))) if plain(cell)
        )
        details = line("  ", *(part for cell in facts for part in (cell, "  ")), dim(recovery.recovery_id[:8]))
        lines += [line(dim(_start(recovery)), "  ", what), details]
    return wrapped(lines)


def _start(recovery: pb.Recovery) -> str:
    return second_text(recovery.start_time) if recovery.HasField("start_time") else "-"


def recovery_cells(recovery: pb.Recovery) -> tuple[Line, ...]:
    """Return the cells of a recovery's line: start, state, what it did, duration, possible loss, cluster, id."""
    return (
        line(time_text(recovery.start_time) if recovery.HasField("start_time") else "-"),
        line(_state(recovery)),
        line(narrate(recovery).summary),
        line(_took(recovery)),
        line("loss ", loss_word(recovery.loss)) if _states_loss(recovery) else line(""),
        line(_cluster(recovery)),
        line(dim(recovery.recovery_id)),
    )


def _cluster(recovery: pb.Recovery) -> str:
    """Return the name of a cluster; without an alias, it is that of a server that may no longer exist."""
    alias = recovery.cluster_alias
    return recovery.cluster_id if not alias or is_endpoint(alias) else alias


def summary_lines(recovery: pb.Recovery) -> list[Line]:
    """Return a recovery on one screen: its result and loss, then its cause, the choice and the steps."""
    took = f"took {_took(recovery)}" if recovery.HasField("end_time") else ""
    facts = (f"cluster {_cluster(recovery)}", _start(recovery), _started_by(recovery), took)
    head = [
        line(strong(narrate(recovery).summary), ": ", _state(recovery)),
        line("  ", dim(", ".join(filter(None, facts)))),
        *([line(strong("error"), " ", bad(recovery.error))] if recovery.error else []),
        *_consequences(recovery),
        *data_lines(recovery.steps),
        *([line(strong("finding"), f" {recovery.description}")] if recovery.description else []),
        *_reason_lines(recovery),
    ]
    lists = {
        "candidates": candidate_lines(recovery.candidates),
        "done": steps_by_server(step for step in recovery.steps if step.state == step.STATE_DONE),
        "not done": unfinished_lines(recovery.steps),
    }
    acknowledged = _acknowledged(recovery) if recovery.HasField("acknowledgement") else []
    return one_screen(
        head, lists, [*acknowledged, line(dim("--full shows the policy, each safety check and each step"))]
    )


def recovery_lines(recovery: pb.Recovery, trace_url: str = "") -> list[Line]:
    """Return a recovery in full; `trace_url` is the URL of a trace with `{trace_id}`, empty = only its id is shown."""
    return [
        line("recovery ", strong(recovery.recovery_id), " ", _state(recovery), ": ", strong(narrate(recovery).summary)),
        *_facts(recovery),
        *_trigger_lines(recovery),
        *section("policy", [line(sentence) for sentence in recovery.policy]),
        *section("gates", [_gate(gate) for gate in recovery.gates]),
        *section("candidates", candidate_lines(recovery.candidates)),
        *section("steps", steps_lines(recovery)),
        *section("stopped because of a lost lease", [_stop(stop) for stop in recovery.stops]),
        *([line(strong("error"), " ", bad(recovery.error))] if recovery.error else []),
        *_unfenced(recovery),
        *([loss_line(recovery.loss)] if recovery.HasField("loss") else []),
        *lost_replicas_lines(recovery.lost_replicas),
        *section("clients of its binary log", [line(reader) for reader in recovery.log_readers]),
        *phases_line(recovery),
        *_write_block_line(recovery),
        _trace(recovery, trace_url),
        *_acknowledged(recovery),
    ]


def result_lines(recovery: pb.Recovery) -> list[Line]:
    """Return the result of a recovery whose steps were shown: a sentence, then what an operator must know."""
    unfinished = [step for step in recovery.steps if step.state in (step.STATE_FAILED, step.STATE_UNKNOWN)]
    remaining = [
        content
        for step in unfinished
        if step.remaining_statements
        for content in (line(endpoint_text(step.instance)), *remaining_lines(step))
    ]
    error = [line(strong("error"), " ", bad(recovery.error))] if recovery.error else []
    return [
        *wrapped([_result_sentence(recovery), *error]),
        *section("after failed steps", remaining),
        *wrapped(_consequences(recovery)),
        line(dim(f"`primacy history {recovery.recovery_id[:8]} --full` shows the whole record")),
    ]


def _consequences(recovery: pb.Recovery) -> list[Line]:
    return [
        *_unfenced(recovery),
        *([brief_loss_line(recovery.loss, recovery.successor)] if _states_loss(recovery) else []),
        *lost_replicas_lines(recovery.lost_replicas),
        *_write_block_line(recovery),
    ]


def _result_sentence(recovery: pb.Recovery) -> Line:
    narrative = narrate(recovery)
    is_bad = recovery.state == recovery.STATE_FAILED or recovery.outage_open
    style = bad if is_bad else good if recovery.state == recovery.STATE_SUCCEEDED else warn
    return line(style(narrative.conclusion), f": {narrative.result}." if narrative.result else ".")


def _state(recovery: pb.Recovery) -> Span:
    shortfall = narrate(recovery).shortfall
    word = f"partly-succeeded ({shortfall})" if shortfall else enum_word(pb.Recovery.State, recovery.state)
    return {recovery.STATE_SUCCEEDED: good, recovery.STATE_FAILED: bad}.get(recovery.state, warn)(word)


def _states_loss(recovery: pb.Recovery) -> bool:
    """Return whether a list or a summary has the loss: that of each promotion, and any other that needs attention."""
    return recovery.HasField("loss") and (recovery.epoch > 0 or narrate(recovery).may_have_lost)


def _trace(recovery: pb.Recovery, trace_url: str) -> Line:
    trace_id = recovery.trace_id or recovery.recovery_id.replace("-", "")
    return line(dim(f"trace {trace_url.format(trace_id=trace_id) if trace_url else trace_id}"))


def _trigger_lines(recovery: pb.Recovery) -> list[Line]:
    """Return the finding, its time, and the reason of the request."""
    lines = []
    if recovery.description:
        when = f" at {time_text(recovery.detect_time)}" if recovery.HasField("detect_time") else ""
        lines.append(line(strong("finding"), f"{when}: {recovery.description}"))
    return [*lines, *_reason_lines(recovery)]


def _reason_lines(recovery: pb.Recovery) -> list[Line]:
    reason = recovery.options.reason or recovery.change.reason
    return [line(strong("reason"), f" {reason}")] if reason else []


def _unfenced(recovery: pb.Recovery) -> list[Line]:
    """Return a warning if a primary was promoted although the former one may still accept writes."""
    fences = [step for step in recovery.steps if step.kind == pb.STEP_KIND_FENCE]
    promoted = any(step.kind == pb.STEP_KIND_PROMOTE and step.state == pb.Step.STATE_DONE for step in recovery.steps)
    if not promoted or not fences or fences[-1].state == pb.Step.STATE_DONE:
        return []
    return [line(warn("The old primary was not fenced"), f": {fences[-1].error or fences[-1].outcome}")]


def _gate(gate: pb.PassedGate) -> Line:
    return line(good("+ ") if gate.open else warn("! "), f"{gate.name}: ", dim(gate.description))


def _acknowledged(recovery: pb.Recovery) -> list[Line]:
    """Return who acknowledged a recovery, or how to; nothing if it can never block another one."""
    if not recovery.HasField("acknowledgement"):
        if recovery.kind in _NEVER_FLAPPING and recovery.state == pb.Recovery.STATE_SUCCEEDED:
            return []
        return [line(dim(f"not acknowledged: `primacy acknowledge {recovery.recovery_id} --reason WHY`"))]
    note = recovery.acknowledgement
    return [line(strong("acknowledged"), f" by {note.owner} at {time_text(note.acknowledge_time)}: {note.reason}")]


def _facts(recovery: pb.Recovery) -> list[Line]:
    started = time_text(recovery.start_time) if recovery.HasField("start_time") else "not yet"
    why = [
        code_for(recovery.orchestrator_code),
        f"cluster {_cluster(recovery)}",
        _started_by(recovery),
        "with --accept-loss" if recovery.options.accept_loss else "",
        f"because {recovery.options.reason}" if recovery.options.reason else "",
        f"on {recovery.node}" if recovery.node else "",
    ]
    when = [
        f"fencing token {recovery.fencing_token}",
        f"epoch {recovery.epoch}" if recovery.epoch else "no new primary announced",
        f"started {started}",
        f"took {_took(recovery)}" if recovery.HasField("end_time") else "",
    ]
    return [line("  ", dim(", ".join(word for word in words if word))) for words in (why, when)]


def _started_by(recovery: pb.Recovery) -> str:
    by = recovery.started_by
    return "started automatically" if by == _AUTOMATIC else by and f"started by {by}"


def _write_block_line(recovery: pb.Recovery) -> list[Line]:
    lines = []
    if outage := narrate(recovery).outage:
        lines.append(line(strong("outage"), f" {outage} in which applications could not commit"))
    if recovery.outage_open:
        lines.append(
            line(
                strong("outage"),
                " ",
                bad("not over"),
                " when the recovery ended; `primacy status` shows the current state",
            )
        )
    if recovery.HasField("write_block"):
        lines.append(line(strong("write block"), f" {duration_text(recovery.write_block)} without a writable primary"))
    return lines


def _stop(stop: pb.Stop) -> Line:
    outcome = "all statements had been answered" if stop.outcome_known else f"no answer to: {stop.statement}"
    return line(f"step {stop.step} at {time_text(stop.stop_time)} with fencing token {stop.fencing_token}: {outcome}")


def _took(recovery: pb.Recovery) -> str:
    if not recovery.HasField("end_time") or not recovery.HasField("start_time"):
        return "..."
    took = recovery.end_time.ToDatetime() - recovery.start_time.ToDatetime()
    return span_text(max(timedelta(), took))
