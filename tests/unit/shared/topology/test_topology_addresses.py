"""The spellings of IP addresses."""

import pytest

from services.shared.topology.key import plain_address


@pytest.mark.parametrize(
    ("text", "plain"),
    [("10.0.0.1", "10.0.0.1"), ("::ffff:10.0.0.1", "10.0.0.1"), ("fe80::1%eth0", "fe80::1"), ("0:0::1", "::1")],
)
def test_spellings_of_one_address_are_equal(text, plain):
    assert str(plain_address(text)) == plain
