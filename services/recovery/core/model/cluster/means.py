"""What a primacy node has for its recoveries, apart from SQL: hooks, key-value stores, routers and agents. Pure."""

from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

from services.recovery.core.model.hooks import NO_HOOKS, HookPoint, Hooks
from services.recovery.core.model.recovery import DEFAULT_APPLY_TIMEOUT, RecoveryOptions
from services.recovery.core.model.servers.copies import CopyHosts, no_copy_host
from services.shared.registry.policy import Policy
from services.shared.topology.key import InstanceKey


@dataclass(frozen=True, slots=True)
class Means:
    """The part of a `Cluster` that all clusters of a node share. Its functions only look values up, without I/O.

    Attributes:
        stores: The key-value stores that get each new primary.
        apply_timeout: Longest time without progress of an applier, unless a request sets a limit.
        has_replication_account: The node's settings include a replication account, or a query for one.
        has_routers: Returns whether a promotion in a cluster ends only when its routers have the new primary.
        has_agent: Returns whether an agent responds on the host of a server, and knows its process.
        asks_for_rewinds: Returns whether the agent of a server asks for a rewind before each start of mysqld.
        copy_hosts: What the agents on the database hosts report about their ability to copy a server.
        server_policy: Returns the policy of a server in a cluster. None: every server has the policy of its cluster.
        unwatched_until: Returns the time until which all known nodes were off, if a further node has not reported
            since, and so may have forced writes; otherwise None.
        was_forced: Returns whether a node has forced the writes of a server, by its UUID, which is not recorded yet.
    """

    hooks: Hooks = NO_HOOKS
    stores: tuple[str, ...] = ()
    apply_timeout: timedelta = DEFAULT_APPLY_TIMEOUT
    has_replication_account: bool = True
    has_routers: Callable[[str], bool] = lambda _: False
    has_agent: Callable[[InstanceKey], bool] = lambda _: False
    asks_for_rewinds: Callable[[InstanceKey], bool] = lambda _: False
    copy_hosts: CopyHosts = no_copy_host
    server_policy: Callable[[str, InstanceKey], Policy] | None = None
    unwatched_until: Callable[[], datetime | None] = lambda: None
    was_forced: Callable[[str], bool] = lambda _: False

    def get_hooks(self, options: RecoveryOptions) -> Hooks:
        """Return the hooks of a recovery with these options. A request cannot skip the fencing hooks."""
        return self.hooks.only(HookPoint.FENCE) if options.skip_hooks else self.hooks

    @property
    def rebuild_hook(self) -> str:
        """The hook that copies a server, as steps name it; empty if there is none."""
        return next((hook.subject for hook in self.hooks.at(HookPoint.REBUILD)), "")


NO_MEANS: Final = Means()
