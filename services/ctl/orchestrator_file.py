"""Translates `orchestrator.conf.json` into the file of a node, and commands for what the group stores. Pure.

The result is safe beside a running orchestrator: the node only advises, and whatever it would do even then (update
key-value stores, call detection hooks) is written as a comment.
"""

import json
import re
import shlex
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from services.recovery.core.model.hooks import PLACEHOLDERS
from services.shared.registry.policy import option_name
from services.shared.runtime.config.patterns import as_python_regex
from services.shared.runtime.config.values import split_list

CONSUL_TOKEN_FILE: Final = "consul_token"  # noqa: S105  It is no token.
_AT_THE_SWITCH: Final = "# at the switch: "
_REASON: Final = ("--reason", "from orchestrator")

_LISTS: Final = {
    "DiscoverySeeds": "seeds",
    "DiscoveryIgnoreHostnameFilters": "ignore_instances",
    "DiscoveryIgnoreReplicaHostnameFilters": "ignore_replicas",
    "DiscoveryIgnoreReplicationUsernameFilters": "ignore_accounts",
}
_LABEL_QUERIES: Final = {
    "DetectDataCenterQuery": "data_center",
    "DetectRegionQuery": "region",
    "DetectPhysicalEnvironmentQuery": "environment",
    "DetectInstanceAliasQuery": "instance_alias",
    "DetectClusterAliasQuery": "cluster_alias",
    "DetectClusterDomainQuery": "cluster_domain",
    "DetectPromotionRuleQuery": "promotion_rule",
    "DetectSemiSyncEnforcedQuery": "semi_sync_priority",
}
_PATTERNS: Final = {
    "DataCenterPattern": "data_center",
    "RegionPattern": "region",
    "PhysicalEnvironmentPattern": "environment",
}
_HOOKS: Final = {
    "OnFailureDetectionProcesses": "on_failure_detection",
    "PreGracefulTakeoverProcesses": "pre_graceful_takeover",
    "PreFailoverProcesses": "pre_failover",
    "PostTakeMasterProcesses": "post_take_primary",
    "PostMasterFailoverProcesses": "post_primary_failover",
    "PostIntermediateMasterFailoverProcesses": "post_intermediate_failover",
    "PostFailoverProcesses": "post_failover",
    "PostUnsuccessfulFailoverProcesses": "post_unsuccessful_failover",
    "PostGracefulTakeoverProcesses": "post_graceful_takeover",
}
_POLICY_SWITCHES: Final = {
    "PreventCrossDataCenterMasterFailover": "prevent_cross_data_center",
    "PreventCrossRegionMasterFailover": "prevent_cross_region",
    "FailMasterPromotionIfSQLThreadNotUpToDate": "fail_promotion_if_applier_behind",
    "LowerReplicaVersionAllowed": "lower_replica_version_allowed",
    "VerifyReplicationFilters": "verify_replication_filters",
    "CoMasterRecoveryMustPromoteOtherCoMaster": "co_primary_must_promote_other",
    "RecoverNonWriteableMaster": "recover_read_only_primary",
}
_POLICY_DURATIONS: Final = {
    "RecoveryPeriodBlockSeconds": "block_period",
    "FailMasterPromotionOnLagMinutes": "fail_promotion_on_lag",
    "ReasonableMaintenanceReplicationLagSeconds": "reasonable_maintenance_lag",
}
_GROUP_DURATIONS: Final = {
    "ReasonableReplicationLagSeconds": "analysis.reasonable_replication_lag",
    "ReasonableLockedSemiSyncMasterSeconds": "analysis.reasonable_locked_semi_sync",
    "AuditPurgeDays": "audit.keep",
}
_REASONS: Final = (
    ("MySQLTopology(User|Password|Cred.*)", "`primacy init` creates its own accounts; a fence ends all their sessions"),
    (
        "MySQLOrchestrator.*|BackendDB|SQLite3.*|Skip.*Database.*|PanicIf.*",
        "each node has its own store; see init --shared-backend",
    ),
    ("Raft.*|DefaultRaftPort|ExpectFailure.*", "`primacy init` and `primacy join` form the group"),
    (".*PseudoGTID.*|.*Binlog.*", "Pseudo-GTID is not supported"),
    (".*Agent.*|.*Seed.*", "there are no agents; see `primacy server rebuild`"),
    ("Auth.*|HTTPAuth.*|PowerAuth.*|ReadOnly|AccessToken.*|OAuth.*", "callers have roles; see `primacy access invite`"),
    ("Listen.*|HTTPAdvertise|URLPrefix|Status.*|Use(SSL|MutualTLS)|SSL.*", "the gateway has port 14056, and TLS"),
    ("Graphite.*", "metrics are sent every 10 s, below the prefix in metrics_exporter and the name of the node"),
    (
        "AuditLogFile|AuditToBackendDB|Debug|EnableSyslog",
        "see `primacy history --calls`, and the settings audit_log and log_level",
    ),
    (".*LostInstancesDowntime.*", "a lost replica has the role `left` until it rejoins, and no downtime"),
    ("ClusterNameToAlias", "use `primacy cluster name set`, or the group cluster_alias of discovery.host_pattern"),
    (".*SemiSync.*", "primacy manages semi-sync, and is strict by default; see `primacy policy set --durability`"),
    ("(Apply|Delay).*Promotion.*|MasterFailoverDetach.*|UseSuperReadOnly", "primacy always does this"),
    ("DiscoverBy.*|DiscoveryIgnoreMaster.*", "replicas and sources are followed within discovery.allow_instances"),
    (".*(Resolve|Unresolve).*", "servers keep the name under which they were found; set report_host"),
    (".*(Timeout|Concurren|Queue|Buffer|Poll|Expir|Forget|Interval|Postpone|Period).*", "a constant, or not needed"),
    (".*", "primacy has no equivalent"),
)
_SHELL_PART: Final = re.compile(r"\{[A-Za-z]+\}|.", re.DOTALL)


