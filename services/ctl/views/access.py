"""Certificates, tokens, roles and invitations as text."""

from collections.abc import Sequence
from typing import Final

from primacy.consensus.v1 import registry_pb2 as pb
from primacy.consensus.v1.access_pb2 import Certificate

from services.ctl.text import Cell, Line, columns, good, line, strong, time_text

SHOWN_DIGITS: Final = 12
"""Of a key or an invitation; commands take this short form."""


def certificate_lines(certificates: Sequence[Certificate]) -> list[Line]:
    rows = [
        (
            strong(", ".join(entry.names)),
            entry.role,
            entry.key_id[:SHOWN_DIGITS],
            _state(entry),
            _by(entry.issued) if entry.HasField("issued") else "by another PKI",
            entry.issuer,
        )
        for entry in certificates
    ]
    return _table(("NAME", "ROLE", "KEY", "STATE", "ISSUED", "SIGNER"), rows, "primacy has issued no certificate.")


def _state(certificate: Certificate) -> str:
    if certificate.state == Certificate.STATE_REVOKED:
        reason = certificate.revoked.reason
        return f"revoked {_by(certificate.revoked)}" + (f" ({reason})" if reason else "")
    if certificate.state == Certificate.STATE_NOT_JOINED:
        return "refused: the host got the MySQL passwords, but did not join"
    if certificate.HasField("expire_time"):
        return f"valid until {time_text(certificate.expire_time)}"
    return "valid while the node belongs to primacy's group, or is joining it"


def token_lines(tokens: Sequence[pb.BearerToken]) -> list[Line]:
    rows = [(strong(token.holder), token.role, time_text(token.expire_time), _by(token.written)) for token in tokens]
    return _table(("NAME", "ROLE", "UNTIL", "CREATED"), rows, "There is no token.")


def role_lines(bindings: Sequence[pb.RoleBinding]) -> list[Line]:
    rows = [(strong(binding.principal), ", ".join(binding.roles), _by(binding.written)) for binding in bindings]
    return _table(("NAME", "ROLES", "SET"), rows, "No name has a role.")


def invitation_lines(tokens: Sequence[pb.JoinToken]) -> list[Line]:
    rows = [
        (
            strong(token.digest[:SHOWN_DIGITS]),
            _invited(token),
            f"redeemed for the key {token.key_id[:SHOWN_DIGITS]}" if token.key_id else "open",
            time_text(token.expire_time),
            token.written.owner,
        )
        for token in tokens
    ]
    return _table(("ID", "FOR", "STATE", "UNTIL", "BY"), rows, "There is no invitation.")


def cancellation_lines(tokens: Sequence[pb.JoinToken]) -> list[Line]:
    return [
        line(good("Cancelled"), f" the invitation {token.digest[:SHOWN_DIGITS]} for {_invited(token)}.", _left(token))
        for token in tokens
    ] or [line("There is no invitation.")]


def _left(token: pb.JoinToken) -> str:
    """Return what the cancellation of an invitation does not take back."""
    if not token.key_id:
        return ""
    if token.user:
        key = token.key_id[:SHOWN_DIGITS]
        return f" It was already redeemed: `primacy access certs revoke {key}` ends that certificate."
    return " It was already redeemed: unless that host has joined as a primacy node, rotate the MySQL passwords."


def _invited(token: pb.JoinToken) -> str:
    return f"{token.user} ({token.role})" if token.user else "a node"


def _by(written: pb.Written) -> str:
    return f"{time_text(written.write_time)} by {written.owner}"


def _table(heading: Sequence[str], rows: Sequence[Sequence[Cell]], when_empty: str) -> list[Line]:
    return columns([heading, *rows]) if rows else [line(when_empty)]
