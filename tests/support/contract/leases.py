"""Moves the clock of leases forward."""

import time
from types import SimpleNamespace
from typing import Any

import pytest

from pyesdb.api.consuming import background, claims, in_flight
from pyesdb.api.consuming import consumer as steps
from tests.support.contract.consuming import SOON_S


@pytest.fixture
def later(monkeypatch: pytest.MonkeyPatch) -> Any:
    """Moves the monotonic clock of consumers."""
    ahead = SimpleNamespace(seconds=0.0)
    fake = SimpleNamespace(monotonic=lambda: time.monotonic() + ahead.seconds)
    for module in (steps, claims, in_flight, background):
        monkeypatch.setattr(module, "time", fake)
    return ahead


def until(true: Any) -> None:
    """Wait for what must come: only a broken consumer takes long."""
    end = time.monotonic() + SOON_S
    while not true():
        assert time.monotonic() < end
