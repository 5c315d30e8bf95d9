"""RESCUE and END_RESCUE: a replica fetches the last transactions of a dead primary from its agent. Pure."""

from copy import replace
from dataclasses import dataclass, fields
from datetime import datetime, timedelta

from services.recovery.core.model.operations import EndRescue, StartRescue
from services.recovery.core.model.sequences import stop_and_start
from services.recovery.core.model.servers.agents import LogOffer, get_primary_host, get_tls_profile_for_agent
from services.recovery.core.model.servers.positions import get_failover_source, with_relay_log_applied
from services.recovery.core.model.step import Step, StepKind, StepState, make_step
from services.recovery.core.model.steps.command import Command, DryRun, StepResult
from services.shared.topology.channel import ChannelSettings, ReplicationChannel
from services.shared.topology.gtid import UNKNOWN_GTIDS, GtidSet
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey


@dataclass(frozen=True, kw_only=True)
class RescueCommand(Command):
    """Let a replica fetch the missing binlog events from the dead primary's agent, through a temporary channel.

    Attributes:
        resets_on_progress: The timeout restarts whenever the replica has received or applied a change.
        offer: The response of the agent.
    """

    kind = StepKind.RESCUE
    handler = "with_agents.rescue"
    sql_handler = "rescue.rescue"
    hold = timedelta(seconds=30)
    phase = "rescue"
    shows_progress = True

    primary: Instance
    timeout: timedelta
    resets_on_progress: bool = False
    offer: LogOffer | None = None

    def finish_step(self, result: StepResult, now: datetime) -> Step:
        step = super().finish_step(result, now)
        sent_nothing = isinstance(result, RescueResult) and not (result.offer and result.offer.gtid_set)
        return replace(step, operations=(), undo=()) if sent_nothing else step

    def assume_success(self, server: Instance, dry_run: DryRun) -> StepResult:
        reading = dry_run.update(with_relay_log_applied(server, fetched_gtids=self.primary.executed_gtid_set))
        return RescueResult(
            self.step.number, StepState.DONE, reading=reading, offer=LogOffer("…"), logged=reading.executed_gtids
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class RescueResult(StepResult):
    """Result of RESCUE.

    Attributes:
        offer: The agent's response, or None if it did not respond. If it offered no transactions, the replica was not
            changed.
        logged: The offered transactions, together with the transactions that the replica had before.
    """

    offer: LogOffer | None = None
    logged: GtidSet = UNKNOWN_GTIDS

    @classmethod
    def of(cls, result: StepResult, offer: LogOffer, logged: GtidSet) -> RescueResult:
        return cls(**{field.name: getattr(result, field.name) for field in fields(result)}, offer=offer, logged=logged)


def rescue_step(replica: Instance, failed: InstanceKey) -> Step:
    """Return the step in which a replica that has applied its relay log fetches the rest from the primary's agent.

    The replica's own channel is stopped completely. If MariaDB restarted only the IO thread later, it would continue
    from the old position, and apply the same transactions again.
    """
    source = get_failover_source(replica, failed)
    channel = replica.channel_from(source) or ReplicationChannel(source)
    own_settings = channel.settings or ChannelSettings()
    settings = ChannelSettings(
        retry_count=1,
        tls_profile=get_tls_profile_for_agent(replica),
        bind=own_settings.bind,
        network_namespace=own_settings.network_namespace,
        privilege_checks_user=own_settings.privilege_checks_user,
        require_row_format=own_settings.require_row_format,
        require_primary_key_check=own_settings.require_primary_key_check,
    )
    stop, _ = stop_and_start(replica, channel)
    operations = (EndRescue(), stop, StartRescue(get_primary_host(replica, failed), settings))
    return make_step(replica, StepKind.RESCUE, operations, reversible=True)


class EndRescueCommand(Command):
    """Remove the temporary channel."""

    kind = StepKind.END_RESCUE
    sql_handler = "rescue.end_rescue"
    hold = timedelta(seconds=30)
    phase = "rescue"

    def assume_success(self, server: Instance, dry_run: DryRun) -> StepResult:
        return self.done(reading=server)


def end_rescue_step(replica: Instance) -> Step:
    return make_step(replica, StepKind.END_RESCUE, (EndRescue(),))
