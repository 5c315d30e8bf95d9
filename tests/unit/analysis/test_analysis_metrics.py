"""What Prometheus is told of analysis."""

from services.analysis.app import AnalysisApp
from services.analysis.core.model import AnalysisLimits
from services.analysis.metrics import make_gauges
from services.shared.runtime.telemetry.metrics import Metrics
from tests.unit.analysis.builders import State, a_primary, a_replica, a_topology, at
from tests.unit.analysis.fakes import FakeHealth, FakeSource


async def test_findings_evidence_and_differences_are_told() -> None:
    app = AnalysisApp(FakeSource(), FakeHealth(), lambda: at(3), AnalysisLimits(), 10)
    metrics = Metrics()
    make_gauges(metrics.meter("analysis"), app)
    assert "primacy_analysis_evidence_age_seconds " not in metrics.text().decode()
    await app._take(a_topology(a_primary(answers=False), a_replica(1, State.FAILING)), True)
    told = metrics.text().decode()
    assert 'primacy_analysis_findings{code="DeadMaster"} 1.0' in told
    assert "primacy_analysis_evidence_age_seconds 2.0" in told
    assert "primacy_analysis_unheard 0.0" in told
