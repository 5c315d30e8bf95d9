"""The way to a URL outside the group: directly, or through the proxy that the environment names."""

import base64
from dataclasses import dataclass
from typing import Final
from urllib.parse import SplitResult, unquote, urlsplit

lazy from requests.utils import get_environ_proxies

from services.shared.runtime.config.values import is_loopback

_PORTS: Final = {"http": 80, "https": 443}


@dataclass(frozen=True, slots=True)
class WebRoute:
    """How this node reaches a URL."""

    url: SplitResult
    proxy: SplitResult | None = None

    @classmethod
    def to(cls, url: str) -> WebRoute:
        """Return the route by `http_proxy`, `https_proxy` and `no_proxy`; raise `ValueError` for an unusable proxy."""
        # Apprise sends messages with requests, so both read `no_proxy` alike.

        parts = urlsplit(url)
        if not (name := get_environ_proxies(url).get(parts.scheme)):
            return cls(parts)
        try:
            proxy = urlsplit(name if "://" in name else f"http://{name}")
            is_usable = proxy.scheme == "http" and bool(proxy.hostname) and proxy.port != 0
        except ValueError:  # Its text may quote a part of the password.
            is_usable = False
        if is_loopback(f"{parts.hostname}:0") and not (is_usable and is_loopback(f"{proxy.hostname}:0")):
            return cls(parts)  # A proxy on another host would send the event to its own loopback.
        if not is_usable:
            raise ValueError(f"{parts.scheme}_proxy is not http://[USER:PASSWORD@]HOST:PORT")
        return cls(parts, proxy)

    @property
    def address(self) -> tuple[str, int]:
        """Host and port of the URL."""
        return _address_of(self.url)

    @property
    def first_hop(self) -> tuple[str, int]:
        """Host and port to connect to."""
        return _address_of(self.proxy or self.url)

    @property
    def path(self) -> str:
        """The path with the query."""
        return (self.url.path or "/") + (f"?{self.url.query}" if self.url.query else "")

    @property
    def origin(self) -> str:
        return f"{self.url.scheme}://{_without_user(self.url)}"

    @property
    def proxy_headers(self) -> dict[str, str]:
        if self.proxy is None or self.proxy.username is None:
            return {}
        account = unquote(f"{self.proxy.username}:{self.proxy.password or ''}")
        return {"Proxy-Authorization": f"Basic {base64.b64encode(account.encode()).decode()}"}

    def __str__(self) -> str:
        return self.origin + (f" through the proxy {_without_user(self.proxy)}" if self.proxy else "")


def _address_of(url: SplitResult) -> tuple[str, int]:
    return url.hostname or "", url.port or _PORTS[url.scheme]


def _without_user(url: SplitResult) -> str:
    return url.netloc.rpartition("@")[2]
