"""What the steps of a rewind read from a server. Its agent makes the changes. Runs in a thread."""

from services.recovery.core.model.step import StepState
from services.recovery.core.model.steps.command import StepResult
from services.recovery.core.model.steps.rewind import CheckRowsCommand, KillCommand, RowsResult
from services.recovery.execute.work import Work
from services.recovery.export.errors import ExportFailed
from services.shared.mysql.errors import ConnectionLost, ServerTimeout, ServerUnreachable
from services.shared.topology.process import ProcessMatch, match_process
from services.shared.topology.server import WaitCause


def find_waiting_commits(work: Work[KillCommand]) -> StepResult:
    if match_process(work.read(), work.command.process) is not ProcessMatch.SAME:
        return StepResult(work.number, StepState.SKIPPED, "it has restarted since it was the primary")
    count = work.command.unacknowledged_count
    if count is not None and work.session.read_semi_sync(work.instance).semi_sync.unacknowledged_count != count:
        return StepResult(work.number, StepState.SKIPPED, "it has completed commits without a replica")
    if work.session.wait_cause() is WaitCause.SEMI_SYNC:
        return work.done("its commits wait for replicas")
    return StepResult(work.number, StepState.SKIPPED, "no commit waits for replicas")


def check_rows(work: Work[CheckRowsCommand]) -> StepResult:
    try:
        committed = work.adapter.first_committed(work.instance.key, work.command.tail)
    except ExportFailed as error:
        if isinstance(error.__cause__, ConnectionLost | ServerTimeout | ServerUnreachable):
            return work.failed(error.problem)
        return RowsResult(work.number, StepState.FAILED, error=error.problem)
    if committed:
        problem = f"{committed} was committed, as after a KILL of its session"
        return RowsResult(work.number, StepState.FAILED, error=problem, committed=True)
    return work.done("every row is as it was before the transactions that its rewind has cut")
