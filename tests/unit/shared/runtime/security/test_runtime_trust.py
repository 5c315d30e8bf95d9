"""Which certificates a node accepts, and with which role."""

from collections.abc import Sequence
from datetime import timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from primacy.consensus.v1.state_pb2 import TrustState

from lab.nodes.certificates import bearer_token, trust_state
from services.shared.runtime.clock import utc_now
from services.shared.runtime.security.callers import CallerCredentials
from services.shared.runtime.security.certificates import PrivateKey, Signer, key_id, names_in, new_key, signer_record
from services.shared.runtime.security.identification import Identity
from services.shared.runtime.security.issuers import GroupIssuers, OwnCertificates
from services.shared.runtime.security.roles import Grant, Role
from services.shared.runtime.security.trust import CertificateRefused, Trust

NOW = utc_now()
ADMIN = f"cert:{Grant(Role.ADMIN).uri}"


@pytest.mark.parametrize(
    ("names", "role"),
    [
        pytest.param({"cert:ann"}, Role.ADMIN, id="by-name"),
        pytest.param({"cert:x", "cert:bob.ops.example"}, Role.OPERATOR, id="by-pattern"),
        pytest.param({"cert:bob.ops.example", ADMIN}, Role.ADMIN, id="the-highest"),
        pytest.param({"cert:db-a"}, Role.NODE, id="node-of-a-pki-without-roles"),
        pytest.param({"cert:db-a", "cert:primacy:role:viewer"}, Role.VIEWER, id="user-with-the-name-of-a-node"),
        pytest.param({"cert:ann", "cert:primacy:role:agent"}, Role.AGENT, id="agent-with-the-name-of-an-admin"),
        pytest.param({"cert:a.ops.example", "cert:primacy:role:router"}, Role.VIEWER, id="router-that-a-pattern-names"),
        pytest.param({"cert:mallory"}, Role.VIEWER, id="node-only-by-certificate"),
        pytest.param({"cert:somebody"}, Role.VIEWER, id="without-a-role"),
        pytest.param({"unix:ann"}, Role.VIEWER, id="of-another-kind"),
        pytest.param({"cert:unix:eve"}, Role.VIEWER, id="that-pretends-another-kind"),
        pytest.param({"user:primacy:role:admin", "cert:primacy:role:unknown"}, Role.VIEWER, id="that-pretends-a-role"),
        pytest.param({"unix:eve"}, Role.OPERATOR, id="of-a-unix-user"),
        pytest.param(set(), Role.VIEWER, id="without-a-name"),
    ],
)
def test_caller_has_the_role_of_its_names(names: set[str], role: Role) -> None:
    roles = {"cert:ann": "admin", "cert:*.ops.example": "operator", "unix:eve": "operator", "cert:mallory": "node"}
    trust = Trust(trust_state(roles), None, ["db-*"])
    assert trust.caller_of(CallerCredentials(Identity("any", frozenset(names))), NOW).role is role


def test_clusters_of_a_certificate_and_of_a_token_add_up() -> None:
    trust = Trust(trust_state({}, bearer_token("ci", "operator@shop*", "secret")), None, ())
    identity = Identity("cert:bob", frozenset({f"cert:{Grant(Role.OPERATOR, 'shop [ab]*').uri}"}))
    caller = trust.caller_of(CallerCredentials(identity, token="secret"), NOW)
    assert (caller.name, caller.role, caller.clusters) == ("token:ci", Role.VIEWER, ("shop [ab]*", "shop*"))


@pytest.mark.parametrize(
    ("identity", "token_role", "name"),
    [
        (Identity("unix:root", own=True), "viewer", "unix:root"),
        (Identity("unix:root", own=True), "admin", "token:ci"),
        (Identity("unix:eve", frozenset({"unix:eve"})), "viewer", "unix:eve"),
        (Identity("unix:eve", frozenset({"unix:eve"})), "operator@shop", "unix:eve"),
        (Identity("unix:eve", frozenset({"unix:eve"})), "operator", "token:ci"),
        (Identity("cert:ann", frozenset({ADMIN})), "operator", "cert:ann"),
        (Identity("unix:bob", frozenset({"unix:bob"})), "viewer", "token:ci"),
    ],
)
def test_caller_is_named_by_a_token_unless_its_other_credential_may_change_more(
    identity: Identity, token_role: str, name: str
) -> None:
    trust = Trust(trust_state({"unix:eve": "operator"}, bearer_token("ci", token_role, "secret")), None, ())
    assert trust.caller_of(CallerCredentials(identity, token="secret"), NOW).name == name


def root() -> Signer:
    key = new_key()
    return Signer(key, x509.load_pem_x509_certificates(Signer.root_certificate(key, NOW)))


def admitted_by(signer: Signer, key: PrivateKey | None = None) -> Signer:
    key = key or new_key()
    return Signer(key, x509.load_pem_x509_certificates(signer.sign_signer(key.public_key(), NOW)))


