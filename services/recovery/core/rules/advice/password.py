"""Advice after a change of the replication password. Pure."""

from services.recovery.core.model import advised
from services.shared.advice.advice import Advice, ByHand
from services.shared.advice.login import STORE_PASSWORD
from services.shared.topology.key import InstanceKey


def advise_new_password(member: InstanceKey, *, has_account: bool) -> Advice:
    """Advise giving all replicas the current password. `has_account` is whether nodes know the replication account."""
    configure = "set mysql.replication_user and mysql.replication_password_file on every node, and restart the nodes"
    return Advice.of(ByHand(STORE_PASSWORD if has_account else configure), advised.set_password(member))
