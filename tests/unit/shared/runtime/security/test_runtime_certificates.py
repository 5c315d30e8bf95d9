"""A node renews its own certificate, and a certificate can carry a role."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509

from services.shared.runtime.security.certificates import NodeKeys, Signer, names_in, private_key

ISSUED = datetime(2030, 1, 1, tzinfo=UTC)


@pytest.mark.parametrize(
    ("age_days", "is_renewed"),
    [
        pytest.param(44, False, id="first-half"),
        pytest.param(46, True, id="second-half"),
        pytest.param(400, True, id="expired"),
        pytest.param(-1, True, id="issued-by-a-fast-clock"),
    ],
)
def test_certificate_is_renewed_with_its_key_and_names(tmp_path: Path, age_days: int, is_renewed: bool) -> None:
    keys, now = NodeKeys(tmp_path), ISSUED + timedelta(days=age_days)
    keys.signer_certificate.write_bytes(Signer.root_certificate(private_key(keys.signer_key), ISSUED))
    keys.issue("db-a", ("10.1.0.1", "fd00::1", "db-a.example.org"), ISSUED)
    before = x509.load_pem_x509_certificate(keys.certificate.read_bytes())
    assert keys.renew(now) is is_renewed
    after = x509.load_pem_x509_certificate(keys.certificate.read_bytes())
    assert after.not_valid_before_utc <= now < after.not_valid_after_utc - timedelta(days=45)
    assert (after.public_key(), names_in(after)) == (before.public_key(), names_in(before))
