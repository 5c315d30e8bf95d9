"""A real server whose keys change, as after a rebuild or when another one takes its address."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta

import pytest
from primacy.consensus.v1 import registry_pb2 as pb

from lab import Lab
from services.recovery.clients.server_keys import ServerKeys
from services.shared.mysql.access import tls_context
from services.shared.mysql.connect import ConnectionSettings, MysqlConnection
from services.shared.mysql.errors import AccessDenied
from services.shared.topology.convert import key_to_proto
from services.shared.topology.key import InstanceKey


async def never_written(server: InstanceKey, fingerprint: str) -> None:
    raise AssertionError


@pytest.mark.mysql
async def test_server_with_another_key_gets_no_password_until_its_pin_is_deleted() -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p")
        server, account = fleet.primary, fleet.credentials.management
        key = InstanceKey(server.host, server.port)
        plain = ConnectionSettings(account.user, account.password, read_timeout=timedelta(seconds=20))
        logins = [
            (replace(plain, tls=tls), ServerKeys(never_written))
            for tls in (None, tls_context(None, verify_names=False))
        ]

        async def log_in_uncached(settings: ConnectionSettings, pins: ServerKeys | None) -> None:
            await server.execute("FLUSH LOCAL PRIVILEGES")
            MysqlConnection.connect(key, replace(settings, pins=pins)).quit()

        for settings, pins in logins:
            with pytest.raises(AccessDenied, match="has not received the pinned keys"):
                await log_in_uncached(settings, pins)
            pins.apply(pb.WatchRegistryResponse(complete=True), first=True)
            await log_in_uncached(settings, None)
            MysqlConnection.connect(key, replace(settings, pins=pins)).quit()
            assert pins.is_pinned(key), "although the server had the password in its cache"
            await log_in_uncached(settings, pins)

        await server.shutdown()
        for file in server.data.glob("*.pem"):
            file.unlink()
        await server.start()
        keyless = pb.RegistryItem(server_key=pb.ServerKey(instance=key_to_proto(key), fingerprint="none"))
        for settings, pins in logins:
            with pytest.raises(AccessDenied, match=f"`primacy server key delete {key}`"):
                await log_in_uncached(settings, pins)
            pins.apply(pb.WatchRegistryResponse(changed=[keyless], complete=True), first=False)
            with pytest.raises(AccessDenied, match="has changed"):
                await log_in_uncached(settings, pins)
            pins.apply(pb.WatchRegistryResponse(removed=[keyless], complete=True), first=False)
            await log_in_uncached(settings, pins)
