"""The rules for all that primacy does to a cluster automatically, as five tables. Pure.

In each table, at most one rule (row) applies to a server: the first that matches. The rules that a rule names in
`after` take precedence over it. `docs/reference/roles.md` has the rules of the primary.

A rule exists for a common situation, or because safety or a correct status needs it. A rare coincidence gets no rule:
the server is marked with data drift or as a side of a split brain, and an operator decides.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from services.recovery.core.model.cluster.classify import NEW_PROCESS, State
from services.recovery.core.model.cluster.member import Member
from services.recovery.core.model.servers.record import MemberRecord
from services.recovery.core.rules import conditions, effects
from services.recovery.core.rules.decision.decision import Action, DecisionInput, Row, Wait
from services.shared.topology.role import CONTENDERS, REPLACED, UNUSABLE, Role

Condition = Callable[[Member, DecisionInput], bool]
Note = Role | Callable[[Member, DecisionInput], MemberRecord]
Call = Callable[[Row, Member, DecisionInput], Iterable[Action | Wait]]


@dataclass(frozen=True, slots=True)
class Rule[Effect]:
    """A rule: `effect` applies to a server that has one of `roles` and one of `states`, if all `conditions` hold."""

    row: Row
    sentence: str
    roles: tuple[Role, ...]
    states: tuple[State, ...]
    conditions: list[Condition]
    effect: Effect
    after: Sequence[Row] = ()

    def matches(self, member: Member, inputs: DecisionInput) -> bool:
        has_role_and_state = member.role in self.roles and member.state in self.states
        return has_role_and_state and all(condition(member, inputs) for condition in self.conditions)


class Table[Effect]:
    """An ordered list of rules, of which the first that matches a server applies.

    The rules that a rule names in `after` are tried before it, wherever they stand in the list.
    """

    def __init__(self, title: str, *rules: Rule[Effect]) -> None:
        self.title = title
        self.rules = rules
        by_row = {rule.row: rule for rule in rules}

        def with_earlier(rows: Iterable[Row]) -> Iterator[Row]:
            for row in rows:
                yield from (*with_earlier(by_row[row].after), row)

        # A depth-first walk puts each rule behind its `after` rules; `dict.fromkeys` keeps the first occurrence.
        self._by_precedence = [by_row[row] for row in dict.fromkeys(with_earlier(by_row))]

    def find_rule(self, member: Member, inputs: DecisionInput) -> Rule[Effect] | None:
        return next((rule for rule in self._by_precedence if rule.matches(member, inputs)), None)


# Roles and states are tuples, so that a rule can combine them with `+`.
PRIMARY, REPLICA, LEFT = (Role.PRIMARY,), (Role.REPLICA,), (Role.LEFT,)
CLAIMED, RIVAL, DEPOSED, FENCED = (Role.CLAIMED,), (Role.RIVAL,), (Role.DEPOSED,), (Role.FENCED,)
REPLICAS = REPLICA + LEFT
OTHERS = REPLICAS + CONTENDERS + REPLACED

SAME, UNCONFIRMED = (State.SAME_PROCESS,), (State.UNCONFIRMED,)
OTHER_SERVER, SILENT = (State.OTHER_SERVER,), (State.SILENT,)
RESPONDS, ANY = SAME + UNCONFIRMED + NEW_PROCESS, tuple(State)

# fmt: off
OF_PRIMARY: Final = Table[Call](
    "The primary",
    Rule(Row.DEAD_PRIMARY,
         "The primary is unreachable for its replicas too, or its disk has stalled. primacy promotes the best"
         " replica.",
         PRIMARY, ANY, [conditions.has_primary_failed], effects.follow_findings,
         after=[Row.SPLIT_BRAIN_IN_AN_OUTAGE, Row.NO_REPLICA_LEFT, Row.REINSTALLED_PRIMARY, Row.PRIMARY_LOST_DATA,
                Row.REPLICA_MAY_HAVE_MORE]),
    Rule(Row.RESTARTED_PRIMARY,
         "The primary restarted read-only before a failover, and no member is ahead of it. primacy makes it writable"
         " again.",
         PRIMARY, NEW_PROCESS, [conditions.needs_reopening], effects.reopen_primary,
         after=[Row.REPLICA_MAY_HAVE_MORE, Row.WRITES_ARE_CLOSED, Row.RESTART_WITHOUT_SEMI_SYNC]),
    Rule(Row.FAILOVER_BY_SQL,
         "You promoted one replica while the primary was down or read-only. primacy completes the failover to that"
         " replica.",
         PRIMARY, ANY, [conditions.has_certain_successor, conditions.is_out_of_service], effects.adopt_successor,
         after=[Row.OTHER_WRITER_AT_ITS_ADDRESS, Row.RESTART_IN_A_SPLIT_BRAIN, Row.RESTORED_INTO_ANOTHER_CLUSTER]),
    Rule(Row.SPLIT_BRAIN_IN_AN_OUTAGE,
         "The primary is down or read-only, and another member is `claimed` or a `rival`. primacy makes no server"
         " writable until you choose one.",
         PRIMARY, ANY, [conditions.is_contested, conditions.is_out_of_service], effects.advise_choice,
         after=[Row.FAILOVER_BY_SQL]),
    Rule(Row.RESTART_IN_A_SPLIT_BRAIN,
         "The primary restarted writable, and another member may have been promoted. primacy fences the restarted"
         " primary.",
         PRIMARY, NEW_PROCESS, [conditions.is_contested, conditions.takes_writes], effects.fence_server),
    Rule(Row.NO_REPLICA_LEFT,
         "The primary has failed, and no reachable member can be promoted automatically. The status names a member"
         " for you to adopt.",
         PRIMARY, ANY, [conditions.needs_manual_promotion], effects.advise_adoption),
    Rule(Row.PRIMARY_LOST_DATA,
         "The primary lost transactions in a restart, and another member still has them. primacy promotes a replica.",
         PRIMARY, NEW_PROCESS, [conditions.is_behind_member], effects.fail_over, after=[Row.WRITABLE_AFTER_DATA_LOSS]),
    Rule(Row.REPLICA_MAY_HAVE_MORE,
         "An unreachable replica may have transactions that the primary lost in a restart. The primary stays"
         " read-only until you start or forget that replica.",
         PRIMARY, NEW_PROCESS, [conditions.may_be_behind_silent_replica], effects.advise_start),
    Rule(Row.WRITABLE_AFTER_DATA_LOSS,
         "The primary restarted writable, and a replica is or may be ahead of it. primacy fences the primary, then"
         " fails over or waits for that replica.",
         PRIMARY, NEW_PROCESS, [conditions.takes_writes, conditions.is_behind], effects.fence_server),
    Rule(Row.REINSTALLED_PRIMARY,
         "A server with another UUID responds at the primary's address. primacy promotes a replica.",
         PRIMARY, OTHER_SERVER, [], effects.fail_over),
    Rule(Row.OTHER_WRITER_AT_ITS_ADDRESS,
         "A server with another UUID takes writes at the primary's address. primacy fences that server.",
         PRIMARY, OTHER_SERVER, [conditions.takes_writes], effects.fence_server),
    Rule(Row.RESTORED_INTO_ANOTHER_CLUSTER,
         "The primary restarted with a source in another cluster, for example from a disk snapshot. primacy waits"
         " until you remove that channel.",
         PRIMARY, NEW_PROCESS, [conditions.follows_other_cluster, conditions.is_out_of_service],
         effects.advise_detachment),
    Rule(Row.RESTART_WITHOUT_SEMI_SYNC,
         "The primary restarted writable without the semi-sync settings of strict durability. primacy fences it,"
         " restores the settings, and makes it writable again.",
         PRIMARY, NEW_PROCESS, [conditions.is_writable, conditions.has_lost_semi_sync], effects.fence_server),
    Rule(Row.WRITES_ARE_CLOSED,
         "The primary takes writes during a write freeze. primacy makes it read-only.",
         PRIMARY, RESPONDS, [conditions.has_write_freeze, conditions.takes_writes], effects.fence_server),
    Rule(Row.UNFINISHED_ROLLBACK,
         "A failed switchover or failover left the primary read-only or with a replication channel. primacy completes"
         " the pending rollback.",
         PRIMARY, SAME + UNCONFIRMED, [conditions.has_pending_rollback, conditions.needs_reopening],
         effects.reopen_primary),
    Rule(Row.FENCE_IN_FLIGHT,
         "The primary works, but a delayed statement of a failed recovery could still fence it. primacy kills the"
         " sessions of that recovery.",
         PRIMARY, SAME, [conditions.has_pending_rollback, conditions.is_ready], effects.reopen_primary),
    Rule(Row.NO_REPLICA_ACKNOWLEDGES,
         "Acknowledgements are overdue, or the last semi-sync replica is drained. By default, or with"
         " `--degrade-after`, primacy lets the primary commit without semi-sync.",
         PRIMARY, SAME + UNCONFIRMED, [conditions.must_degrade, conditions.is_uncontested], effects.degrade_primary),
    Rule(Row.OTHER_FINDING,
         "Any other finding, such as a dead intermediate primary, gets its recovery if the policy allows that.",
         PRIMARY, ANY, [], effects.follow_findings),
)

WRITERS: Final = Table[Call](
    "Other writers",
    Rule(Row.SPLIT_BRAIN,
         "The primary works, and a member without a source takes writes too or has errant transactions. primacy"
         " changes neither server until you choose one.",
         CONTENDERS, ANY, [conditions.is_primary_in_service], effects.advise_choice, after=[Row.READ_ONLY_IS_BYPASSED]),
    Rule(Row.WRITABLE_CO_PRIMARY,
         "A co-primary that you have not declared is writable. primacy only reports it.",
         REPLICAS, RESPONDS,
         [conditions.is_writable, conditions.is_undeclared_co_primary, conditions.is_primary_in_service],
         effects.advise_read_only, after=[Row.REPLICA_STARTS_WRITABLE, Row.FORMER_PRIMARY_STARTS_WRITABLE]),
    Rule(Row.FORMER_PRIMARY_IS_WRITABLE,
         "A replaced primary, or a member that needs a rebuild, takes writes, so it is fenced at once.",
         REPLACED, RESPONDS, [conditions.takes_writes], effects.fence_server),
    Rule(Row.FORMER_PRIMARY_IS_UNFENCED,
         "A replaced primary cannot rejoin yet, and `read_only` alone lets privileged accounts write there. primacy"
         " fences it.",
         DEPOSED, RESPONDS, [conditions.admits_writes, conditions.are_repairs_delayed], effects.fence_server),
    Rule(Row.RESTART_ENDS_A_FENCE,
         "A `fenced` or `diverged` member restarted, and privileged accounts can write there. primacy fences it"
         " again.",
         (Role.FENCED, Role.DIVERGED), RESPONDS, [conditions.has_lost_fence, conditions.has_no_procedure],
         effects.fence_server),
    Rule(Row.REPLICA_STARTS_WRITABLE,
         "A replica that was read-only has restarted writable, so it is made read-only.",
         REPLICAS, NEW_PROCESS, [conditions.takes_writes], effects.fence_server),
    Rule(Row.FORMER_PRIMARY_STARTS_WRITABLE,
         "A replica that was once the primary restarted writable. primacy makes it read-only, even if you had made it"
         " writable before the restart.",
         REPLICAS, UNCONFIRMED, [conditions.takes_writes, conditions.was_primary, conditions.has_new_process],
         effects.fence_server),
    Rule(Row.REPLICA_IS_FOUND_WRITABLE,
         "A replica is writable, and primacy has never seen it read-only. primacy makes it read-only, and leaves its"
         " sessions alone. If you make it writable again, it stays so.",
         REPLICA, UNCONFIRMED,
         [conditions.is_writable_by_default, conditions.has_valid_source, conditions.is_cluster_at_rest],
         effects.fence_server),
    Rule(Row.READ_ONLY_IS_BYPASSED,
         "Privileged clients keep writing on a read-only member that was the primary, so it is fenced.",
         REPLICAS + RIVAL, RESPONDS, [conditions.takes_writes, conditions.is_read_only, conditions.was_primary],
         effects.fence_server),
)

REPAIRS: Final = Table[Call](
    "Repairs, while the primary works",
    Rule(Row.FORMER_PRIMARY_RETURNS,
         "The former primary responds again. primacy fences it, and rejoins it as a replica if it has no transactions"
         " that the new primary lacks.",
         DEPOSED, RESPONDS, [conditions.is_read_only, conditions.may_rejoin, conditions.can_rejoin_now],
         effects.rejoin_member),
    Rule(Row.FORMER_PRIMARY_CANNOT_REJOIN,
         "The former primary responds again, but its rejoin is disabled or refused. primacy fences it and compares it"
         " with the new primary. If it has errant transactions, it needs a rebuild.",
         DEPOSED, RESPONDS, [conditions.is_read_only], effects.fence_server),
    Rule(Row.GIVEN_UP_MEMBER_RETURNS,
         "A member was given up before binary logs filled a disk, and the primary lacks the logs that it needs. primacy"
         " rebuilds it, unless it has data of its own, is delayed, or you have stopped it.",
         REPLICAS + FENCED + UNUSABLE, RESPONDS,
         [conditions.is_given_up, conditions.has_nothing_to_lose, conditions.may_replace_given_up],
         effects.rebuild_member),
    Rule(Row.STOPPED_REPLICA,
         "primacy starts replication again after a transient stop: a restart, a lock wait timeout, a deadlock,"
         " running out of connection attempts, or a stop by primacy that ended too late. Replication stays stopped"
         " after any other error, such as a duplicate key, or if you stopped it.",
         REPLICA, SAME, [conditions.has_transient_stop, conditions.may_be_started, conditions.can_resume],
         effects.start_replication),
    Rule(Row.SOURCE_IS_BACK,
         "The source of a replica has restarted, but the replica's next connection attempt may be far off. primacy"
         " restarts the IO thread. It also does so, with the address of the source, if commits wait for a replica that"
         " cannot resolve the name, or if the source has restarted with another address.",
         REPLICA, SAME, [conditions.needs_reconnection, conditions.may_be_started, conditions.can_resume],
         effects.reconnect_replica),
    Rule(Row.REWIND,
         "A crashed former primary is about to start with transactions that no client saw committed, so the optional"
         " agent on its host saves them and cuts them from its binary log.",
         DEPOSED, SILENT, [conditions.is_start_delayed, conditions.may_be_rewound], effects.rewind_member),
    Rule(Row.LEFT_BEHIND,
         "A `left` or `fenced` member is attached to the primary, unless it has transactions of its own.",
         FENCED + LEFT, RESPONDS, [conditions.may_rejoin], effects.rejoin_member, after=[Row.REJOIN_IS_REFUSED]),
    Rule(Row.REJOIN_IS_REFUSED,
         "With `--rebuild-automatically`, a member that cannot be attached is rebuilt.",
         FENCED + LEFT, RESPONDS, [conditions.may_be_rebuilt, conditions.needs_copy], effects.rebuild_member),
    Rule(Row.AUTOMATIC_REBUILD,
         "With `--rebuild-automatically`, a `diverged` or `copying` member is rebuilt.",
         UNUSABLE, RESPONDS, [conditions.is_read_only, conditions.may_be_rebuilt], effects.rebuild_member),
    Rule(Row.ONLY_UNACKNOWLEDGED_WRITES,
         "With `--rebuild-unacknowledged`, which strict durability implies, a `diverged` or `copying` member is"
         " rebuilt if no client saw its errant transactions committed.",
         UNUSABLE, RESPONDS,
         [conditions.has_only_unacknowledged, conditions.may_discard_unacknowledged, conditions.has_no_unread_replica],
         effects.rebuild_member),
    Rule(Row.NEEDS_REBUILD,
         "Any other `diverged` or `copying` member stays read-only, and primacy advises a rebuild.",
         UNUSABLE, RESPONDS, [conditions.is_read_only], effects.advise_rebuild),
    Rule(Row.REINSTALLED_FORMER_PRIMARY,
         "A new server without a source has the address of a former primary, so a rebuild is advised.",
         REPLACED, OTHER_SERVER, [conditions.was_primary, conditions.is_reinstalled], effects.advise_rebuild),
)

PUBLICATIONS: Final = Table[None](
    "A new primary without a recovery",
    Rule(Row.SWITCHOVER_BY_SQL,
         "You made the primary a read-only replica of the only writable server, which has all the primary's"
         " transactions and any required semi-sync. primacy publishes that server as the primary.",
         REPLICAS + CONTENDERS, SAME + UNCONFIRMED,
         [conditions.is_followed_by_primary, conditions.has_required_semi_sync], None),
    Rule(Row.PROMOTED_BY_ANOTHER_TOOL,
         "The mode is not `act`, and the replicas have moved from the primary to the only writable server. primacy"
         " publishes that server as the primary.",
         REPLICAS + CONTENDERS, RESPONDS, [conditions.is_only_watched, conditions.is_primary_abandoned], None),
    Rule(Row.ELECTED_BY_ITS_GROUP,
         "The replication group or Galera cluster of the primary has chosen another writer. primacy publishes that"
         " server as the primary.",
         OTHERS, RESPONDS, [conditions.is_in_group_of_primary], None),
)

NOTES: Final = Table[Note](
    "Changes of the record alone",
    Rule(Row.MISSED_A_DATA_LOSS,
         "The primary lost transactions in a restart, and continues while a member is unreachable. That member is"
         " marked with data drift: it may have the lost transactions, whose GTIDs the primary reuses.",
         OTHERS, SILENT, [conditions.does_primary_stay_after_loss], effects.suspect_reused_gtids),
    Rule(Row.SEVERE_DRIFT,
         "A member whose data drift forbids replication becomes `diverged`.",
         OTHERS, ANY, [conditions.must_not_replicate], effects.mark_diverged),
    Rule(Row.MISSED_A_RESTART,
         "A primary that does not flush each commit restarted, and continues while a replica is unreachable. That"
         " replica is marked with data drift: it may have commits that the primary lost.",
         REPLICAS, SILENT, [conditions.does_primary_stay_unflushed], effects.note_missed_restart),
    Rule(Row.INTENDED_WRITER,
         "A declared co-primary or a member of a group is a `replica` that may be writable.",
         OTHERS, RESPONDS, [conditions.may_write_by_design], effects.exempt_as_replica),
    Rule(Row.PROMOTED_SERVER_IS_GONE,
         "A `claimed` member is unreachable while the primary takes writes. The member becomes `deposed`.",
         CLAIMED, SILENT + OTHER_SERVER, [conditions.has_primary_continued], Role.DEPOSED),
    Rule(Row.TWO_WRITERS,
         "A `claimed` member and the primary both take writes. The member becomes a `rival`.",
         CLAIMED, SAME, [conditions.is_promoted, conditions.has_primary_continued], Role.RIVAL),
    Rule(Row.PROMOTED_BY_SQL,
         "A running replica was made writable, and receives from no source, so it is `claimed`.",
         REPLICAS + CLAIMED, SAME, [conditions.is_promoted], Role.CLAIMED),
    Rule(Row.RESTART_IS_NO_PROMOTION,
         "A replica that has started writable keeps its role.",
         REPLICAS, NEW_PROCESS, [conditions.is_writable], effects.keep_record),
    Rule(Row.UNEXPLAINED_WRITER,
         "A writable member without a source, which was not seen read-only since its start, is a `rival`.",
         REPLICAS + CONTENDERS, RESPONDS, [conditions.is_promoted], Role.RIVAL),
    Rule(Row.DETACHED_WITH_WRITES,
         "A replica without a channel may have transactions of its own, so it is a `rival`.",
         REPLICA + CONTENDERS, RESPONDS, [conditions.may_have_branched], Role.RIVAL),
    Rule(Row.RESTARTED_WITH_WRITES,
         "A `left` member restarted without a channel, and may have transactions of its own. It becomes a `rival`.",
         LEFT, NEW_PROCESS, [conditions.may_have_branched], Role.RIVAL),
    Rule(Row.SPLIT_BRAIN_HAS_ENDED,
         "Any other `claimed` or `rival` member that responds no longer competes with the primary, and becomes"
         " `left`.",
         CONTENDERS, RESPONDS, [], Role.LEFT),
    Rule(Row.REPAIRED_BY_HAND,
         "A `fenced`, `diverged` or `copying` member replicates and is read-only, so it is a `replica`, unless"
         " primacy can rebuild it now because no client saw its errant transactions committed.",
         FENCED + UNUSABLE, RESPONDS, [conditions.is_attached, conditions.awaits_no_rebuild],
         effects.confirm_as_replica),
    Rule(Row.ATTACHED_BY_ANOTHER_TOOL,
         "The mode is not `act`, and a `deposed` member replicates and is read-only. The member becomes a `replica`.",
         DEPOSED, RESPONDS, [conditions.is_only_watched, conditions.is_attached], effects.confirm_as_replica),
    Rule(Row.REPLICATES_AGAIN,
         "A `left` member replicates from the primary or from a replica. The member becomes a `replica`, unless its"
         " source is a former primary and a rejoin can move it.",
         LEFT, RESPONDS, [conditions.has_valid_source, conditions.may_keep_source], effects.confirm_as_replica),
    Rule(Row.LOG_OUT_OF_ORDER,
         "A MariaDB member would skip transactions if it resumed from the primary, so it is `diverged`.",
         REPLICAS + FENCED, RESPONDS, [conditions.would_skip_transactions], Role.DIVERGED),
    Rule(Row.REJOIN_HAS_FAILED,
         "A member cannot get or apply the binary log of the primary after a rejoin, so it is `diverged`.",
         LEFT + FENCED, RESPONDS, [conditions.cannot_apply], Role.DIVERGED),
    Rule(Row.RECEIVED_UNACKNOWLEDGED_WRITES,
         "A member received errant transactions from a former primary, and no client saw them committed. The member"
         " is `diverged` too, and the record keeps that proof for its rebuild.",
         (Role.LEFT, Role.DIVERGED), RESPONDS, [conditions.shares_unacknowledged], effects.diverge_with_source),
    Rule(Row.POWER_CUT_UNDOES_A_MOVE,
         "A MariaDB replica restarted without its channel, or with the just replaced primary as its source: a power"
         " cut can undo `CHANGE MASTER`. The replica becomes `left`.",
         REPLICA, (State.RESTARTED,), [conditions.has_reverted_channel], Role.LEFT),
    Rule(Row.SOURCE_WAS_REPLACED,
         "The source of a replica is a replaced primary or needs a rebuild, so the replica is `left`.",
         REPLICA, RESPONDS, [conditions.has_replaced_source], Role.LEFT),
    Rule(Row.SOURCE_LACKS_LOGS,
         "An intermediate primary lacks the logs that a replica needs, so the replica is `left`.",
         REPLICA, RESPONDS, [conditions.source_lacks_binlogs, conditions.has_intermediate_source], Role.LEFT),
    Rule(Row.REPLICA_IS_READ,
         "The record keeps the start time of a replica, and why its replication has stopped.",
         REPLICAS, RESPONDS, [], effects.confirm_process),
    Rule(Row.PRIMARY_IS_READ,
         "primacy records the start time and the GTID position of a working primary.",
         PRIMARY, UNCONFIRMED, [conditions.is_ready], effects.confirm_process),
    Rule(Row.RESTART_IS_ACCEPTED,
         "The primary works after a restart, no member is ahead of it, and none was promoted. primacy records the new"
         " start time and GTID position.",
         PRIMARY, NEW_PROCESS, [conditions.is_ready, conditions.is_uncontested, conditions.has_lost_nothing],
         effects.confirm_process),
    Rule(Row.BINARY_LOG_WAS_RESET,
         "The binary log of the primary was reset. primacy records the new GTID position.",
         PRIMARY, SAME, [conditions.has_outdated_record, conditions.is_ready], effects.confirm_process),
    Rule(Row.ROLLBACK_IS_NEEDLESS,
         "The primary works although a rollback failed, and primacy is not allowed to retry. primacy drops the"
         " pending rollback.",
         PRIMARY, SAME, [conditions.has_pending_rollback, conditions.is_ready, conditions.cannot_be_reopened],
         effects.confirm_process),
)
"""The rules that change only a server's stored record, such as its role; applied before any recovery is chosen."""
# fmt: on

TABLES: Final = (OF_PRIMARY, WRITERS, REPAIRS, PUBLICATIONS, NOTES)