@dataclass(frozen=True, slots=True)
class Translation:
    """The result.

    Attributes:
        toml: Content of `primacy.toml`, for `primacy init` to complete.
        secrets: Content of files beside it, by name.
        commands: Commands that set the policy and the settings of the group.
        skipped: Why a key was not carried over, or not all of it; the reason never has a secret.
    """

    toml: str
    secrets: Mapping[str, str] = field(repr=False)
    commands: list[str]
    skipped: Mapping[str, str]


class _Source:
    """The keys of orchestrator's file, which are case-insensitive; remembers which of them were carried over."""

    def __init__(self, content: Mapping[str, Any]) -> None:
        self._content = content
        self._spellings = {key.lower(): key for key in content}
        self._taken: set[str] = set()
        self._skipped: dict[str, str] = {}

    def take[T](self, key: str, kind: type[T]) -> T | None:
        """Return the value of a key; None = it is absent, or of another type. A list must have only strings."""
        value = self._content.get(self._spellings.get(key.lower(), key))
        self._taken.add(key.lower())
        if type(value) is kind and not (isinstance(value, list) and any(type(item) is not str for item in value)):
            return value
        if value is not None:
            self.skip(key, "its value has an unexpected type")
        return None

    def take_duration(self, key: str) -> str | None:
        """Return a number with the unit in its key; None also for 0, which turns a feature off."""
        number = self.take(key, int)
        return f"{number}{'m' if key.endswith('Minutes') else 'd' if key.endswith('Days') else 's'}" if number else None

    def take_query(self, key: str) -> str | None:
        query = (self.take(key, str) or "").strip("; \n")
        if query and (not query.lower().startswith("select") or re.search(r";|--(\s|$)|#", query)):
            self.skip(key, "it is not one SELECT without comments")
            return None
        return query or None

    def skip(self, key: str, reason: str) -> None:
        self._skipped[key] = reason

    def skipped(self) -> dict[str, str]:
        unused = (key for key in self._content if key.lower() not in self._taken and not key.startswith("#"))
        return self._skipped | {
            key: next(reason for keys, reason in _REASONS if re.fullmatch(keys, key, re.IGNORECASE)) for key in unused
        }


def translate(content: Mapping[str, Any]) -> Translation:
    """Translate the content of `orchestrator.conf.json`."""
    source = _Source(content)
    token, graphite = source.take("ConsulAclToken", str), source.take("GraphiteAddr", str)
    stores = _stores(source) | {"consul_token_file": CONSUL_TOKEN_FILE if token else None}
    parts = (
        "# Imported from orchestrator. While orchestrator runs, keep the policy and the comments below as they are.\n",
        _lines({"audit_log": "syslog" if source.take("AuditToSyslog", bool) else None}),
        _lines({"metrics_exporter": graphite and f"graphite://{_with_port(graphite, 2003)}"}),
        f"\n[mysql]\n{_lines(_mysql(source))}",
        f"\n[discovery]\n{_lines(_discovery(source))}",
        "\n[recovery]\n",
        "# After the switch, each commit waits for a replica, unless the policy sets another durability.\n",
        f'policy = "advise"  # Remove this line at the switch.\n{_lines(stores, _AT_THE_SWITCH)}',
        *_hooks(source),
    )
    commands = [shlex.join(("primacy", *words, *_REASON)) for words in (*_policies(source), *_group_settings(source))]
    return Translation("".join(parts), {CONSUL_TOKEN_FILE: token} if token else {}, commands, source.skipped())


