"""All operations of one process against the model."""

import pytest
from hypothesis.stateful import run_state_machine_as_test

from tests.support.property.machines import OneProcess, long, short

pytestmark = pytest.mark.slow


def test_all_operations_match_the_model() -> None:
    run_state_machine_as_test(OneProcess, settings=short(28, 80))  # type: ignore[no-untyped-call]


def test_the_model_knows_that_a_scavenge_erases_custom_metadata() -> None:
    """Random runs rarely take these steps with one stream."""
    machine, target = OneProcess(), {"store": "one", "stream": "a"}
    machine.start()
    append = {"parts": [["a", "any", [[1, "A", []]]]], "condition": None, "tracking": None}
    machine.do({"op": "append", "store": "one", "command": None, **append})
    machine.do({"op": "metadata", **target, "changes": {"custom": {"k": 1}}})
    machine.do({"op": "delete", **target, "expected": "any", "tombstone": False})
    machine.do({"op": "scavenge", "store": "one"})
    machine.teardown()  # compares every stream with the model


@pytest.mark.stress
def test_all_operations_match_the_model_in_a_long_run() -> None:
    run_state_machine_as_test(OneProcess, settings=long(150))  # type: ignore[no-untyped-call]
