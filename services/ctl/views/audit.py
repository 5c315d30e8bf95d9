"""Who changed what, one line per call."""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from primacy.consensus.v1 import audit_pb2 as pb

from services.ctl.text import Cell, Line, bad, columns, dim, good, line, second_text, strong
lazy from services.ctl.views.access import SHOWN_DIGITS

_NOT_SHOWN: Final = frozenset(
    ("request_id", "validate_only", "update_mask", "etag", "session_call", "log_index", "write_time", "issuer_key_id")
)
"""Fields that are omitted in text output; JSON output has them."""
_MAX_VALUE: Final = 80
_CLUSTER_ID: Final = re.compile(r'"cluster(?:_id)?": ?"([0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12})"')
_DIGEST: Final = re.compile(r"[0-9a-f]{64}")
"""The ID of a key or of a token. Its first digits are shown, as in the lists of `primacy access`."""


def audit_lines(records: Sequence[pb.AuditRecord], cluster_names: Mapping[str, str] = frozendict()) -> list[Line]:
    """Return one line for each call; `cluster_names` replace the UUIDs of clusters."""
    return columns([_cells(record, cluster_names) for record in records])


def is_dry_run(record: pb.AuditRecord) -> bool:
    try:
        return json.loads(record.arguments).get("validate_only") is True
    except ValueError:  # Of a very long request, only the size is recorded.
        return False


def _cells(record: pb.AuditRecord, cluster_names: Mapping[str, str]) -> Sequence[Cell]:
    def named(text: str) -> str:
        return _CLUSTER_ID.sub(lambda match: f'"cluster": {json.dumps(cluster_names.get(match[1], match[1]))}', text)

    method = record.method.rpartition("/")[2]
    return (
        dim(second_text(record.start_time)),
        line(strong(record.caller or "?"), _claimed(record)),
        f"dry run of {method}" if is_dry_run(record) else method,
        _result(record),
        line(_brief(named(record.arguments), without="owner"), _extra(record, named(record.replaced))),
    )


def _claimed(record: pb.AuditRecord) -> str:
    """Return the name in the request if it differs from the caller's; `ann` and `ann@host` equal `unix:ann`."""
    known = ("", record.caller, record.caller.partition(":")[2])
    return "" if record.claimed_name.partition("@")[0] in known else f" claims to be {record.claimed_name}"


def _result(record: pb.AuditRecord) -> Cell:
    if record.status == "OK" and not record.reason:
        return good("ok")
    return bad(record.reason or record.status)


def _extra(record: pb.AuditRecord, replaced: str) -> Line:
    former = f"  formerly {_brief(replaced)}" if replaced else ""
    recovery = f"  recovery {record.recovery_id}" if record.recovery_id else ""
    further = f"  and {record.further_refusals} further refused calls" if record.further_refusals else ""
    changes = f"  changed {'; '.join(record.changes)}" if record.changes else ""
    return line(dim(former + changes + recovery + further))


def _brief(text: str, without: str = "") -> str:
    """Return a request or an item as short text, the reason last: `name=recoveries value=off reason=upgrade`."""
    try:
        values = json.loads(text or "{}")
    except ValueError:
        return text
    values.pop(without, None)
    return " ".join(sorted(dict.fromkeys(_words("", values)), key=lambda word: word.startswith("reason=")))


def _words(name: str, value: Any) -> Iterator[str]:
    match value:
        case dict() if ":" in name:  # An entry of a map by server.
            yield f"{name}=({' '.join(_words('', value))})"
        case dict():
            for key, element in value.items():
                if key not in _NOT_SHOWN:
                    yield from _words(str(key), element)
        case list():
            for element in value:
                yield from _words(name, element)
        case False | "":
            pass
        case True:
            yield name
        case str() if _DIGEST.fullmatch(value):
            yield f"{name}={value[:SHOWN_DIGITS]}"
        case str():
            short = value if len(value) <= _MAX_VALUE else f"{value[:_MAX_VALUE]}…"
            yield f'{name}="{short}"' if " " in short else f"{name}={short}"
        case _:
            yield f"{name}={value}"
