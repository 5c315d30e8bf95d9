"""Writes an incident as a post-mortem: its effect, cause and loss, what was done, and its timeline."""

import re
from collections.abc import Iterator
from datetime import UTC, datetime
from itertools import zip_longest
from typing import Final

from primacy.recovery.v1.health_pb2 import VERDICT_CRITICAL, VERDICT_WARNING
from primacy.recovery.v1.incident_pb2 import Incident, IncidentEntry
from primacy.recovery.v1.post_mortem_pb2 import PostMortem

from services.shared.narration.impact import as_sentence
from services.shared.narration.recoveries import format_outage
from services.shared.wording import and_more

_MAX_DEEDS: Final = 4
_CODE: Final = re.compile(r"(?<!`)(`[^`]+`)(?!`)")
_MARKUP: Final = re.compile(r"[\\`*\[\]~|#$]|(?<![^\W_])_|_(?![^\W_])")
"""An underscore within a word, as in `offline_mode`, is no markup."""
_SOURCES: Final = {
    IncidentEntry.KIND_STATUS: "Status",
    IncidentEntry.KIND_RECOVERY: "primacy",
    IncidentEntry.KIND_MESSAGE: "Message",
}


def name_incident(incident: Incident) -> str:
    """Return the title of an incident: `shop: no writes for 36 s`."""
    return f"{incident.cluster or 'The nodes of primacy'}: {incident.summary}"


def build_post_mortem(incident: Incident) -> PostMortem:
    """Return the texts about an incident that has its entries, as parts and as one Markdown document."""
    post_mortem = PostMortem(title=name_incident(incident))
    for label, text in _list_facts(incident):
        if text:
            post_mortem.facts.add(label=label, text=text)
    begin, last_action = incident.begin_time.ToDatetime(UTC), ""
    entries = [*_list_outage_bounds(incident), *_list_notable_entries(incident)]
    for entry in sorted(entries, key=lambda entry: entry.event_time.ToNanoseconds()):
        post_mortem.lines.add(
            time=_format_time(entry.event_time.ToDatetime(UTC), begin),
            source=entry.actor or _SOURCES.get(entry.kind, "Request"),
            text=_get_full_text(entry),
            advice=f"Advice: {as_sentence(entry.action)}" if entry.action not in ("", last_action) else "",
            recovery_id=entry.recovery_id,
        )
        last_action = entry.action or last_action
    if incident.omitted_entries:
        post_mortem.note = f"Entries from the middle of the timeline that were not kept: {incident.omitted_entries}."
    post_mortem.markdown = "".join(f"{line}\n" for line in _list_markdown_lines(post_mortem))
    return post_mortem


def _get_full_text(entry: IncidentEntry) -> str:
    """Return the text of an entry. The details of a critical status say why primacy has not ended the outage."""
    return " ".join((entry.text, *entry.details)) if entry.verdict == VERDICT_CRITICAL else entry.text


def _list_outage_bounds(incident: Incident) -> Iterator[IncidentEntry]:
    """Yield when commits stopped, and when that ended. The status shows both only a moment later."""
    bounds = [phase.begin_time for phase in incident.phases]
    bounds += [incident.end_time] if incident.HasField("end_time") else []
    for phase, end in zip_longest(incident.phases, bounds[1:]):
        if phase.effect != Incident.EFFECT_WRITES_STOP:
            continue
        yield IncidentEntry(event_time=phase.begin_time, actor="Outage", text="Applications can no longer write.")
        if end is not None:
            length = format_outage(end.ToDatetime() - phase.begin_time.ToDatetime())
            yield IncidentEntry(event_time=end, actor="Outage", text=f"It ends, after {length}.")


def _list_notable_entries(incident: Incident) -> Iterator[IncidentEntry]:
    """Yield the entries without the statuses that repeat the last one, or that show servers settling after a change."""
    statuses = [entry for entry in incident.entries if entry.kind == IncidentEntry.KIND_STATUS]
    shown = IncidentEntry()
    for entry in incident.entries:
        if entry.kind != IncidentEntry.KIND_STATUS:
            yield entry
            continue
        is_repeated = _get_full_text(entry) == _get_full_text(shown) and entry.action in ("", shown.action)
        is_about_writes = max(entry.effect, shown.effect) >= Incident.EFFECT_WRITES_UNKNOWN
        if not is_repeated and (is_about_writes or entry.verdict >= VERDICT_WARNING or entry is statuses[-1]):
            shown = entry
            yield entry


def _list_facts(incident: Incident) -> Iterator[tuple[str, str]]:
    begin, is_open = incident.begin_time.ToDatetime(UTC), not incident.HasField("end_time")
    end = incident.end_time.ToDatetime(UTC)
    until = "not over yet" if is_open else f"over after {format_outage(end - begin)}"
    yield "When", f"{begin:%Y-%m-%d %H:%M:%S} UTC, {until}"
    first_critical = next((entry for entry in incident.entries if entry.verdict == VERDICT_CRITICAL), IncidentEntry())
    yield "Cause", " ".join(dict.fromkeys((incident.cause, *first_critical.details)))
    yield "Data loss", _describe_loss(incident)
    yield "What primacy did", _join_entries(incident, IncidentEntry.KIND_RECOVERY) or "It ran no automatic recovery."
    no_request = "No request is recorded. primacy does not see work by SQL or on a host."
    yield "What people did", _join_entries(incident, IncidentEntry.KIND_REQUEST) or no_request
    yield "Incident", incident.incident_id


def _describe_loss(incident: Incident) -> str:
    if incident.loss:
        return as_sentence(incident.loss[0].upper() + incident.loss[1:])
    if not incident.HasField("end_time"):
        return "Not known before the incident is over."
    return "None is recorded. primacy measures a loss only in its own recoveries."


def _join_entries(incident: Incident, kind: int) -> str:
    entries = (entry for entry in incident.entries if entry.kind == kind)
    texts = list(dict.fromkeys(f"{entry.actor}: {entry.text}" if entry.actor else entry.text for entry in entries))
    return " ".join(texts[:_MAX_DEEDS]) + and_more(len(texts) - _MAX_DEEDS, " (… {}, in the timeline)")


def _format_time(time: datetime, begin: datetime) -> str:
    return f"{time:%H:%M:%S}" if time.date() == begin.date() else f"{time:%Y-%m-%d %H:%M:%S}"


def _list_markdown_lines(post_mortem: PostMortem) -> Iterator[str]:
    yield from (f"# {_escape(post_mortem.title)}", "")
    for fact in post_mortem.facts:
        yield f"- **{fact.label}:** {_escape(fact.text)}"
    yield from ("", "## Timeline (UTC)", "")
    for line in post_mortem.lines:
        yield f"- **{line.time}** {_escape(line.source)}: {_escape(line.text)}"
        if line.advice:
            yield f"    - {_escape(line.advice)}"
    if post_mortem.note:
        yield from ("", post_mortem.note)


def _escape(text: str) -> str:
    """Return a text as a part of one Markdown line. Commands in backticks stay code, and all else stays text."""
    parts = _CODE.split(" ".join(text.split()))
    for index in range(0, len(parts), 2):
        parts[index] = _MARKUP.sub(r"\\\g<0>", parts[index]).replace("&", "&amp;").replace("<", "&lt;")
    return "".join(parts)
