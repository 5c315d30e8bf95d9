"""A new channel gets TLS only if no later promotion would break it."""

import pytest

from services.recovery.core.model.servers.replicate_from import why_not_replicate_from, with_tls_if_offered
from services.shared.topology.channel import ChannelSettings, ReplicationChannel, TlsProfile
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import Flavor

SOURCE, REPLICA = InstanceKey("db1", 3306), InstanceKey("db2", 3306)
VERIFYING = ChannelSettings(user="repl", tls_profile=TlsProfile(verify_server_certificate=True))


@pytest.mark.parametrize(
    ("offers", "gets_tls"),
    [((True, True), True), ((True, None), True), ((True, False), False), ((None, None), False), ((), False)],
)
def test_new_channel_has_tls_if_every_known_member_has(offers, gets_tls) -> None:
    members = [Instance(SOURCE, has_tls=has_tls) for has_tls in offers]
    channel = with_tls_if_offered(ReplicationChannel(SOURCE, settings=VERIFYING), members)
    assert (channel.tls, channel.settings) == (gets_tls, ChannelSettings(user="repl") if gets_tls else VERIFYING)


def test_new_channel_of_mariadb_has_tls_as_soon_as_any_member_has() -> None:
    members = [Instance(SOURCE, flavor=Flavor.MARIADB, has_tls=has_tls) for has_tls in (False, True)]
    assert with_tls_if_offered(ReplicationChannel(SOURCE), members).tls
    assert not with_tls_if_offered(ReplicationChannel(SOURCE), members[:1]).tls


def test_template_with_tls_keeps_its_verification() -> None:
    template = ReplicationChannel(SOURCE, tls=True, settings=VERIFYING)
    assert with_tls_if_offered(template, [Instance(SOURCE, has_tls=True)]) == template


@pytest.mark.parametrize(
    ("flavor", "version", "is_refused"),
    [(Flavor.MYSQL, "8.4.2", True), (Flavor.MYSQL, "5.7.20", False), (Flavor.MARIADB, "10.11.9", False)],
)
def test_mysql_channel_with_tls_cannot_follow_a_server_without_a_certificate(flavor, version, is_refused) -> None:
    source = Instance(SOURCE, flavor=flavor, version=version, log_bin=True, has_tls=False)
    channels = (ReplicationChannel(InstanceKey("db0", 3306), tls=True),)
    replica = Instance(REPLICA, flavor=flavor, version=version, channels=channels, has_tls=True)
    assert ("has no certificate" in why_not_replicate_from(replica, source)) is is_refused
