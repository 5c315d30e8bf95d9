"""A real prober for each test."""

import logging
from collections.abc import AsyncIterator

import pytest

from services.discovery.probe.prober import PymysqlProber
from services.shared.runtime.system import RealSystem
from tests.unit.discovery.probe.probers import CONNECTION, SIZES, Signals


@pytest.fixture
def signals() -> Signals:
    return Signals()


@pytest.fixture
async def prober(signals: Signals, caplog: pytest.LogCaptureFixture) -> AsyncIterator[PymysqlProber]:
    made = PymysqlProber(CONNECTION, SIZES, RealSystem(), signals)
    yield made
    await made.close()
    assert [record for record in caplog.records if record.levelno >= logging.ERROR] == []
