"""Patterns that select servers by host. They ignore case, and one that cannot match is a mistake. Pure."""

import re
from contextlib import suppress
from functools import lru_cache
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from typing import Final

from services.shared.runtime.config.values import split_list
from services.shared.topology.key import InstanceKey, is_address

Network = IPv4Network | IPv6Network

_POSIX_CLASSES: Final = {
    **{"alnum": "a-zA-Z0-9", "alpha": "a-zA-Z", "lower": "a-z", "upper": "A-Z", "digit": "0-9", "xdigit": "0-9a-fA-F"},
    **{"word": r"\w", "space": r"\s", "blank": r" \t", "punct": r"!-/:-@\[-`{-~", "graph": "!-~", "print": " -~"},
}
_SYNTAX: Final = re.compile(r"""\[[^]"]*\]|\{[\d,]*\}|\(\?<?=""")
"""The parts of a regular expression in which a character that no host has may have a meaning."""
_WILDCARDS: Final = re.compile(r"(?=.*[*?])(?=.*\w)[\w.*?:!\[\]-]+", re.ASCII)
_AS_REGEX: Final = {".": r"\.", "?": ".", "[!": "[^"}


def as_python_regex(text: str) -> str:
    """Return a regular expression of Go or grep, such as `[[:alnum:]]+`, in Python's syntax."""
    text = re.sub(r"\\Q(.*?)(?:\\E|$)", lambda quotation: re.escape(quotation[1]), text)
    text = re.sub(r"\[:(\w+):\]", lambda name: _POSIX_CLASSES.get(name[1], name[0]), text)
    text = "(?i)" * ("(?i)" in text) + text.replace("(?i)", "")  # Python allows it only at the start.
    return re.sub(r"\(\?<(?=\w)", "(?P<", text).replace(r"\z", r"\Z")


def compile_host_regex(text: str) -> re.Pattern[str]:
    """Return a regular expression for host names, or raise `ValueError`."""
    try:
        return re.compile(as_python_regex(text), re.IGNORECASE)
    except (re.error, OverflowError, RecursionError) as error:
        raise ValueError(f"{text!r} is not a regular expression: {error}") from None


def _split_patterns(text: str) -> list[str]:
    """Return the patterns in a text. No host has a space, so spaces separate them too."""
    return split_list(",".join(text.split()).replace(",|", "|").replace("|,", "|"))


def _parse_pattern(text: str) -> Network | re.Pattern[str]:
    with suppress(ValueError):
        return ip_network(text, strict=False)
    if (ipv6 := re.fullmatch(r"\[(.*)\](:\d+)?", text)) and is_address(ipv6[1]):
        # As a regular expression, `[fd00::1]:3306` would match db1:3306, and not itself.
        return re.compile(f"^{re.escape(str(InstanceKey.parse(text)))}$") if ipv6[2] else ip_network(ipv6[1])
    if not _WILDCARDS.fullmatch(text):
        return compile_host_regex(text)
    # `backup-*.example.org` is also a regular expression, and a stored one must keep its matches.
    whole_name = re.sub(r"\*+|[.?]|\[!", lambda symbol: _AS_REGEX.get(symbol[0], ".*"), text)
    return compile_host_regex(f"{text}|^{whole_name}$" if is_regex(text) else f"^{whole_name}$")


def is_regex(text: str) -> bool:
    """Return whether a text is a regular expression, unlike `*.example.org`."""
    with suppress(ValueError):
        return bool(compile_host_regex(text))
    return False


def parse_host_patterns(value: object) -> tuple[str, ...]:
    """Return the addresses, networks, wildcards and regular expressions in a text or a list, or raise `ValueError`."""
    patterns = tuple(pattern for text in split_list(value) for pattern in _split_patterns(text))
    for text in patterns:
        pattern = _parse_pattern(text)
        literals = _SYNTAX.sub("", pattern.pattern) if isinstance(pattern, re.Pattern) else ""
        if foreign := re.search(r"""[%/;,@='"]|[^ -~]""", literals):
            raise ValueError(f"{text!r} cannot match: no host has {foreign[0]!r}; use db2, ^backup or 10.1.0.0/16")
    return patterns


@lru_cache(maxsize=1024)
def _parse_stored(text: str) -> tuple[Network | re.Pattern[str], ...]:
    try:
        return tuple(map(_parse_pattern, _split_patterns(text) or [text]))
    except ValueError:  # It was stored as one expression, whose parts are none: `db2,?`.
        return (re.compile(text, re.IGNORECASE),)


def matches_host(text: str, key: InstanceKey, *, with_port: bool = True) -> bool:
    """Return whether any pattern in a text matches a server. A regular expression may match any part of it.

    Args:
        with_port: Also an expression without a colon sees `host:port`. Otherwise `06` does not match db1:3306.
    """
    return any(_matches(pattern, key, with_port=with_port) for pattern in _parse_stored(text))


def _matches(pattern: Network | re.Pattern[str], key: InstanceKey, *, with_port: bool) -> bool:
    if not isinstance(pattern, re.Pattern):
        return is_within(key.host, pattern)
    names_port = ":" in pattern.pattern.replace("(?:", "")
    if (with_port or names_port) and pattern.search(str(key)):
        return True
    # `^db2$` needs the host alone, whereas `^(?!db2:)` would match that wrongly.
    return not (with_port and names_port) and bool(pattern.search(key.host))


def is_within(host: str, network: Network) -> bool:
    """Return whether a host is an address in a network. A name is not resolved: its address may differ each time."""
    return is_address(host) and ip_address(host.partition("%")[0]) in network


def parse_allowed(text: str) -> Network | str:
    """Parse an entry of an allow list, or raise `ValueError`: a network, or a name in which `*` or `%` matches."""
    if octets := re.fullmatch(r"((?:\d+\.){1,3})[%*](?:\.[%*])*", text):  # As a name, it would admit 10.1.example.org.
        count = octets[1].count(".")
        return ip_network(f"{octets[1]}{'.'.join('0' * (4 - count))}/{8 * count}")
    with suppress(ValueError):
        return ip_network(text, strict=False)
    name = text.lower().removesuffix(".").replace("%", "*")
    if not re.fullmatch(r"(?!\.|[\d.]*$|[^:]*:\d*$)[\w.*?:!\[\]-]+", name, re.ASCII):
        raise ValueError(
            f"{text!r} admits no server: use a network or a name without a port: 10.1.0.0/16, *.example.org"
        )
    return name
