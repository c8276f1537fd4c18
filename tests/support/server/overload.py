"""A clock for overloads that moves only when a test says so."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from pyesdb.server.calls import overload
from pyesdb.server.gateway import admission

PATIENCE_S = 120
"""A timeout that only the test's clock reaches."""


class StoppedClock:
    now = 1000.0


@pytest.fixture
def stopped(monkeypatch: pytest.MonkeyPatch) -> StoppedClock:
    clock = StoppedClock()
    for module in overload, admission:
        monkeypatch.setattr(module, "monotonic", lambda: clock.now)
    return clock


def begin_overload(detector: overload.OverloadDetector, patience_s: float = PATIENCE_S) -> None:
    for _ in range(overload.MISSES):
        with patch.object(overload, "MISS_GAP_S", 0):
            detector.record_miss(patience_s, overload.MODEST_CALLS + 1)
