"""`wait_for` returns when the read model has everything up to a position."""

import pytest

import pyesdb
from tests.support.projections.kits import Kit


def test_wait_for_waits_only_for_selected_events(kit: Kit) -> None:
    counting = kit.projection()

    def wait_for(position: object, timeout: object = 0) -> None:
        kit.call(counting.wait_for, kit.store, kit.target, position, timeout=timeout)

    wait_for(None)
    kit.append("a", 1)
    with pytest.raises(pyesdb.DeadlineExceeded, match="has not started"):
        wait_for(1)
    kit.catch_up(counting)
    kit.append("a", 1, type="Other")
    kit.append("a", 2)
    wait_for(2)
    with pytest.raises(pyesdb.DeadlineExceeded, match="is at 1, and did not reach position 3"):
        wait_for(3, 0.005)
    kit.catch_up(counting)
    wait_for(3)
    with pytest.raises(pyesdb.DeadlineExceeded):
        wait_for(4)
    for position, timeout in ((-1, 1), ("3", 1), (True, 1), (3, -1), (3, None)):
        with pytest.raises(pyesdb.RequestError):
            wait_for(position, timeout)


@pytest.mark.slow
def test_wait_for_returns_when_another_thread_has_projected_the_event(kit: Kit) -> None:
    if kit.kind.endswith("connection"):
        pytest.skip("a connection serves one caller at a time")
    counting = kit.projection()
    with kit.running(counting.projector(kit.store, kit.target)):
        for n in range(1, 4):
            kit.append("a", 1)
            kit.call(counting.wait_for, kit.store, kit.target, n, timeout=60)
            assert kit.totals() == {"a": (n, n)}
