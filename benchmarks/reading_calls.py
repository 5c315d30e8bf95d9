"""All that a user can read: commands, public methods, and pages of the console, each with its arguments.

The lists follow from the command tree, the descriptors and the console's routes. `{cluster}`, `{primary}`, `{replica}`
and `{recovery}` stand for the largest cluster and what belongs to it. `{incident}` is the ID of an incident.
The other names are files.
"""

import re
from collections.abc import Mapping
from importlib import resources
from typing import Final

from google.protobuf import descriptor_pool
from google.protobuf.descriptor_pb2 import MethodOptions

from services.ctl.app import load_commands
from services.gateway.rpc import Method, public_methods

_ARGUMENTS: Final[Mapping[str, tuple[str, ...]]] = {
    "status": ("", "{cluster}", "--full", "--all -o json"),
    "topology": ("", "{cluster}", "--trees", "--problems", "-o json", "{cluster} -o svg"),
    "history": (
        *("", "{cluster}", "{recovery} --full", "-o json", "--limit 1000"),
        *("--blocked --findings", "--instance {replica}", "--text absent"),
    ),
    "explain": ("{primary}", "{cluster} --full"),
    "preflight": ("", "{cluster}"),
    "console": ("--no-browser",),
    "switchover": ("{cluster} --choose --plan",),
    "failover": ("{cluster} --plan",),
    "acknowledge": ("--all --reason benchmark --plan",),
    "export": ("",),
    "apply": ("{fleet_file} --plan",),
    "policy show": ("", "{cluster}"),
    "server list": ("", "{cluster}", "--role primary", "-o json"),
    "cluster list": ("", "--role primary", "-o json"),
    "cluster report": ("", "{cluster}"),
    "cluster primaries": ("",),
    "cluster standby show": ("{cluster}",),
    "cluster analyze": ("--snapshot {snapshot_file}",),
    "router haproxy": ("{cluster}",),
    "router haproxy-script": ("",),
    "node status": ("",),
    "node wait": ("",),
    "node health": ("{recovery_endpoint}",),
    "node config check": ("{config_file}",),
    "node config show": ("{config_file}",),
    "node dns resolve": ("{primary}",),
    "node inspect": ("--store {store_url}",),
}
"""Commands that read, and some dry runs. Any other command named `list` runs without arguments."""
_OPTIONS_OF_CHANGES: Final = {"--plan", "--reason", "--request-id", "--wait-timeout", "--force", "--token"}
_NOT_TIMED: Final = (
    *("verify", "up", "discover", "server errant export", "cluster drill set", "cluster drill unset", "router forget"),
    *("node config import", "node dns clear", "node notify test", "node backup", "node restore-keys"),
    "node support-bundle",
    *("node force-new-group", "access invite", "access accounts create", "access accounts set-password"),
    *(f"access authority {name}" for name in ("create", "sign-node", "sign-agent", "sign-user")),
    "node watch",  # It does not end; `WatchLeader` is timed.
    "router proxysql",  # It reads a ProxySQL.
)
"""Commands that change or create something, although no option shows that."""

_REQUESTS: Final[Mapping[str, Mapping[str, object]]] = {
    **{name: {"instance": "{primary}"} for name in ("GetInstance", "Resolve", "Explain", "Plan", "CheckSeed")},
    **{name: {"recovery_id": "{recovery}"} for name in ("GetRecovery", "WatchRecovery")},
    **{
        name: {"cluster": "{cluster}"} for name in ("GetCluster", "GetPrimary", "WatchPrimary", "GetEpoch", "GetPolicy")
    },
    **{name: {"cluster": "{cluster}"} for name in ("GetReplicas", "WatchReplicas", "GetStandbys")},
    **{name: {"cluster": "{cluster}"} for name in ("Inspect", "Preflight", "ListActions")},
    "GetIncident": {"incident_id": "{incident}"},
    "WatchEvents": {"resume_token": "{first_event}"},
    "WatchTopology": {"snapshot_parts": True},
}
"""Any other method gets an empty request, which asks for the whole fleet."""
_PAGE_ARGUMENTS: Final = {"cluster": "/{cluster}", "preflight": "/{cluster}", "recovery": "/{recovery}"}


def reading_commands() -> list[str]:
    """Return the command lines; exit if a command is not known to read or to change."""
    lines = []
    for path, command in load_commands():
        name, options = " ".join(path), {option for parameter in command.params for option in parameter.opts}
        if name in _ARGUMENTS or path[-1] == "list":
            lines += [f"{name} {arguments}".strip() for arguments in _ARGUMENTS.get(name, ("",))]
        elif not (hasattr(command, "commands") or options & _OPTIONS_OF_CHANGES or name in _NOT_TIMED):
            raise SystemExit(f"does `primacy {name}` read? Add it to a list in {__name__}")
    return lines


def reading_methods() -> list[tuple[Method, dict[str, object]]]:
    """Return the public methods without side effects, each with a request for its largest page and its fullest view."""
    calls = []
    for path, method in public_methods().items():
        described = descriptor_pool.Default().FindMethodByName(path[1:].replace("/", "."))
        if described.GetOptions().idempotency_level == MethodOptions.NO_SIDE_EFFECTS:
            fields, request = described.input_type.fields_by_name, dict(_REQUESTS.get(method.name, {}))
            if "page_size" in fields:
                request["page_size"] = 1000
            if "view" in fields and (views := fields["view"].enum_type):
                request["view"] = next(name for name in views.values_by_name if "FULL" in name)
            calls.append((method, request))
    return calls


def console_pages() -> list[str]:
    """Return the address of each page, after the `#`."""
    script = resources.files("services.gateway.console").joinpath("static/main.js").read_text(encoding="utf-8")
    names = re.findall(r"^  '?(\w*)'?: \w+View,$", script, re.MULTILINE)
    return [f"/{name}{_PAGE_ARGUMENTS.get(name, '')}" for name in names]
