"""Persistent subscriptions against the model."""

from typing import Any

import pytest
from hypothesis.stateful import run_state_machine_as_test

from tests.support.property.consumers import ParkingEvents, ParkingStreams, WithoutOrder
from tests.support.property.machines import long, short

MACHINES = [ParkingStreams, ParkingEvents, WithoutOrder]


@pytest.mark.slow
@pytest.mark.parametrize("machine", MACHINES)
def test_nothing_is_lost_or_out_of_order(machine: Any) -> None:
    run_state_machine_as_test(machine, settings=short(12, 60))  # type: ignore[no-untyped-call]


@pytest.mark.slow
def test_the_model_allows_claimed_events_before_a_replayed_one() -> None:
    machine = ParkingEvents()
    machine.fill(3)
    machine.take("x", 3)
    machine.nack("x", 2, "park", None)
    machine.append("c", 3)
    machine.take("y", 1)
    machine.unpark(replay=True, some=False)
    machine.take("y", 2)
    machine.teardown()


@pytest.mark.stress
@pytest.mark.parametrize("machine", MACHINES)
def test_nothing_is_lost_or_out_of_order_in_a_long_run(machine: Any) -> None:
    run_state_machine_as_test(machine, settings=long(60))  # type: ignore[no-untyped-call]
