"""The table of rules, and the report for a cluster."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from services.discovery.core.preflight import binary_log, channels
from services.discovery.core.preflight.binary_log import GROUP_RULES, SEMI_SYNC_RULES
from services.discovery.core.preflight.channels import APPLIER_RULES
from services.discovery.core.preflight.model import (
    Advice,
    ClusterReading,
    Fault,
    PreflightReading,
    Report,
    Subject,
    Undecided,
    UndecidedCheck,
)
from services.discovery.core.preflight.rule import PreflightRule
from services.discovery.core.preflight.servers import ACCOUNT_RULES, IDENTITY_RULES

# Semi-synchronous replication first: while commits are blocked, a GRANT on the primary does not complete either.
RULES: Final = (
    *SEMI_SYNC_RULES,
    *IDENTITY_RULES,
    *GROUP_RULES,
    *ACCOUNT_RULES,
    *binary_log.BINARY_LOG_RULES,
    *channels.CHANNEL_RULES,
    *APPLIER_RULES,
)


def report(cluster: ClusterReading, rules: Sequence[PreflightRule] = RULES) -> Report:
    """Return the report for a cluster: by severity, then by endpoint, then in the order of the table."""
    advice: list[Advice] = []
    undecided: list[UndecidedCheck] = []
    for server in cluster.servers:
        for verdict in _judged(server, cluster, rules):
            (advice if isinstance(verdict, Advice) else undecided).append(verdict)  # type: ignore[arg-type]
    return Report(
        tuple(sorted(advice, key=_worst_first)),
        tuple(sorted(undecided, key=_worst_first)),
        cluster.unread,
        tuple(server.key for server in cluster.servers),
        len(rules),
    )


def _judged(
    server: PreflightReading, cluster: ClusterReading, rules: Sequence[PreflightRule]
) -> list[Advice | UndecidedCheck]:
    subject = Subject.of(server, cluster)
    verdicts: list[Advice | UndecidedCheck] = []
    for rule in rules:
        match rule.judge(subject):
            case Fault() as fault:
                severity = rule.severity if fault.severity is None else fault.severity
                text = (fault.problem, rule.reason, fault.statements, fault.remedy)
                verdicts.append(Advice(severity, server.key, rule.name, *text))
            case Undecided(why=why):
                verdicts.append(UndecidedCheck(rule.severity, server.key, rule.name, why))
            case None:
                pass
    return verdicts


def _worst_first(verdict: Advice | UndecidedCheck) -> tuple[int, tuple[str, int]]:
    return -verdict.severity, verdict.instance.place
