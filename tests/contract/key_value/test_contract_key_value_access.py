"""Stores that let in only who they know: certificates, accounts and tokens, against the real servers."""

import shutil
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from copy import replace
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, Final

import grpc
import pytest
from kazoo.client import KazooClient
from kazoo.exceptions import NoAuthError
from kazoo.security import READ_ACL_UNSAFE, make_digest_acl

from lab.eventually import eventually
from lab.nodes.certificates import Authority, Certificate
from lab.stores import KINDS, StoreKind, StoreServer
from services.recovery.integrations.publish.etcd import message_class
from services.recovery.integrations.publish.key_value_entries import StoreAddress, Write
from services.recovery.integrations.publish.ports import KeyValueStore, StoreAccount, StoreUnavailable
from services.recovery.integrations.publish.stores import StoreAccess, open_store
from tests.support.company_network import trust_system_wide, web_proxy

KEY: Final = "mysql/master/shop"
VALUES: Final = {"": "db1:3306", "token": "7"}
PASSWORD: Final = "etcd-secret"
TOKEN: Final = "3d5a0c5e-0000-4000-8000-00000000000a"
TIMEOUT: Final = timedelta(seconds=5)


def kind_of(name: str) -> StoreKind:
    return next(each for each in KINDS if each.name == name)


@asynccontextmanager
async def opened(address: str, access: StoreAccess) -> AsyncIterator[KeyValueStore]:
    plain = StoreAddress.parse(address)
    store = open_store(replace(plain, tls=plain.product != "zookeeper"), access)
    try:
        yield store
    finally:
        await store.close()


async def takes_writes(store: KeyValueStore) -> bool:
    seen = await store.read(KEY)
    assert await store.write(KEY, Write(VALUES, seen.version, frozenset(seen.values)))
    return (await store.read(KEY)).values == VALUES


async def why_not(address: str, access: StoreAccess) -> str:
    async with opened(address, access) as store:
        with pytest.raises(StoreUnavailable) as refused:
            await store.read(KEY)
    return str(refused.value)


def etcd_by_tls(certificate: Certificate, root: Path, data: Path, ports: Sequence[int]) -> tuple[str, ...]:
    plain = kind_of("etcd").command(root, data, ports)
    urls = ("--listen-client-urls=", "--advertise-client-urls=")
    secured = (each.replace("http://", "https://") if each.startswith(urls) else each for each in plain)
    return (*secured, f"--cert-file={certificate.cert}", f"--key-file={certificate.key}")


async def demand_account(address: str, certificate: Certificate) -> None:
    """Let an etcd ask everybody for an account."""
    pair = message_class("AuthenticateRequest")  # Two texts, as the requests below are.
    credentials = grpc.ssl_channel_credentials(certificate.ca.read_bytes())
    async with grpc.aio.secure_channel(address.partition("://")[2], credentials) as channel:
        for method, first, second in (
            ("UserAdd", "root", PASSWORD),
            ("RoleAdd", "root", ""),
            ("UserGrantRole", "root", "root"),
            ("AuthEnable", "", ""),
        ):
            call: grpc.aio.UnaryUnaryMultiCallable[Any, bytes] = channel.unary_unary(
                f"/etcdserverpb.Auth/{method}", request_serializer=pair.SerializeToString
            )
            await call(pair(name=first, password=second), timeout=10)


async def test_etcd_by_tls_with_an_account(tmp_path: Path) -> None:
    certificate = Authority(tmp_path / "ours").issue("localhost")
    strangers = Authority(tmp_path / "theirs").issue("localhost")
    kind = replace(kind_of("etcd"), command=partial(etcd_by_tls, certificate))
    known = StoreAccess(TIMEOUT, certificate.ca, etcd_account=StoreAccount("root", lambda: PASSWORD))
    async with StoreServer(kind, tmp_path) as server, opened(server.address, known) as store:
        anonymous = replace(known, etcd_account=StoreAccount())
        async with opened(server.address, anonymous) as open_to_all:
            await eventually(partial(takes_writes, open_to_all), within=30, retry_on=StoreUnavailable)
        await demand_account(server.address, certificate)

        assert await takes_writes(store)
        assert "user name is empty" in await why_not(server.address, anonymous)
        wrong = replace(known, etcd_account=StoreAccount("root", lambda: "other-secret"))
        refusal = await why_not(server.address, wrong)
        assert "authentication failed" in refusal
        assert "other-secret" not in refusal
        assert "UNAVAILABLE" in await why_not(server.address, replace(known, ca_file=strangers.ca))

        server.kill()
        await server.start()  # It has forgotten whom it had let in.
        await eventually(partial(takes_writes, store), within=30, retry_on=StoreUnavailable)


def consul_by_tls(certificate: Certificate, root: Path, data: Path, ports: Sequence[int]) -> tuple[str, ...]:
    plain = kind_of("consul").command(root, data, ports)
    settings = (
        f"ports {{ http = -1 https = {ports[0]} }}",
        f'cert_file = "{certificate.cert}" key_file = "{certificate.key}" ca_file = "{certificate.ca}"',
        f'acl {{ enabled = true default_policy = "deny" tokens {{ master = "{TOKEN}" }} }}',
    )
    kept = (each for each in plain if not each.startswith("-http-port="))
    return (*kept, *(f"-hcl={each}" for each in settings))


