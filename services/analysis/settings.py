"""Settings of the analysis service."""

from typing import ClassVar

from pydantic_settings import SettingsConfigDict

from services.analysis.core.model import AnalysisLimits
from services.shared.runtime.config.configuration import Internal
from services.shared.runtime.config.nodes import Service
from services.shared.runtime.config.settings import (
    Duration,
    HostPort,
    OptionalHostPort,
    ServiceSettings,
    listener,
    local_endpoint,
    metrics_listener,
)
from services.shared.runtime.config.values import parse_duration


class AnalysisSettings(ServiceSettings):
    """Analysis has only the common settings; its limits are changed for the whole group, with `primacy setting`."""

    model_config = SettingsConfigDict(env_prefix="PRIMACY_ANALYSIS_")

    # Not settings: derived from the address of the node, or constants for which tests pass other values.
    metrics_listen: Internal[OptionalHostPort] = metrics_listener(Service.ANALYSIS)
    listen: Internal[HostPort] = listener(Service.ANALYSIS)
    """Address on which the API listens; port 0 selects a free port."""
    discovery_endpoint: Internal[HostPort] = local_endpoint(Service.DISCOVERY)
    """Address of the discovery service of this node."""
    consensus_endpoint: Internal[HostPort] = local_endpoint(Service.CONSENSUS)
    """Address of the consensus service of this node, which stores downtimes, rules, policies and settings."""
    peers: Internal[tuple[HostPort, ...] | None] = None
    """The analysis services of the other nodes; None = according to the membership of the group."""
    discovery_silence: Internal[Duration] = parse_duration("3s")
    """A stream from discovery without a message for this long is dead; discovery sends at least one per second."""
    peer_silence: Internal[Duration] = parse_duration("3s")
    """A stream from another node without a message for this long is dead; it sends one per second."""
    reasonable_replication_lag: Internal[Duration] = parse_duration("10s")
    """A replica with a higher lag counts as lagging."""
    reasonable_locked_semi_sync: Internal[Duration | None] = None
    """How long the binary log position of a primary that waits for semi-synchronous replicas must be unchanged before
    the primary counts as locked. Unset or zero: `reasonable_replication_lag`."""

    # Constants.
    watcher_limit: ClassVar[int] = 1000
    """Unread changes after which a watching client is disconnected; limits the memory that a stuck client can use."""

    @property
    def limits(self) -> AnalysisLimits:
        return AnalysisLimits(lag=self.reasonable_replication_lag, locked_semi_sync=self.reasonable_locked_semi_sync)
