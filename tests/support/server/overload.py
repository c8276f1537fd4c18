"""A clock for overloads that moves only when a test says so."""

from typing import Any
from unittest.mock import patch

import pytest

from pyesdb.server.calls import call, overload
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
        with patch.multiple(overload, MISS_GAP_S=0, MISS_SHARE=0):
            detector.record_miss(patience_s, overload.MODEST_CALLS + 1)


def make_calls_late(server: Any, token_name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a server drop every call of a token that an overload may drop."""
    monkeypatch.setattr(overload, "DELIVERY_S", 3600)
    monkeypatch.setattr(call, "MODEST_CALLS", 0)
    begin_overload(server.app.service.shared.shares._by_name[token_name].overload)