def _lines(values: Mapping[str, object], prefix: str = "") -> str:
    """Return the keys that have a value; strings, booleans and lists of them are the same in JSON and TOML."""
    return "".join(
        f"{prefix}{key} = {json.dumps(value, ensure_ascii=False)}\n" for key, value in values.items() if value
    )


def _mysql(source: _Source) -> dict[str, object]:
    values: dict[str, object] = {"replication_credentials_query": source.take_query("ReplicationCredentialsQuery")}
    always, mixed = source.take("MySQLTopologyUseMutualTLS", bool), source.take("MySQLTopologyUseMixedTLS", bool)
    unverified = source.take("MySQLTopologySSLSkipVerify", bool)
    files = {
        "tls_ca_file": source.take("MySQLTopologySSLCAFile", str),
        "tls_cert_file": source.take("MySQLTopologySSLCertFile", str),
        "tls_key_file": source.take("MySQLTopologySSLPrivateKeyFile", str),
    }
    if unverified and files.pop("tls_ca_file"):
        source.skip("MySQLTopologySSLCAFile", "orchestrator does not verify with it; consider mysql.tls_ca_file")
    if always and not unverified and not files["tls_ca_file"]:
        source.skip("MySQLTopologySSLSkipVerify", "orchestrator verifies certificates; for that, set mysql.tls_ca_file")
    if not always and mixed is False and not any(files.values()):  # Without that key, orchestrator uses TLS.
        source.skip("MySQLTopologyUseMixedTLS", 'it became mysql.tls = "off"; remove that line to encrypt passwords')
        return values | {"tls": "off"}
    return values | {"tls": "required" if always else "preferred", **files}


def _discovery(source: _Source) -> dict[str, object]:
    values: dict[str, object] = {name: source.take(key, list) for key, name in _LISTS.items()}
    port = source.take("DefaultInstancePort", int) or 3306
    seeds: list[str] = source.take("DiscoverySeeds", list) or []
    method = (source.take("HostnameResolveMethod", str) or "").lower()
    older, newer = source.take_query("SlaveLagQuery"), source.take_query("ReplicationLagQuery")
    labels = [f"SELECT ({sql}) AS {name}" for key, name in _LABEL_QUERIES.items() if (sql := source.take_query(key))]
    return values | {
        "seeds": [_with_port(seed, port) for seed in split_list(seeds)],
        "poll": source.take_duration("InstancePollSeconds"),
        "name_method": method if method in ("cname", "ip") else None,
        "lag_query": newer or older,
        "labels_query": "; ".join(labels) or None,
        "host_pattern": "".join(_lookaheads(source)),
    }


def _lookaheads(source: _Source) -> Iterator[str]:
    """Yield each pattern with a name for its first group, such that it matches independently of the others."""
    for key, name in _PATTERNS.items():
        if pattern := source.take(key, str):
            pattern = as_python_regex(pattern).removeprefix("(?i)")  # `host_pattern` ignores case anyway.
            named = re.sub(r"(?<![\\\[])\((\?P<\w+>|(?!\?))", f"(?P<{name}>", pattern, count=1)
            lookahead = f"(?=(?:.*?(?:{named}))?)"
            try:
                is_usable = re.compile(lookahead).groupindex == {name: 1}
            except re.error:
                is_usable = False
            if is_usable:
                yield lookahead
            else:
                source.skip(key, f"write it as the group {name} of discovery.host_pattern")


def _stores(source: _Source) -> dict[str, object]:
    stores = []
    is_tls = source.take("ConsulScheme", str) == "https"
    if consul := source.take("ConsulAddress", str):
        scheme, _, address = consul.rpartition("://")
        stores.append(f"consul{'+tls' if is_tls or scheme == 'https' else ''}://{_with_port(address, 8500)}")
    if zookeeper := source.take("ZkAddress", str):
        stores.append(f"zookeeper://{','.join(_with_port(host.strip(), 2181) for host in zookeeper.split(','))}")
    prefix = source.take("KVClusterMasterPrefix", str)
    return {"key_value_stores": stores, "key_value_prefix": prefix if stores else None}


def _with_port(host: str, port: int) -> str:
    return host if ":" in host else f"{host}:{port}"


def _hooks(source: _Source) -> Iterator[str]:
    shell = source.take("ProcessesShellCommand", str) or "bash"
    for key, point in _HOOKS.items():
        prefix = _AT_THE_SWITCH if point == "on_failure_detection" else ""
        for number, command in enumerate(source.take(key, list) or (), start=1):
            foreground = re.sub(r"(?<![&\\])&\s*$", "", command)
            arguments = _shell_arguments(foreground.strip())
            if arguments is None:
                source.skip(f"{key}[{number}]", "it has placeholders and a command substitution; use a script")
                continue
            hook = {"name": f"imported-{number}", "exec.argv": [shell, *arguments], "background": foreground != command}
            yield f"\n{prefix}[[hooks.{point}]]\n{_lines(hook, prefix)}"


