"""The sentences of a cluster's summary, ordered by its parts. Pure.

Each template is a whole sentence. `evidence` and `reason` are clauses that come from conditions and blockers.
"""

import enum
from collections.abc import Sequence
from datetime import timedelta
from typing import Final

from services.shared.wording import first_few

_MAX_NAMES: Final = 4


class Sentence(enum.Enum):
    """A template. Calling it returns the sentence."""

    # Now. These follow the name of the cluster.
    WRITES_WORK = "writes work{on_primary}."
    DATA_AT_RISK = "writes work{on_primary}, but data is at risk."
    WITHOUT_FAILOVER = "writes work{on_primary}, but there is no automatic failover."
    PROTECTION_REDUCED = "writes work{on_primary}, but protection is reduced."
    EVIDENCE_MISSING = "writes work{on_primary}, but primacy could not check everything."
    WRITES_CLOSED = "{closure} since {time}."
    WRITES_RESUME = "writes are resuming."
    WRITES_FAIL = "writes FAIL for {span}."
    WRITES_FAIL_PENDING = "writes stopped {span} ago. This becomes critical if it continues."
    WRITES_FAIL_ACCEPTED = "writes stopped {span} ago, which raises no alarm ({how})."
    WRITES_MAY_FAIL = "writes may fail."
    WRITES_UNSAFE = "writes are not safe: they may reach the wrong server."
    SPLIT_BRAIN = "writes are not safe (possible split brain)."
    WRITES_MISROUTED = "applications do not reach the primary."
    WRITES_UNKNOWN = "primacy cannot tell whether writes work."

    # Why.
    EVIDENCE = "{evidence}."
    SERVER_DOWN = "The {role} {server} is down."
    SERVERS_DOWN = "{servers} are down."
    SERVER_SILENT = "The {role} {server} does not respond."
    SERVERS_SILENT = "{servers} do not respond."
    WILL_REJOIN = "When {server} is back, primacy rejoins it as a replica."
    MAY_REJOIN = "When {server} is back, primacy rejoins it as a replica, unless it needs a rebuild."
    KEEP_DATA = "Keep the data of {server}: it may have writes that never reached the new primary."
    FAILED = "The {procedure} of {server} has failed: {error}."
    NEXT_ATTEMPT = "primacy tries again at {time}."
    RUNNING = "A {procedure} of {server} is running."
    SWITCHING = "A {procedure} from {server} to {successor} is running."
    FENCING = "primacy is making {server} read-only."
    REOPENING = "primacy is making {server} writable again."
    APPLYING = "The recovery waits for {server} to apply its relay log ({progress})."
    FINISHING = "The {procedure} has promoted {server}, and is finishing."
    JUST_PROMOTED = "{server} has just become the primary, and primacy is confirming that it takes writes."
    IN_LOOKUP = "It waits to re-point {server}, because a DNS lookup seems to hang."
    WAITING = "Automatic recovery is blocked: {reason}."
    HOLD_UNTIL_HEALTHY = (
        "Failover cooldown until the cluster has been healthy for a minute: a failed primary is replaced only if no "
        "write would be lost."
    )
    HOLD_UNTIL_WHOLE = (
        "Failover cooldown for {span}: a failed primary is replaced only if no write would be lost. The cooldown ends "
        "early once all servers are healthy."
    )
    WRITES_FORCED = "{owner} has forced writes at {time}. They may have only one copy until the nodes have a leader."
    FORCED_SPLIT_BRAIN = "Split brain: {owner} forced writes on {server}, but other nodes had replaced it."
    HOW_TO_OPEN = "`primacy server read-only {primary} off` allows writes again."
    ASYNC_INSTEAD = "With the policy `--durability async`, primacy fails over anyway, and may lose the last writes."
    DURABILITY_LOWERED = "The durability was lowered from strict for a failover, and has not been raised again."
    ACCEPTED = "Alarms for {server} are muted ({how})."
    ACCEPTED_WEAKNESS = "{evidence} ({how})."
    NO_FAILOVER = "There is no automatic failover ({how})."
    ONE_AT_A_TIME = "The steps below repair one of these servers; the status then advises on the next."
    FURTHER_PROBLEMS = "There are further problems: `primacy status --full` lists {count} more."
    LOSSLESS_FAILOVER = "A failover now would promote {server}, and lose nothing."
    LOSSY_FAILOVER = "A failover now would promote {server}, and may lose the last writes."
    SLOW_FAILOVER = "A failover would take about {span}, because {server} must first apply its relay log."
    LAGGING_SUCCESSOR = "A failover would wait for {server} to apply its relay log, which is {span} behind."
    NOT_ENCRYPTED = "Passwords and rows reach {servers} without TLS: {remedy}."
    COULD_NOT_REJOIN = "{server} could not rejoin afterwards, because mysql.replication_user is not set."

    # Earlier. These follow that word, and end with a `LossPhrase`.
    PROMOTED = "{verb} {when}, {former} -> {successor}, {loss}."
    PROMOTED_WITH_OUTAGE = "{verb} {when}, {former} -> {successor}, {span} without writes, {loss}."
    UNEXPECTED_LOSS = "{loss} (`primacy history {recovery}` shows why)"
    KNOWN_LOSS = "{loss} (`primacy history {recovery}` lists them)"
    BEFORE_DAMAGE = "{loss} at that time"

    def __call__(self, **values: object) -> str:
        """Return the sentence. Evidence begins with a capital, unless its first word is a name or an address."""
        if evidence := str(values.get("evidence", "")):
            word = evidence.partition(" ")[0].rstrip(",")
            is_name = word == "primacy" or not word.isalpha()
            values["evidence"] = (evidence if is_name else evidence[0].upper() + evidence[1:]).rstrip(".")
        return self.value.format(**values)


def format_span(span: timedelta) -> str:
    """Return a duration in its largest unit, never as zero."""
    seconds = span.total_seconds()
    if seconds < 120:
        return f"{max(seconds, 1):.0f} s"
    return f"{seconds // 60:.0f} min" if seconds < 7200 else f"{seconds // 3600:.0f} h"


def format_age(age: timedelta) -> str:
    """Return an age such as "5 min ago". It changes at most once a minute, because watchers receive each change."""
    if age < timedelta(minutes=1):
        return "just now"
    return "1 min ago" if age < timedelta(minutes=2) else f"{format_span(age)} ago"


def format_names(names: Sequence[str]) -> str:
    """Return a non-empty list of names as in `a, b and c`. A long list is cut to the first few and a count."""
    if len(names) > _MAX_NAMES:
        return first_few(names, _MAX_NAMES - 1)
    return " and ".join(filter(None, (", ".join(names[:-1]), names[-1])))
