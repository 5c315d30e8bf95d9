"""A real server whose keys change, as after a rebuild or when another one takes its address."""

import asyncio
from contextlib import closing
from copy import replace
from datetime import timedelta
from pathlib import Path

import pytest
from primacy.consensus.v1 import registry_pb2 as pb

from lab import Flavor, Lab, LabInstance
from lab.packages import PackageSource
from lab.stores import find_program
from services.shared.group.server_keys import ServerKeys
from services.shared.mysql.access import tls_context
from services.shared.mysql.account_sql import set_password_statements
from services.shared.mysql.connect import ConnectionSettings, MysqlConnection
from services.shared.mysql.dialect import MASK, Statement
from services.shared.mysql.errors import AccessDenied, KeyRefused, MysqlError
from services.shared.mysql.shared_secret import protect, require_genuine
from services.shared.topology.convert import key_to_proto
from services.shared.topology.key import InstanceKey
from tests.support.recovery.connections import is_encrypted, with_defaults
from tests.support.server_certificates import (
    certificate_of,
    delete_keys,
    restart_with_certificate,
    rsa_key_of,
    write_certificate,
)

PLUGINS = PackageSource("MariaDB plugins", "bookworm", ("mariadb-server",), "10.11.")


@pytest.mark.mysql
async def test_server_with_another_key_gets_no_password_until_its_pin_is_deleted() -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p")
        server, account = fleet.primary, fleet.credentials.management
        key = InstanceKey(server.host, server.port)
        plain = ConnectionSettings(account.user, account.password, read_timeout=timedelta(seconds=20))
        logins = [(replace(plain, tls=tls), ServerKeys()) for tls in (None, tls_context(None, verify_names=False))]

        async def log_in_uncached(settings: ConnectionSettings, pins: ServerKeys | None) -> None:
            await server.execute("FLUSH LOCAL PRIVILEGES")
            MysqlConnection.connect(key, replace(settings, pins=pins)).quit()

        for settings, pins in logins:
            with pytest.raises(AccessDenied, match="has not received the pinned keys"):
                await log_in_uncached(settings, pins)
            pins.apply(pb.WatchRegistryResponse(complete=True), first=True)
            await log_in_uncached(settings, None)
            MysqlConnection.connect(key, replace(settings, pins=pins)).quit()
            assert pins.pin_of(key), "although the server had the password in its cache"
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


def pin_of(server: LabInstance, settings: ConnectionSettings) -> str:
    return settings.pins.pin_of(InstanceKey(server.host, server.port))


@pytest.mark.mysql
async def test_pinned_rsa_key_outlasts_the_upgrade_to_tls_and_each_new_certificate(tmp_path: Path) -> None:
    async with Lab() as lab:
        server = (await lab.deploy("p")).primary
        settings = with_defaults(server, tmp_path, rsa_key_of(server))
        assert is_encrypted(server, settings), "the password is not in the server's cache yet"
        converted = f"{certificate_of(server)} {rsa_key_of(server)}"
        assert pin_of(server, settings) == converted

        await restart_with_certificate(server, valid_for=timedelta(days=-1))
        assert is_encrypted(server, settings)
        await restart_with_certificate(server, "--require-secure-transport=ON")
        assert is_encrypted(server, settings)
        await server.execute(
            "SET GLOBAL require_secure_transport = OFF", f"ALTER USER {settings.user} REQUIRE SSL", "FLUSH PRIVILEGES"
        )
        assert is_encrypted(server, settings)
        await server.execute("FLUSH PRIVILEGES")
        with pytest.raises(AccessDenied, match="1045"):
            is_encrypted(server, replace(settings, password="wrong", read_password=None))
        assert is_encrypted(
            server, with_defaults(server, tmp_path, mysql_server_key_file=server.data / "public_key.pem")
        )

        await server.shutdown()
        delete_keys(server)
        await server.start()
        for pin in (converted, *converted.split(), "none"):
            with pytest.raises(KeyRefused, match="has changed"):
                is_encrypted(server, with_defaults(server, tmp_path, pin))