async def test_consul_by_tls_with_a_token(tmp_path: Path) -> None:
    certificate = Authority(tmp_path / "ours").issue("localhost")
    strangers = Authority(tmp_path / "theirs").issue("localhost")
    kind = replace(kind_of("consul"), command=partial(consul_by_tls, certificate))
    known = StoreAccess(TIMEOUT, certificate.ca, consul_token=lambda: TOKEN)
    async with StoreServer(kind, tmp_path) as server, opened(server.address, known) as store:
        await eventually(partial(takes_writes, store), within=60, retry_on=StoreUnavailable)

        token = ""
        async with opened(server.address, replace(known, consul_token=lambda: token)) as anonymous:
            assert (await anonymous.read(KEY)).values == {}, "it shows what it may: nothing"
            with pytest.raises(StoreUnavailable, match="Permission denied"):
                await anonymous.write(KEY, Write(VALUES, 0))
            token = TOKEN
            assert await takes_writes(anonymous), "the token was rotated"
        assert "certificate verify failed" in await why_not(server.address, replace(known, ca_file=strangers.ca))


BY_TLS: Final = {"etcd": etcd_by_tls, "consul": consul_by_tls}


@pytest.mark.parametrize("product", BY_TLS)
async def test_store_that_the_system_trusts_is_reached_without_the_proxy(product, tmp_path, monkeypatch) -> None:
    certificate = Authority(tmp_path / "ours").issue("localhost")
    kind = replace(kind_of(product), command=partial(BY_TLS[product], certificate))
    access = StoreAccess(TIMEOUT, consul_token=lambda: TOKEN)
    async with StoreServer(kind, tmp_path) as server:
        trust_system_wide(monkeypatch, certificate.ca)
        async with opened(server.address, access) as store:
            await eventually(partial(takes_writes, store), within=30, retry_on=StoreUnavailable)
        async with web_proxy(monkeypatch) as proxy, opened(server.address, access) as store:
            assert await takes_writes(store)
    assert not proxy.requests


@pytest.mark.parametrize("product", BY_TLS)
async def test_store_that_demands_a_client_certificate(product, tmp_path) -> None:
    authority = Authority(tmp_path / "ours")
    certificate, valid = authority.issue("localhost"), authority.issue("primacy")
    own = authority.issue("expired", valid_for=-timedelta(days=1))
    demands = {
        "etcd": ("--client-cert-auth", f"--trusted-ca-file={certificate.ca}"),
        "consul": ("-hcl=verify_incoming_https = true",),
    }
    kind = replace(kind_of(product), command=lambda *where: (*BY_TLS[product](certificate, *where), *demands[product]))
    anonymous = StoreAccess(TIMEOUT, certificate.ca, consul_token=lambda: TOKEN)
    known = replace(anonymous, client_files=(own.cert, own.key))
    async with StoreServer(kind, tmp_path) as server, opened(server.address, known) as store:
        with pytest.raises(StoreUnavailable):
            await store.read(KEY)
        own.key.unlink()  # A renewal has begun.
        with pytest.raises(StoreUnavailable):
            await store.read(KEY)
        shutil.copyfile(valid.cert, own.cert)
        shutil.copyfile(valid.key, own.key)
        await eventually(partial(takes_writes, store), within=60, retry_on=StoreUnavailable)
        assert await why_not(server.address, anonymous)


@contextmanager
def zookeeper_client(address: str) -> Iterator[KazooClient]:
    client = KazooClient(address.partition("://")[2])
    client.start(30)
    try:
        yield client
    finally:
        client.stop()
        client.close()


async def test_zookeeper_with_a_read_only_root(tmp_path: Path) -> None:
    async with StoreServer(kind_of("zookeeper"), tmp_path) as server:
        with zookeeper_client(server.address) as administrator:
            administrator.create("/mysql")
            administrator.set_acls("/", READ_ACL_UNSAFE)
        async with opened(server.address, StoreAccess(TIMEOUT)) as store:
            assert await takes_writes(store)
            with pytest.raises(StoreUnavailable, match="no permission"):
                await store.write("elsewhere/shop", Write(VALUES, 0))


async def test_zookeeper_with_a_login(tmp_path: Path) -> None:
    password = "former-secret"
    known = StoreAccess(TIMEOUT, zookeeper_account=StoreAccount("primacy", lambda: password))
    async with StoreServer(kind_of("zookeeper"), tmp_path) as server, opened(server.address, known) as store:
        with zookeeper_client(server.address) as stranger:
            stranger.create("/mysql", acl=[*READ_ACL_UNSAFE, make_digest_acl("primacy", PASSWORD, all=True)])
            with pytest.raises(StoreUnavailable, match="no permission") as refused:
                await takes_writes(store)
            assert "secret" not in str(refused.value)
            password = PASSWORD
            assert await takes_writes(store)

            assert stranger.get(f"/{KEY}")[0] == b"db1:3306"
            with pytest.raises(NoAuthError):
                stranger.set(f"/{KEY}", b"evil:3306")
        async with opened(server.address, StoreAccess(TIMEOUT)) as anonymous:
            with pytest.raises(StoreUnavailable, match="no permission"):
                await takes_writes(anonymous)


async def test_zookeeper_that_returns_without_its_data_is_written_again(tmp_path: Path) -> None:
    """It refuses a client that has seen a later transaction, so a new one must take over."""
    plain = kind_of("zookeeper")

    def with_empty_disk(root: Path, data: Path, ports: Sequence[int]) -> tuple[str, ...]:
        shutil.rmtree(data / "data", ignore_errors=True)
        return plain.command(root, data, ports)

    kind = replace(plain, command=with_empty_disk)
    async with StoreServer(kind, tmp_path) as server, opened(server.address, StoreAccess(TIMEOUT)) as store:
        await eventually(partial(takes_writes, store), within=60, retry_on=StoreUnavailable)
        server.kill()
        await server.start()
        await eventually(partial(takes_writes, store), within=60, retry_on=StoreUnavailable)
