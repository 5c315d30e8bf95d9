"""Derives the accepted signers and the valid certificates from the items about trust and the membership. Pure.

A signer counts while its node is a member, and before that while the invitation that it has redeemed lasts. The entry
that removes the member also revokes the key, so that neither a new invitation nor a reused id can bring it back.
"""

from collections.abc import Collection, Iterator

from primacy.consensus.v1 import access_pb2, registry_pb2, state_pb2

from services.consensus.core.state.commands import Origin, PutItem
from services.consensus.core.state.registry import Registry
from services.shared.runtime.security.roles import ROLE_URI, Role, carried, typed

_State = access_pb2.Certificate


def revocations_of(registry: Registry, member_ids: Collection[int], reason: str) -> Iterator[PutItem]:
    """Yield the commands that revoke the signers of some members."""
    for signer in registry.all("signer"):
        if signer.value.member_id in member_ids and registry.get("revocation", signer.key) is None:
            # Every member encodes this message; one string has the same bytes in every version of protobuf.
            data = registry_pb2.Revocation(key_id=signer.key).SerializeToString()
            yield PutItem(Origin(owner="consensus", reason=reason), "revocation", signer.key, data)


def trusted_signers(registry: Registry, member_ids: Collection[int]) -> dict[str, registry_pb2.NodeSigner]:
    """Return the accepted signers, by key id."""
    joining = {token.value.key_id for token in registry.all("join_token") if not token.value.user}
    return {
        signer.key: signer.value
        for signer in registry.all("signer")
        if (signer.value.member_id in member_ids or signer.key in joining)
        and registry.get("revocation", signer.key) is None
    }


def trust_state(registry: Registry, member_ids: Collection[int], revision: int) -> state_pb2.TrustState:
    """Return what services need to decide about callers."""
    signers = trusted_signers(registry, member_ids)
    return state_pb2.TrustState(
        revision=revision,
        role_bindings=[binding.value for binding in registry.all("role_binding")],
        bearer_tokens=[token.value for token in registry.all("bearer_token")],
        signers=signers.values(),
        former_signer_key_ids=[signer.key for signer in registry.all("signer") if signer.key not in signers],
        certificates=[item.value for item in registry.all("certificate") if item.value.issuer_key_id not in signers],
        revoked_key_ids=[revocation.key for revocation in registry.all("revocation")],
    )


def certificates(registry: Registry, member_ids: Collection[int]) -> list[access_pb2.Certificate]:
    """Return all certificates that the group has issued or revoked."""
    trusted, listed = trusted_signers(registry, member_ids), {}
    for item in registry.all("signer"):
        state = _State.STATE_VALID if item.key in trusted else _State.STATE_NOT_JOINED
        listed[item.key] = access_pb2.Certificate(
            key_id=item.key, names=[item.value.node], role=Role.NODE.word, state=state, issued=item.value.written
        )
    for item in registry.all("certificate"):
        issuer = registry.get("signer", item.value.issuer_key_id)
        listed[item.key] = access_pb2.Certificate(
            key_id=item.key,
            names=[name for name in item.value.names if not name.startswith(ROLE_URI)],
            role=", ".join(map(str, carried(map(typed, item.value.names)))),
            issuer="" if issuer is None else issuer.value.node,
            expire_time=item.value.expire_time,
            state=_State.STATE_VALID,
            issued=item.value.written,
        )
    for item in registry.all("revocation"):
        foreign = access_pb2.Certificate(key_id=item.key, names=filter(None, [item.value.holder]))
        revoked = access_pb2.Certificate(state=_State.STATE_REVOKED, revoked=item.value.written)
        listed.setdefault(item.key, foreign).MergeFrom(revoked)
    return list(listed.values())


def key_refusal(registry: Registry, key_id: str, names: Collection[str]) -> str:
    """Return why a key gets no certificate with these names (none = that of a signer); empty = it does.

    There is one record per key, which therefore has to describe all certificates for that key.
    """
    if registry.get("revocation", key_id) is not None:
        return "it was revoked"
    issued = registry.get("certificate", key_id)
    if (issued is not None and set(issued.value.names) != set(names)) or (names and registry.get("signer", key_id)):
        return "it has a certificate with other names or another role"
    return ""
