"""Which signers are accepted, and what a node may record."""

import uuid
from datetime import timedelta
from typing import Any

import pytest
from cryptography import x509
from primacy.consensus.v1 import registry_pb2 as pb
from primacy.consensus.v1 import state_pb2

from services.consensus.api.registry_requests import KINDS, put_from_request, record_from_request, redeem_from_request
from services.consensus.core.raft.model import Configuration, RaftMember, configuration_of
from services.consensus.core.state.commands import Command, Origin
from services.consensus.core.state.machine import Machine
from services.consensus.core.state.registry import Item
from services.consensus.core.state.trust import key_refusal, trusted_signers
from services.shared.runtime.clock import utc_now
from services.shared.runtime.errors import InvalidField
from services.shared.runtime.security.certificates import Signer, key_id, new_key, signer_record
from services.shared.runtime.security.roles import Grant
from services.shared.runtime.security.trust import member_id_of

KEY, DIGEST = "ab" * 32, "cd" * 32
MEMBER_ID = member_id_of(KEY)
HOUR_MS = 3_600_000


def apply(machine: Machine, command: Command | Configuration | None, now_ms: int = 1) -> object:
    return machine.apply(machine.mark.applied_index + 1, 1, now_ms, command).result


def invite(machine: Machine) -> Item:
    request = state_pb2.CreateJoinTokenRequest(request_id=str(uuid.uuid4()), owner="root", digest=DIGEST)
    token = apply(machine, put_from_request(KINDS["join_token"], request))
    assert isinstance(token, Item)
    return token


def redemption(signer: pb.NodeSigner) -> state_pb2.RedeemJoinTokenRequest:
    return state_pb2.RedeemJoinTokenRequest(request_id=str(uuid.uuid4()), digest=DIGEST, key_id=KEY, signer=signer)


def joining() -> Machine:
    machine, signer = Machine(), pb.NodeSigner(key_id=KEY, member_id=MEMBER_ID)
    apply(machine, redeem_from_request(redemption(signer), invite(machine)))
    apply(machine, record_from_request(signer, Origin(str(uuid.uuid4()), "root")))
    return machine


def is_trusted(machine: Machine) -> bool:
    return KEY in trusted_signers(machine.registry, machine.mark.configuration.ids)


@pytest.mark.parametrize("joins", [True, False])
def test_signer_outlasts_its_invitation_only_as_a_member(joins: bool) -> None:
    machine = joining()
    assert is_trusted(machine)
    apply(machine, configuration_of([RaftMember(1), RaftMember(MEMBER_ID if joins else 2)]))
    apply(machine, None, now_ms=2 * HOUR_MS)
    assert is_trusted(machine) is joins


def test_neither_its_invitation_nor_its_id_brings_a_removed_signer_back() -> None:
    machine = joining()
    for member_ids in ((1, MEMBER_ID), (1,), (1, MEMBER_ID)):
        apply(machine, configuration_of(map(RaftMember, member_ids)))
    for state in (machine, Machine(machine.mark, machine.tables())):
        assert not is_trusted(state)
        assert key_refusal(state.registry, KEY, ()) == "it was revoked"


@pytest.mark.parametrize(
    "signer", [pb.NodeSigner(key_id=KEY, member_id=1), pb.NodeSigner(key_id=DIGEST, member_id=MEMBER_ID)]
)
def test_signer_cannot_be_attached_to_another_member(signer: pb.NodeSigner) -> None:
    with pytest.raises(InvalidField, match="signer"):
        redeem_from_request(redemption(signer), invite(Machine()))


@pytest.mark.parametrize("roles", [[], ["node"], ["viewer", "node"]])
def test_no_certificate_of_a_node_outlasts_its_signer(roles: list[str]) -> None:
    certificate = pb.IssuedCertificate(key_id=KEY, names=["db-a", *(f"primacy:role:{role}" for role in roles)])
    with pytest.raises(InvalidField, match="role of a user"):
        record_from_request(certificate, Origin())


def test_what_a_node_signs_can_be_recorded() -> None:
    root, key, now = new_key(), new_key().public_key(), utc_now()
    signer = Signer(root, x509.load_pem_x509_certificates(Signer.root_certificate(root, now)))
    user = signer.sign("ann", key, now, timedelta(days=1), (), Grant.parse("operator@shop [ab]*"))
    records = [{"certificate": signer.record(chain)} for chain in (user, signer.sign_agent(["db1", "::1"], key, now))]
    issued: list[dict[str, Any]] = [
        *records,
        {"signer": signer_record(signer.sign_signer(key, now), "db-b", member_id_of(key_id(key)))},
    ]
    for fields in issued:
        request = state_pb2.RedeemJoinTokenRequest(request_id=str(uuid.uuid4()), key_id=key_id(key), **fields)
        machine = Machine()
        assert isinstance(apply(machine, redeem_from_request(request, invite(machine))), Item)
        assert isinstance(apply(machine, record_from_request(next(iter(fields.values())), Origin())), Item)