def signed(signer: Signer, name: str = "db-c", role: Role = Role.NODE, key: PrivateKey | None = None) -> bytes:
    return signer.sign(name, (key or new_key()).public_key(), NOW, timedelta(days=1), (), Grant(role))


def id_of(signer: Signer) -> str:
    return key_id(signer.key.public_key())


# The founder has admitted the stolen node, and that one the member. Both were removed; this node is the fourth.
FOUNDER, FOREIGN = root(), root()
STOLEN = admitted_by(FOUNDER)
MEMBER, OWN = admitted_by(STOLEN), admitted_by(FOUNDER)
ANN_KEY, EVE_KEY = new_key(), new_key()
ANN = signed(STOLEN, "ann", Role.VIEWER, ANN_KEY)
STATE = TrustState(
    signers=[signer_record(MEMBER.chain[0].public_bytes(Encoding.PEM), "db-c", 3)],
    former_signer_key_ids=[id_of(FOUNDER), id_of(STOLEN)],
    certificates=[STOLEN.record(ANN)],
    revoked_key_ids=[key_id(EVE_KEY.public_key())],
)


def is_accepted(
    chain: bytes, *, follows_chains: bool, state: TrustState = STATE, own: Sequence[x509.Certificate] = OWN.chain
) -> bool:
    files = OwnCertificates("", own, [*FOUNDER.chain, *FOREIGN.chain])
    trust = Trust(state, GroupIssuers(state, files, follows_chains=follows_chains), ())
    leaf, *others = x509.load_pem_x509_certificates(chain)
    pem = b"".join(issuer.public_bytes(Encoding.PEM) for issuer in others)
    identity = Identity(f"cert:{names_in(leaf)[0]}", certificate=leaf.public_bytes(Encoding.PEM), chain=pem)
    credentials = CallerCredentials(identity, "10.0.0.9:1")
    try:
        trust.caller_of(credentials, NOW)
    except CertificateRefused:
        assert trust.sender_of(credentials, NOW).name == "refused:10.0.0.9", "the name in it is not blamed"
        return False
    return True


def through_a_user() -> bytes:
    """Return a chain in which the certificate of a user stands as that of a signer."""
    key = new_key()
    return signed(Signer(key, x509.load_pem_x509_certificates(signed(MEMBER, "bob", Role.VIEWER, key))))


@pytest.mark.parametrize(
    ("chain", "by_api", "by_peers"),
    [
        pytest.param(signed(MEMBER), True, True, id="of-a-member-that-the-stolen-node-admitted"),
        pytest.param(signed(OWN), True, True, id="of-this-node"),
        pytest.param(signed(FOREIGN), True, True, id="of-a-further-authority"),
        pytest.param(ANN, True, True, id="on-the-record"),
        pytest.param(signed(admitted_by(MEMBER)), False, True, id="of-a-node-that-joined-unseen"),
        pytest.param(signed(MEMBER, "eve", Role.VIEWER, EVE_KEY), False, False, id="revoked"),
        pytest.param(signed(STOLEN), False, False, id="of-the-stolen-node"),
        pytest.param(signed(FOUNDER), False, False, id="of-the-root"),
        pytest.param(signed(admitted_by(STOLEN)), False, False, id="through-a-new-signer"),
        pytest.param(signed(admitted_by(admitted_by(FOUNDER))), False, False, id="through-two-new-signers"),
        pytest.param(signed(Signer(STOLEN.key, MEMBER.chain)), False, False, id="with-the-issuer-name-of-a-member"),
        pytest.param(signed(Signer(STOLEN.key, FOREIGN.chain)), False, False, id="with-that-of-the-authority"),
        pytest.param(signed(admitted_by(MEMBER, STOLEN.key)), False, False, id="of-the-stolen-key-admitted-again"),
        pytest.param(signed(STOLEN, "ann", Role.ADMIN, ANN_KEY), False, False, id="on-the-record-with-another-role"),
        pytest.param(signed(STOLEN, "ann", Role.VIEWER), False, False, id="on-the-record-with-another-key"),
        pytest.param(through_a_user(), False, False, id="through-a-user"),
    ],
)
def test_only_what_a_member_signed_or_the_group_recorded_is_accepted(
    chain: bytes, by_api: bool, by_peers: bool
) -> None:
    assert (is_accepted(chain, follows_chains=False), is_accepted(chain, follows_chains=True)) == (by_api, by_peers)


def test_node_with_a_signer_but_no_state_trusts_no_chain_to_the_root() -> None:
    assert not is_accepted(signed(FOUNDER), follows_chains=True, state=TrustState())
    assert is_accepted(signed(STOLEN), follows_chains=False, state=TrustState(), own=()), "another PKI"


def test_record_of_a_signer_counts_only_for_its_own_key() -> None:
    further = admitted_by(STOLEN)
    record = signer_record(further.chain[0].public_bytes(Encoding.PEM), "db-c", 3)
    record.key_id = id_of(MEMBER)
    assert not is_accepted(signed(further), follows_chains=False, state=TrustState(signers=[record]))
