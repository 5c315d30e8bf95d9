"""Filters the list of servers, for example by role, tag, version or data center. Pure."""

import enum
from dataclasses import dataclass

from services.shared.topology.instance import Instance
from services.shared.topology.server import Flavor


class InstanceRole(enum.Enum):
    """The role of an instance in its topology."""

    PRIMARY = "primary"
    INTERMEDIATE = "intermediate"
    REPLICA = "replica"
    GROUP_MEMBER = "group_member"


@dataclass(frozen=True, slots=True)
class InstanceFilter:
    """Selects the instances that match all given conditions.

    Attributes:
        tag: Instances with this tag: `name`, or `name=value`.
    """

    roles: tuple[InstanceRole, ...] = ()
    tag: str = ""
    version_prefix: str = ""
    data_center: str = ""
    region: str = ""
    environment: str = ""
    pool: str = ""
    flavor: Flavor | None = None
    only_unreachable: bool = False

    def matches_instance(self, instance: Instance, *, has_replicas: bool) -> bool:
        """Return whether an instance matches all conditions of the filter."""
        return all(
            (
                not self.roles or classify_role(instance, has_replicas=has_replicas) in self.roles,
                not self.tag or self._has_tag(instance),
                instance.version.startswith(self.version_prefix),
                self.data_center in ("", instance.data_center),
                self.region in ("", instance.region),
                self.environment in ("", instance.environment),
                not self.pool or self.pool in instance.pools,
                self.flavor in (None, instance.flavor),
                not self.only_unreachable or instance.reading.has_failed,
            )
        )

    def _has_tag(self, instance: Instance) -> bool:
        name, equals, value = self.tag.partition("=")
        return any(tag.name == name and (not equals or tag.value == value) for tag in instance.tags)


def classify_role(instance: Instance, *, has_replicas: bool) -> InstanceRole:
    """Return the role of a server in its replication topology."""
    if instance.group is not None:
        return InstanceRole.GROUP_MEMBER
    if not instance.sources or instance.co_primary:
        return InstanceRole.PRIMARY
    return InstanceRole.INTERMEDIATE if has_replicas else InstanceRole.REPLICA
