"""Consul as a `KeyValueStore`: a read is one call, a write one transaction (Consul 0.7 or later)."""

import base64
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any, Final

import consul
import requests

from services.recovery.integrations.publish.key_value_entries import TOKEN, StoredEntries, Write, key_of
from services.recovery.integrations.publish.ports import ClientThread, StoreUnavailable
from services.shared.runtime.security.system_authorities import system_authorities_path

_ROLLED_BACK: Final = "409 "
"""Prefix of the error text when a transaction was rolled back for any reason."""
_STALE: Final = "index is stale"
"""Part of the error text if the token has another index now."""


@dataclass(frozen=True, slots=True)
class ConsulAgent:
    """Connection settings for an agent.

    Attributes:
        ca_file: CA certificates, PEM; empty = those of the system.
        client_files: The files of the client's certificate and key, read for each connection; None = it has none.
        token: Returns the current ACL token; empty = none.
    """

    host: str
    port: int
    tls: bool = False
    ca_file: str = ""
    client_files: tuple[Path, Path] | None = None
    token: Callable[[], str] = str


class ConsulStore:
    """The key-value store of one Consul agent's data centre."""

    def __init__(self, name: str, agent: ConsulAgent, timeout: timedelta) -> None:
        self.name = name
        self._thread = ClientThread(name, timeout)
        self._client = consul.Consul(
            host=agent.host,
            port=agent.port,
            scheme="https" if agent.tls else "http",
            verify=agent.ca_file or system_authorities_path() or True,
            cert=tuple(map(str, agent.client_files)) if agent.tls and agent.client_files else None,
            connections_timeout=timeout.total_seconds(),
        )
        self._client.http.session.trust_env = False  # `http_proxy` is meant for the internet.
        self._token = agent.token
        self._client.http.session.auth = self._authorize  # The client does not send its own token with transactions.

    def _authorize(self, request: requests.PreparedRequest) -> requests.PreparedRequest:
        if token := self._token():
            request.headers["X-Consul-Token"] = token
        return request

    async def read(self, key: str) -> StoredEntries:
        return await self._thread.run(lambda: self._read(key))

    async def write(self, key: str, write: Write) -> bool:
        return await self._thread.run(lambda: self._write(key, write))

    async def close(self) -> None:
        self._thread.close()
        self._client.http.session.close()

    def _read(self, key: str) -> StoredEntries:
        try:
            _, entries = self._client.kv.get(key, recurse=True)
        except (consul.ConsulException, OSError, ValueError) as error:
            raise self._unavailable(error) from None
        by_key = {
            entry["Key"]: entry for entry in entries or () if entry["Key"] == key or entry["Key"].startswith(f"{key}/")
        }
        token = by_key.get(key_of(key, TOKEN))
        values = {name.removeprefix(key).removeprefix("/"): _text(entry["Value"]) for name, entry in by_key.items()}
        return StoredEntries(values, 0 if token is None else token["ModifyIndex"])

    def _write(self, key: str, write: Write) -> bool:
        others = {name: value for name, value in write.put.items() if name != TOKEN}
        operations = [
            # Index 0: only if the key does not exist.
            _operation("cas", key_of(key, TOKEN), write.put[TOKEN], write.version),
            *(_operation("set", key_of(key, name), value) for name, value in others.items()),
        ]
        try:
            self._client.txn.put(operations)
        except (consul.ConsulException, OSError, ValueError) as error:
            if str(error).startswith(_ROLLED_BACK) and _STALE in str(error):
                return False
            raise self._unavailable(error) from None
        return True

    def _unavailable(self, error: Exception) -> StoreUnavailable:
        # The error text of requests has the URL, but no credentials: the token is sent in a header.
        return StoreUnavailable(f"{self.name}: {error}")


def _operation(verb: str, key: str, value: str, index: int | None = None) -> dict[str, Any]:
    fields: dict[str, Any] = {"Verb": verb, "Key": key, "Value": base64.b64encode(value.encode()).decode()}
    if index is not None:
        fields["Index"] = index
    return {"KV": fields}


def _text(value: bytes | None) -> str:
    return (value or b"").decode(errors="replace")
