"""ZooKeeper as a `KeyValueStore`: a write is one transaction (ZooKeeper 3.4 or later).

The value of the alias itself is the data of a node, the others are its children. After a lost connection, the client
looks for another server; until then every call fails immediately. If it finds none, the next call starts a new client.
"""

import contextlib
import logging
from datetime import timedelta
from typing import Any, Final

from kazoo.client import KazooClient, TransactionRequest
from kazoo.exceptions import (
    BadVersionError,
    KazooException,
    NoAuthError,
    NodeExistsError,
    NoNodeError,
    RolledBackError,
    RuntimeInconsistency,
)
from kazoo.handlers.threading import KazooTimeoutError
from kazoo.protocol.states import KeeperState
from kazoo.security import CREATOR_ALL_ACL, READ_ACL_UNSAFE

from services.recovery.integrations.publish.key_value_entries import ENDPOINT, TOKEN, StoredEntries, Write, key_of
from services.recovery.integrations.publish.ports import ClientThread, StoreAccount, StoreUnavailable

_CONNECT_SHARE: Final = 0.8
"""Share of a call's timeout that the first connection may use."""
_RECONNECTION: Final = {"max_tries": 3, "delay": 0.1}
"""By default, kazoo doubles its pauses up to an hour. It also insists on its last transaction, which an ensemble that
was restored from a backup never reaches."""
_GIVEN_UP: Final = (KeeperState.CLOSED, KeeperState.AUTH_FAILED)
_ROLLED_BACK: Final = (BadVersionError, NodeExistsError, NoNodeError, RolledBackError, RuntimeInconsistency)
"""Results in a transaction that another writer has overtaken."""

_quiet = logging.getLogger("services.recovery.integrations.publish.zookeeper.client")
_quiet.setLevel(logging.CRITICAL)  # The publisher logs connection problems once; the client would log every attempt.


class ZookeeperStore:
    """One ZooKeeper ensemble."""

    def __init__(self, name: str, hosts: str, timeout: timedelta, account: StoreAccount) -> None:
        """Create the client.

        Args:
            hosts: `host:port` of its members, separated by commas.
            timeout: Timeout of each call, including the connection.
            account: A user of the scheme `digest`. Only it may change the nodes that it creates; all may read them.
        """
        self.name = name
        self._timeout_s = timeout.total_seconds()
        self._thread = ClientThread(name, timeout)
        self._hosts = hosts
        self._account = account
        self._client: Any = None
        self._password = ""
        """The password with which the client has logged in."""

    async def read(self, key: str) -> StoredEntries:
        return await self._thread.run(lambda: self._read(key))

    async def write(self, key: str, write: Write) -> bool:
        return await self._thread.run(lambda: self._write(key, write))

    async def close(self) -> None:
        """End the session, if there is one; if the servers do not respond, it expires."""
        client, self._client = self._client, None
        if client is not None:
            with contextlib.suppress(StoreUnavailable):
                await self._thread.run(lambda: _end(client))
        self._thread.close()

    def _read(self, key: str) -> StoredEntries:
        client, path = self._connected(), f"/{key}"
        try:
            # The token is read first: any write after this read changes it, and so is detected by the next write.
            token = self._get(client, f"{path}/{TOKEN}")
            values = {} if token is None else {TOKEN: _text(token[0])}
            own = self._get(client, path)
            if own is None:
                return StoredEntries()
            values[ENDPOINT] = _text(own[0])
            for name in self._answer(client.get_children_async(path)):
                child = self._get(client, f"{path}/{name}") if name != TOKEN else None
                if child is not None:
                    values[name] = _text(child[0])
        except (KazooException, KazooTimeoutError) as error:
            raise self._unavailable(error, path) from None
        return StoredEntries(values, 0 if token is None else token[1].version + 1)

    def _write(self, key: str, write: Write) -> bool:
        client, path = self._connected(), f"/{key}"
        try:
            if ENDPOINT not in write.present:
                # Unlike `create`, this needs no permission for parents that exist. Without a token, readers ignore it.
                self._answer(client.ensure_path_async(path))
            results = self._answer(_transaction(client, path, write).commit_async())
            errors = [result for result in results if isinstance(result, Exception)]
            if refusals := [error for error in errors if not isinstance(error, _ROLLED_BACK)]:
                raise refusals[0]
        except (KazooException, KazooTimeoutError) as error:
            raise self._unavailable(error, path) from None
        return not errors

    def _get(self, client: Any, path: str) -> tuple[bytes, Any] | None:
        try:
            node: tuple[bytes, Any] = self._answer(client.get_async(path))
        except NoNodeError:
            return None
        return node

    def _answer(self, result: Any) -> Any:
        return result.get(block=True, timeout=self._timeout_s)

    def _connected(self) -> Any:
        password = self._account.password()
        if self._client is not None and (self._client.client_state in _GIVEN_UP or password != self._password):
            former, self._client = self._client, None
            _end(former)
        if self._client is None:
            self._client, self._password = self._start_client(password), password
        if not self._client.connected:
            raise StoreUnavailable(f"{self.name}: the connection was lost; reconnecting")
        return self._client

    def _start_client(self, password: str) -> Any:
        user = self._account.user
        client = KazooClient(
            hosts=self._hosts,
            timeout=max(self._timeout_s, 2.0),
            connection_retry=_RECONNECTION,
            auth_data={("digest", f"{user}:{password}")} if user else None,
            default_acl=[*CREATOR_ALL_ACL, *READ_ACL_UNSAFE] if user else None,
            logger=_quiet,
        )
        try:
            client.start(timeout=self._timeout_s * _CONNECT_SHARE)
        except KazooTimeoutError:
            client.close()
            raise StoreUnavailable(f"{self.name}: no member responds") from None
        return client

    def _unavailable(self, error: Exception, path: str) -> StoreUnavailable:
        if isinstance(error, NoAuthError):
            remedy = "check its ACL, zookeeper_user and zookeeper_password_file"
            return StoreUnavailable(f"{self.name}: no permission for {path}; {remedy}")
        return StoreUnavailable(f"{self.name}: {type(error).__name__}: {error}".rstrip(": "))


def _end(client: Any) -> None:
    client.stop()
    client.close()


def _transaction(client: Any, path: str, write: Write) -> TransactionRequest:
    transaction = client.transaction()
    for name, value in write.put.items():
        data = value.encode()
        if name == TOKEN and write.version:
            transaction.set_data(key_of(path, name), data, write.version - 1)
        elif name == ENDPOINT or (name != TOKEN and name in write.present):
            transaction.set_data(key_of(path, name), data)
        else:
            transaction.create(key_of(path, name), data)
    return transaction


def _text(data: bytes | None) -> str:
    return (data or b"").decode(errors="replace")
