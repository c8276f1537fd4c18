"""examples/booking: its own tests, and its processes on a directory and on a server."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.programs import library
from tests.support.server.serve_command import served
from tests.support.worker.booking import (
    EXAMPLES,
    Booking,
    check_the_life_of_a_booking,
    check_twenty_callers_and_200_places,
    environment,
)

pytestmark = pytest.mark.slow


@pytest.fixture(params=["directory", "server"])
def booking(request: pytest.FixtureRequest, data_dir: Path, tmp_path: Path) -> Iterator[Booking]:
    with ExitStack() as stack:
        target = {"PYESDB_DATA_DIR": str(data_dir)}
        if request.param == "server":
            target = {"PYESDB_URL": stack.enter_context(served(data_dir))[0]}
        yield Booking(tmp_path, [target], stack)


def test_the_examples_own_tests_pass() -> None:
    library("fastapi")
    command = [sys.executable, "-m", "pytest", "-ppyesdb_pytest", "-pno:cacheprovider", "booking"]
    variables = environment(PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")  # other plugins take seconds
    done = subprocess.run(
        command, cwd=EXAMPLES, env=variables, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.smoke
def test_the_example_runs_from_the_first_booking_to_the_erasure(
    booking: Booking, data_dir: Path
) -> None:
    assert check_the_life_of_a_booking(booking)
    stored = b"".join(path.read_bytes() for path in data_dir.glob("stores/hall-bern/store.db*"))
    assert b"bob@example.org" in stored
    assert b"ada@example.org" not in stored


def test_each_of_twenty_callers_gets_a_place_or_the_true_reason(booking: Booking) -> None:
    check_twenty_callers_and_200_places(booking)
