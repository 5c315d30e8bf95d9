"""Compares a ProxySQL with settings that a request proposes, and changes nothing."""

from collections.abc import Callable
from datetime import timedelta
from typing import Final

from primacy.recovery.v1.health_pb2 import PreviewProxysqlRequest, PreviewProxysqlResponse

from services.recovery.controller.node import RecoveryNode
from services.recovery.core.model.errors import WorkRefused
from services.recovery.integrations.proxysql.admin import Admin, ProxysqlAccount
from services.recovery.integrations.proxysql.router import Proxysql
from services.recovery.integrations.proxysql.rows import ClusterHostgroups, ServerAddress, require_distinct
from services.recovery.integrations.proxysql.wanted import WantedClusters
from services.recovery.integrations.publish.ports import StoreUnavailable
from services.recovery.integrations.publish.stores import Resolve
from services.shared.runtime.errors import InvalidField

_TIMEOUT: Final = timedelta(seconds=3)


async def preview(node: RecoveryNode, resolve: Resolve, request: PreviewProxysqlRequest) -> PreviewProxysqlResponse:
    """Return the comparison, or raise `InvalidField` or `WorkRefused`.

    The account is that of the request: the password in the settings is not sent to an address that a caller names.
    """
    entries = _parsed("hostgroups", lambda: require_distinct(tuple(map(ClusterHostgroups.parse, request.hostgroups))))
    addresses = _parsed("addresses", lambda: tuple(map(ServerAddress.parse, request.addresses)))
    account = ProxysqlAccount(request.user, lambda: request.password)
    admin = _parsed("endpoint", lambda: Admin(request.endpoint, account, _TIMEOUT))
    wanted = WantedClusters(node.state, node.policies, entries, addresses)
    try:
        return await Proxysql(admin, wanted, resolve, lambda: False, _TIMEOUT).preview()
    except StoreUnavailable as error:
        raise WorkRefused(f"{node.name} cannot use {error}") from None
    finally:
        await admin.close()


def _parsed[T](field: str, parse: Callable[[], T]) -> T:
    try:
        return parse()
    except ValueError as error:
        raise InvalidField(field, str(error)) from None