@pytest.mark.mariadb
async def test_server_that_has_offered_tls_is_refused_without_it(tmp_path: Path) -> None:
    async with Lab() as lab:
        server = (await lab.deploy("p", flavor=Flavor.MARIADB)).primary
        settings = with_defaults(server, tmp_path)
        assert (is_encrypted(server, settings), pin_of(server, settings)) == (False, "none")
        await restart_with_certificate(server)
        assert (is_encrypted(server, settings), pin_of(server, settings)) == (True, f"{certificate_of(server)} none")
        await restart_with_certificate(server, valid_for=timedelta(days=-1))
        assert is_encrypted(server, settings)
        await server.restart()
        with pytest.raises(KeyRefused, match=f"no longer offers TLS.*`primacy server key delete {server.endpoint}`"):
            is_encrypted(server, settings)
        assert not is_encrypted(server, with_defaults(server, tmp_path, pin_of(server, settings), mysql_tls="off"))


@pytest.mark.mysql
async def test_server_with_only_old_tls_is_used_without_it(tmp_path: Path) -> None:
    async with Lab() as lab:
        server = (await lab.deploy("p", version="5.7.20")).primary
        await server.shutdown()
        await server.start(*write_certificate(server.data))
        assert await server.variable("have_ssl") == "YES"
        settings, failed_before = with_defaults(server, tmp_path), int(await server.status("Aborted_connects"))
        assert not any(is_encrypted(server, settings) for _ in range(3))
        assert int(await server.status("Aborted_connects")) - failed_before == 2, "only at the first login"
        with pytest.raises(KeyRefused, match="no longer offers TLS"):
            is_encrypted(server, with_defaults(server, tmp_path, "tls:0"))
        with pytest.raises(MysqlError):
            is_encrypted(server, with_defaults(server, tmp_path, mysql_tls="required"))


@pytest.mark.mariadb
async def test_account_with_ed25519_logs_in(tmp_path: Path) -> None:
    async with Lab() as lab:
        options = [f"--plugin-dir={await asyncio.to_thread(find_program, PLUGINS)}/usr/lib/mysql/plugin"]
        server = (await lab.deploy("p", flavor=Flavor.MARIADB, version="10.11", options=options)).primary
        settings = with_defaults(server, tmp_path)
        await server.execute(
            "INSTALL SONAME 'auth_ed25519'",
            f"ALTER USER {settings.user} IDENTIFIED VIA ed25519 USING PASSWORD('{settings.password}')",
        )
        assert not is_encrypted(server, settings)
        with pytest.raises(AccessDenied, match="1045"):
            is_encrypted(server, replace(settings, password="wrong", read_password=None))
        with closing(session_of(server, with_defaults(server, tmp_path, "rsa:0"))) as session:
            require_genuine(session, [settings.password])


def session_of(server: LabInstance, settings: ConnectionSettings) -> MysqlConnection:
    return MysqlConnection.connect(InstanceKey(server.host, server.port), settings)


@pytest.mark.parametrize(
    "flavor", [pytest.param(flavor, marks=getattr(pytest.mark, flavor.value), id=flavor.value) for flavor in Flavor]
)
async def test_server_with_another_certificate_must_know_the_hash(flavor: Flavor, tmp_path: Path) -> None:
    async with Lab() as lab:
        server = (await lab.deploy("p", flavor=flavor)).primary
        await restart_with_certificate(server)
        settings = with_defaults(server, tmp_path)
        assert is_encrypted(server, settings)
        await restart_with_certificate(server)
        with closing(session_of(server, settings)) as session:
            await server.execute(*set_password_statements(settings.user, "next", retain_current=True))
            assert not session.has_known_certificate
            for password in (settings.password, "next"):
                require_genuine(session, [password])
            # A false server accepts any login, so it has no account with the password.
            await server.execute(*set_password_statements(settings.user, "other", retain_current=False))
            with pytest.raises(KeyRefused, match="no password was sent"):
                protect(session, Statement(f"CLONE INSTANCE FROM a@b:1 IDENTIFIED BY {MASK}", "x"), [settings.password])


@pytest.mark.mariadb
@pytest.mark.parametrize("secret", ["plain-secret", "it's \\ 16 bytes!", "pässwörd-secret"])
async def test_mariadb_without_tls_gets_an_encrypted_password(secret: str, tmp_path: Path) -> None:
    async with Lab() as lab:
        server = (await lab.deploy("p", flavor=Flavor.MARIADB)).primary
        settings = with_defaults(server, tmp_path)
        with closing(session_of(server, settings)) as session:
            change = Statement(f"CHANGE MASTER TO MASTER_HOST = 'db''1', MASTER_PASSWORD = {MASK}", secret)
            sql = protect(session, change, [settings.password])
            session.query(sql)
        assert secret[-6:] not in sql
        assert secret in (server.data / "master.info").read_text().splitlines()
