"""Host patterns with wildcards, as `allow_instances` takes them."""

import pytest

from services.shared.registry.policy import Policy, invalid_fields, require_supported, stored_policy
from services.shared.runtime.errors import UpgradeUnfinished
from services.shared.topology.key import InstanceKey

HOSTS = ("backup-1.example.org", "backup-22.example.org", "backup.example.org", "db1.example.org", "db1.example.org.eu")


@pytest.mark.parametrize(
    ("pattern", "matched"),
    [
        ("backup-*.example.org", HOSTS[:3]),  # The third one is what it matches as a regular expression.
        ("Backup-?.example.org", (HOSTS[0], HOSTS[2])),
        ("*.example.org", HOSTS[:4]),
        ("*-[!2].example.org:3306", HOSTS[:1]),
        ("db1.*eu", HOSTS[4:]),
        (r"^backup-\d+\.", HOSTS[:2]),
    ],
)
def test_wildcards_match_whole_names_and_expressions_keep_their_matches(pattern, matched):
    assert not list(invalid_fields(stored_policy(promotion_ignore_hosts=(pattern,))))
    policy = Policy(promotion_ignore_hosts=(pattern,))
    assert tuple(host for host in HOSTS if policy.ignores(InstanceKey(host, 3306))) == matched


def test_pattern_that_an_earlier_release_cannot_parse_waits_for_the_upgrade():
    require_supported(stored_policy(promotion_ignore_hosts=("backup-*", "10.1.0.0/16", "fd00::/8")), 4)
    with pytest.raises(UpgradeUnfinished):
        require_supported(stored_policy(promotion_ignore_hosts=("db1,*.example.org",)), 4)
