"""The setting `shared_backend`."""

from dataclasses import dataclass, field
from typing import Final, Self
from urllib.parse import parse_qsl, unquote, urlsplit

from services.shared.topology.key import InstanceKey

_FORM: Final = "must be mysql://USER:PASSWORD@HOST:PORT,.../SCHEMA, optionally with ?ssl_ca=FILE"


@dataclass(frozen=True, slots=True)
class BackendUrl:
    """Where a shared backend is; `servers` are tried in order. `str()` has neither user nor password."""

    user: str
    password: str = field(repr=False)
    servers: tuple[InstanceKey, ...]
    schema: str
    ssl_ca: str = ""

    @classmethod
    def parse(cls, text: str) -> Self:
        """Return the parts of a URL, or raise `ValueError`, whose text quotes nothing: it might be the password."""
        try:
            # Without the servers, because `urlsplit` refuses a list of IPv6 addresses.
            account, _, place = text.removeprefix("mysql://").rpartition("@")
            servers, _, rest = place.partition("/")
            url, (user, _, password) = urlsplit(f"/{rest}"), account.partition(":")
            keys = tuple(InstanceKey.parse(server) for server in servers.split(","))
        except ValueError:
            raise ValueError(_FORM) from None
        options, schema = dict(parse_qsl(url.query)), unquote(url.path[1:])
        if not text.startswith("mysql://") or not user or not schema or options.keys() - {"ssl_ca"}:
            raise ValueError(_FORM)
        return cls(unquote(user), unquote(password), keys, schema, **options)

    def __str__(self) -> str:
        return f"{','.join(map(str, self.servers))}/{self.schema}"
