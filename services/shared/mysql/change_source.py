"""The statement that points a channel at a source: `CHANGE REPLICATION SOURCE TO` or `CHANGE MASTER TO`. Pure.

Options that the statement omits keep their values on both flavors, with one exception, measured on MySQL 9.7 and
MariaDB 10.11: the heartbeat period is reset to half of the net timeout (MySQL: when host or port is given; MariaDB:
always). So the heartbeat period must always be given.

A new channel needs all options. MySQL's defaults for those left out are the same in every version. MariaDB's are not:
since 11.4 it verifies the certificate of its source, and since 12.3 its option file can set every TLS default.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Final

from services.shared.mysql.dialect import MASK, Dialect, Statement, identifier, literal
from services.shared.topology.channel import BinlogPosition, ChannelSettings, ReplicationFilters, TlsProfile
from services.shared.topology.key import InstanceKey

_ACCOUNT: Final = re.compile(r"'(.+)'@'([^']*)'", re.DOTALL)
"""As MySQL shows it: a quote in the user name has a backslash before it, and a backslash has not."""
_GTID_WORDS: Final = ("slave_pos", "current_pos")
_MARIADB_RETRY_COUNT: Final = (12, 0, 1)
_WITHOUT_SOURCE: Final = (
    "NETWORK_NAMESPACE",
    "REQUIRE_ROW_FORMAT",
    "GTID_ONLY",
    "PRIVILEGE_CHECKS_USER",
    "REQUIRE_TABLE_PRIMARY_KEY_CHECK",
)

LATER: Final = BinlogPosition("<file>", 0)
"""Placeholder in a planned statement for a position that is known only after a server has stopped."""


@dataclass(frozen=True, slots=True)
class ChannelConfig:
    """Configuration of a channel; None = unchanged.

    Attributes:
        name: Name of the channel; empty = the default channel.
        position: Position in the source's binary log at which to continue; None: the replica uses GTID positioning.
        keep_position: Name no positioning: the source is the same server under another name, or GTIDs stay in use.
        heartbeat_period: Must be given to be kept: a change of host or port resets it to half of `replica_net_timeout`.
        sql_delay: Delay of the applier, whole seconds.
        get_public_key: Request the source's RSA key, which `caching_sha2_password` needs without TLS (MySQL).
        connect_retry: Interval between connection attempts, whole seconds.
        using_gtid: MariaDB: `slave_pos` or `current_pos`.
        settings: All settings of a new channel that have no field above.
    """

    source: InstanceKey
    name: str = ""
    position: BinlogPosition | None = None
    keep_position: bool = False
    user: str | None = None
    password: str | None = field(default=None, repr=False)
    heartbeat_period: timedelta | None = None
    sql_delay: timedelta | None = None
    tls: bool | None = None
    get_public_key: bool | None = None
    connect_retry: timedelta | None = None
    using_gtid: str = "slave_pos"
    settings: ChannelSettings | None = None


def change_source(dialect: Dialect, config: ChannelConfig) -> Statement:
    """Return the statement that sets the source of a stopped channel, or raise `ValueError`; omitted options stay."""
    word = dialect.source_word
    options = [
        f"{word}_HOST = {literal(config.source.host)}",
        f"{word}_PORT = {config.source.port}",
        *_positioning(dialect, config),
    ]
    if config.user is not None:
        options.append(f"{word}_USER = {literal(config.user)}")
    if config.password is not None:
        options.append(f"{word}_PASSWORD = {MASK}")
    if config.heartbeat_period is not None:
        options.append(f"{word}_HEARTBEAT_PERIOD = {config.heartbeat_period.total_seconds():.3f}")
    if config.connect_retry is not None:
        options.append(f"{word}_CONNECT_RETRY = {int(config.connect_retry.total_seconds())}")
    if config.sql_delay is not None:
        options.append(f"{word}_DELAY = {int(config.sql_delay.total_seconds())}")
    if config.tls is not None:
        options.append(f"{word}_SSL = {int(config.tls)}")
    if config.get_public_key is not None and dialect.has_channel_option("GET_PUBLIC_KEY"):
        options.append(f"GET_{word}_PUBLIC_KEY = {int(config.get_public_key)}")
    if config.settings is not None:
        options += _settings(dialect, config.settings)
    return Statement(change_channel(dialect, config.name, *options), config.password)


def position_options(dialect: Dialect, position: BinlogPosition) -> tuple[str, str]:
    """Return the options that name a position in the binary log of the source."""
    word, offset = dialect.source_word, "<position>" if position == LATER else position.position
    return f"{word}_LOG_FILE = {literal(position.file)}", f"{word}_LOG_POS = {offset}"


def change_channel(dialect: Dialect, channel: str, *options: str) -> str:
    """Return the statement that sets options of a stopped channel."""
    listed = ", ".join(options)
    if dialect.mariadb:
        return f"CHANGE MASTER {literal(channel)} TO {listed}"
    return f"{dialect.change_source} {listed} FOR CHANNEL {literal(channel)}"


def change_filters(dialect: Dialect, channel: str, filters: ReplicationFilters) -> tuple[str, ...]:
    """Return the statements that give a stopped channel filters by database and table; none without such filters."""

    def table(name: str) -> str:
        return ".".join(map(identifier, name.split(".", 1)))

    def rewrite(rule: str) -> str:
        return f"({', '.join(map(identifier, rule.split('->', 1)))})"

    kinds: dict[str, tuple[tuple[str, ...], Callable[[str], str]]] = {
        "REPLICATE_DO_DB": (filters.do_databases, identifier),
        "REPLICATE_IGNORE_DB": (filters.ignore_databases, identifier),
        "REPLICATE_DO_TABLE": (filters.do_tables, table),
        "REPLICATE_IGNORE_TABLE": (filters.ignore_tables, table),
        "REPLICATE_WILD_DO_TABLE": (filters.wild_do_tables, literal),
        "REPLICATE_WILD_IGNORE_TABLE": (filters.wild_ignore_tables, literal),
        "REPLICATE_REWRITE_DB": (filters.rewrite_databases, rewrite),
    }
    used = {kind: entry for kind, entry in kinds.items() if entry[0]}
    if not used:
        return ()
    if not dialect.mariadb:
        lists = ", ".join(f"{kind} = ({', '.join(map(quote, rules))})" for kind, (rules, quote) in used.items())
        return (f"CHANGE REPLICATION FILTER {lists} FOR CHANNEL {literal(channel)}",)
    # MariaDB's variables apply to the connection that the session has selected.
    variables = (f"SET GLOBAL {kind.lower()} = {literal(','.join(rules))}" for kind, (rules, _) in used.items())
    return f"SET default_master_connection = {literal(channel)}", *variables, "SET default_master_connection = ''"


def _positioning(dialect: Dialect, config: ChannelConfig) -> list[str]:
    word = dialect.source_word
    if config.keep_position:
        return []
    if config.position is not None:
        at = position_options(dialect, config.position)
        return [*at, "MASTER_USE_GTID = no" if dialect.mariadb else f"{word}_AUTO_POSITION = 0"]
    if not dialect.mariadb:
        return [f"{word}_AUTO_POSITION = 1"]
    using = config.using_gtid.lower()
    assert using in _GTID_WORDS, using
    return [f"MASTER_USE_GTID = {using}"]


def _settings(dialect: Dialect, settings: ChannelSettings) -> list[str]:
    """Return the options of a new channel."""
    word = dialect.source_word
    options = [f"{word}_USER = {literal(settings.user)}"] if settings.user else []
    if settings.connect_retry is not None:
        options.append(f"{word}_CONNECT_RETRY = {int(settings.connect_retry.total_seconds())}")
    options += _tls(dialect, settings.tls_profile or TlsProfile())
    return options + (_mariadb_settings if dialect.mariadb else _mysql_settings)(dialect, settings)


def _tls(dialect: Dialect, profile: TlsProfile) -> list[str]:
    word = dialect.source_word
    named = {
        f"{word}_SSL_CA": profile.ca_file,
        f"{word}_SSL_CAPATH": profile.ca_path,
        f"{word}_SSL_CERT": profile.certificate_file,
        f"{word}_SSL_KEY": profile.key_file,
        f"{word}_SSL_CIPHER": profile.ciphers,
        f"{word}_SSL_CRL": profile.crl_file,
        f"{word}_SSL_CRLPATH": profile.crl_path,
    }
    options = [f"{name} = {literal(value)}" for name, value in named.items() if value or dialect.mariadb]
    if profile.verify_server_certificate or dialect.mariadb:
        options.append(f"{word}_SSL_VERIFY_SERVER_CERT = {int(profile.verify_server_certificate)}")
    if profile.versions and not dialect.mariadb:
        options.append(f"{word}_TLS_VERSION = {literal(profile.versions)}")
    if profile.cipher_suites is not None and dialect.has_channel_option("TLS_CIPHERSUITES"):
        options.append(f"{word}_TLS_CIPHERSUITES = {literal(profile.cipher_suites)}")
    return options


def _mysql_settings(dialect: Dialect, settings: ChannelSettings) -> list[str]:
    """Return the options that the server supports; the settings may come from a newer server."""
    texts = {
        "COMPRESSION_ALGORITHMS": settings.compression_algorithms,
        "BIND": settings.bind,
        "NETWORK_NAMESPACE": settings.network_namespace,
        "PUBLIC_KEY_PATH": settings.public_key_path,
    }
    numbers = {
        "RETRY_COUNT": settings.retry_count,
        "ZSTD_COMPRESSION_LEVEL": settings.zstd_level if settings.compression_algorithms else None,
        "GET_PUBLIC_KEY": settings.get_public_key,
        "REQUIRE_ROW_FORMAT": settings.require_row_format,
        "GTID_ONLY": settings.gtid_only,
    }
    values = {name: literal(value) for name, value in texts.items() if value}
    values |= {name: str(int(value)) for name, value in numbers.items() if value is not None}
    if settings.privilege_checks_user:
        values["PRIVILEGE_CHECKS_USER"] = _account(settings.privilege_checks_user)
    if settings.require_primary_key_check in ("ON", "OFF", "GENERATE"):
        values["REQUIRE_TABLE_PRIMARY_KEY_CHECK"] = settings.require_primary_key_check
    return [
        f"{_full_name(dialect.source_word, name)} = {value}"
        for name, value in values.items()
        if dialect.has_channel_option(name, value)
    ]


def _full_name(word: str, name: str) -> str:
    """Return the full name of a MySQL option, with `SOURCE` or `MASTER` where it belongs."""
    if name in _WITHOUT_SOURCE:
        return name
    return f"GET_{word}_PUBLIC_KEY" if name == "GET_PUBLIC_KEY" else f"{word}_{name}"


def _mariadb_settings(dialect: Dialect, settings: ChannelSettings) -> list[str]:
    filters = settings.filters
    lists = {} if filters is None else {
        "IGNORE_SERVER_IDS": filters.ignore_server_ids,
        "DO_DOMAIN_IDS": filters.do_domain_ids,
        "IGNORE_DOMAIN_IDS": filters.ignore_domain_ids,
    }  # fmt: skip
    options = [f"{name} = ({', '.join(str(number) for number in ids)})" for name, ids in lists.items() if ids]
    if settings.retry_count is not None and dialect.version >= _MARIADB_RETRY_COUNT:
        options.append(f"MASTER_RETRY_COUNT = {settings.retry_count}")
    return options


def _account(text: str) -> str:
    match = _ACCOUNT.fullmatch(text)
    if match is None:
        raise ValueError(f"{text!r} is not an account in the form 'user'@'host'")
    user = match[1].replace("\\'", "'")
    return f"{literal(user)}@{literal(match[2])}"
