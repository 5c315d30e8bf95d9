"""The registry of recovery's test nodes."""

from copy import replace

from primacy.consensus.v1 import registry_pb2 as pb

from services.shared.group_version import MAX_GROUP_VERSION
from services.shared.registry.items import Registry, Scope
from services.shared.registry.policy import DEFAULT_POLICY, Policy, stored_policy


def as_asynchronous(registry: Registry, planning: Policy = DEFAULT_POLICY) -> Registry:
    """Return a registry at the current group version whose fleet declines the default durability.

    The servers of these tests replicate asynchronously. The loss rule is that of `planning`, unless a test stores one.
    """
    fleet: pb.Policy = stored_policy(loss_rule=planning.loss_rule, max_lost_transactions=planning.max_lost_transactions)
    fleet.fleet = True
    fleet.MergeFrom(registry.policies.get(Scope(), pb.Policy()))
    return replace(registry, policies={**registry.policies, Scope(): fleet}, group_version=MAX_GROUP_VERSION)
