"""All operations of one process against the model."""

from __future__ import annotations

import pytest
from hypothesis.stateful import run_state_machine_as_test

from tests.support.property.machines import OneProcess, long, short

pytestmark = pytest.mark.slow


def test_all_operations_match_the_model() -> None:
    run_state_machine_as_test(OneProcess, settings=short(28, 80))  # type: ignore[no-untyped-call]


@pytest.mark.stress
def test_all_operations_match_the_model_in_a_long_run() -> None:
    run_state_machine_as_test(OneProcess, settings=long(150))  # type: ignore[no-untyped-call]
