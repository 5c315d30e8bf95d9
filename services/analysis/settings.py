"""Settings of the analysis service."""

from __future__ import annotations

import re
from typing import Annotated

from pydantic import AfterValidator, PositiveInt
from pydantic_settings import SettingsConfigDict

from services.analysis.core.model import AnalysisLimits
from services.shared.runtime.nodes import Service
from services.shared.runtime.settings import Duration, HostPort, ServiceSettings, listener, local_endpoint
from services.shared.runtime.values import parse_duration


def _check_pattern(text: str) -> str:
    try:
        re.compile(text)
    except re.error as error:
        raise ValueError(f"{text!r} is not a regular expression: {error}") from None
    return text


Pattern = Annotated[str, AfterValidator(_check_pattern)]


class AnalysisSettings(ServiceSettings):
    """Settings of analysis, from the environment variables `PRIMACY_ANALYSIS_<NAME>`."""

    model_config = SettingsConfigDict(env_prefix="PRIMACY_ANALYSIS_")

    listen: HostPort = listener(Service.ANALYSIS)
    """Address on which the API listens; port 0 selects a free port."""
    discovery_endpoint: HostPort = local_endpoint(Service.DISCOVERY)
    """Address of the discovery service of this node."""
    discovery_silence: Duration = parse_duration("3s")
    """A stream from discovery without a message for this long is dead; discovery sends at least one per second."""
    consensus_endpoint: HostPort = local_endpoint(Service.CONSENSUS)
    """Address of the consensus service of this node, which stores downtimes, maintenances, rules, policies and
    settings."""
    peers: tuple[HostPort, ...] | None = None
    """JSON list of the analysis services of the other nodes, whose findings are compared before a failover."""
    peer_silence: Duration = parse_duration("3s")
    """A stream from another node or from consensus without a message for this long is dead; they send one per
    second."""
    watcher_limit: PositiveInt = 1000
    """Unread changes after which a watching client is disconnected; limits the memory that a stuck client can use."""
    reasonable_replication_lag: Duration = parse_duration("10s")
    """A replica with a higher lag counts as lagging."""
    reasonable_locked_semi_sync: Duration | None = None
    """How long the binary log position of a primary that waits for semi-synchronous replicas must be unchanged before
    the primary counts as locked. Unset or zero: `reasonable_replication_lag`."""
    reduce_analysis_count: bool = True
    """Do not analyse healthy instances without replicas."""
    recovery_ignore_hostname_filters: tuple[Pattern, ...] = ()
    """JSON list of regular expressions; instances whose host name matches one of them are never reported."""

    @property
    def limits(self) -> AnalysisLimits:
        return AnalysisLimits(
            lag=self.reasonable_replication_lag,
            locked_semi_sync=self.reasonable_locked_semi_sync,
            reduce=self.reduce_analysis_count,
            ignored_hosts=self.recovery_ignore_hostname_filters,
        )
