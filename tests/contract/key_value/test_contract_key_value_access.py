"""Stores that let in only who they know: certificates, accounts and tokens, against the real servers."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, Final

import grpc
import pytest

from lab.eventually import eventually
from lab.nodes.certificates import Authority, Certificate
from lab.stores import KINDS, StoreKind, StoreServer
from services.recovery.integrations.publish.etcd import EtcdAccount, message_class
from services.recovery.integrations.publish.key_value_entries import StoreAddress, Write
from services.recovery.integrations.publish.ports import KeyValueStore, StoreUnavailable
from services.recovery.integrations.publish.stores import StoreAccess, open_store

KEY: Final = "mysql/master/shop"
VALUES: Final = {"": "db1:3306", "token": "7"}
PASSWORD: Final = "etcd-secret"
TOKEN: Final = "3d5a0c5e-0000-4000-8000-00000000000a"
TIMEOUT: Final = timedelta(seconds=5)


def kind_of(name: str) -> StoreKind:
    return next(each for each in KINDS if each.name == name)


@asynccontextmanager
async def opened(address: str, access: StoreAccess) -> AsyncIterator[KeyValueStore]:
    store = open_store(StoreAddress.parse(address.replace("://", "+tls://")), access)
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
    known = StoreAccess(TIMEOUT, certificate.ca, etcd_account=EtcdAccount("root", lambda: PASSWORD))
    async with StoreServer(kind, tmp_path) as server, opened(server.address, known) as store:
        anonymous = replace(known, etcd_account=EtcdAccount())
        async with opened(server.address, anonymous) as open_to_all:
            await eventually(partial(takes_writes, open_to_all), within=30, retry_on=StoreUnavailable)
        await demand_account(server.address, certificate)

        assert await takes_writes(store)
        assert "user name is empty" in await why_not(server.address, anonymous)
        wrong = replace(known, etcd_account=EtcdAccount("root", lambda: "other-secret"))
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