def _shell_arguments(command: str) -> list[str] | None:
    """Return the arguments of a shell that runs a command; None if its quoting is too complex.

    orchestrator inserts values into the command, where a host name can become code. Here they are arguments of the
    shell, and the command refers to them.
    """
    script, placeholders, quote, escaped = "", list[str](), "", False
    for part in _SHELL_PART.findall(command):
        if part in PLACEHOLDERS:
            if escaped or "$(" in command or "`" in command:
                return None
            placeholders += [] if part in placeholders else [part]
            reference = f"${{{placeholders.index(part) + 1}}}"
            script += {"": f'"{reference}"', '"': reference, "'": f"'\"{reference}\"'"}[quote]
            continue
        script += part
        if not escaped and part in ("'", '"') and quote in ("", part):
            quote = "" if quote else part
        escaped = not escaped and part == "\\" and quote != "'"
    return ["-c", script, "hook", *placeholders]


def _policies(source: _Source) -> Iterator[list[str]]:
    options: dict[str, list[str]] = {}
    for key, name in _POLICY_SWITCHES.items():
        if (is_on := source.take(key, bool)) is not None:
            options[name] = [f"--{'' if is_on else 'no-'}{option_name(name)}"]
    for key, name in _POLICY_DURATIONS.items():
        if duration := source.take_duration(key):
            options[name] = [f"--{option_name(name)}", duration]
    # In orchestrator, the older of these keys is on by default, and turns the newer one on.
    older, newer = (source.take(f"DetachLost{noun}AfterMasterFailover", bool) for noun in ("Slaves", "Replicas"))
    if (older, newer) != (None, None):
        options["detach"] = ["--no-detach-lost-replicas" if older is False and not newer else "--detach-lost-replicas"]
    # The minutes apply only if the seconds, which are 3600 by default, are 0.
    minutes = source.take("RecoveryPeriodBlockMinutes", int)
    if source.take("RecoveryPeriodBlockSeconds", int) == 0 and minutes is not None:
        options["block_period"] = ["--block-period", f"{minutes}m" if minutes else "1s"]
    elif minutes is not None:
        source.skip("RecoveryPeriodBlockMinutes", "orchestrator ignores it unless RecoveryPeriodBlockSeconds is 0")
    ignored: list[str] = source.take("PromotionIgnoreHostnameFilters", list) or []
    options["ignored"] = [word for hosts in ignored for word in (f"--{option_name('promotion_ignore_hosts')}", hosts)]
    filters: list[str] = source.take("RecoverMasterClusterFilters", list) or []
    everywhere = bool({"*", ".*"} & set(filters))
    intermediates: list[str] = source.take("RecoverIntermediateMasterClusterFilters", list) or []
    repairs_everywhere, repair = bool({"*", ".*"} & set(intermediates)), f"--{option_name('repair_intermediates')}"
    if everywhere and not repairs_everywhere:
        source.skip("RecoverIntermediateMasterClusterFilters", "in the mode act, primacy repairs all intermediates")
    mode = ["--mode", "act"] if everywhere else ["--mode", "advise", *([repair] if repairs_everywhere else [])]
    yield ["policy", "set", "fleet", *mode, *(word for words in options.values() for word in words)]
    for number, text in enumerate(() if everywhere else filters, start=1):
        if text.startswith("alias="):
            yield ["policy", "set", text.removeprefix("alias="), "--mode", "act"]
        else:
            source.skip(f"RecoverMasterClusterFilters[{number}]", f"set --mode act for each cluster that fits {text}")
    for number, text in enumerate(() if everywhere or repairs_everywhere else intermediates, start=1):
        if not text.startswith("alias="):
            key = f"RecoverIntermediateMasterClusterFilters[{number}]"
            source.skip(key, f"set {repair} for each cluster that fits {text}")
        elif text not in filters:
            yield ["policy", "set", text.removeprefix("alias="), repair]


def _group_settings(source: _Source) -> Iterator[list[str]]:
    values = {name: source.take_duration(key) for key, name in _GROUP_DURATIONS.items()}
    reduce = source.take("ReduceReplicationAnalysisCount", bool)
    ignored = source.take("RecoveryIgnoreHostnameFilters", list)
    values["analysis.reduce_analysis_count"] = "false" if reduce is False else None
    values["analysis.recovery_ignore_hostname_filters"] = json.dumps(ignored) if ignored else None
    yield from (["setting", "set", name, value] for name, value in values.items() if value)
