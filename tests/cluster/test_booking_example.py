"""examples/booking on three nodes, with a web process for each node."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path

import pytest

import pyesdb
from tests.support.cluster.serving import Cluster
from tests.support.worker.booking import (
    Booking,
    check_the_life_of_a_booking,
    check_twenty_callers_and_200_places,
)

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


def test_the_example_runs_unchanged(cluster: Cluster, tmp_path: Path) -> None:
    cluster.start()
    with pyesdb.open(cluster.url("a"), timeout=60) as db:
        # on a busy machine, twenty commits in a row can take longer than the default timeout
        db.create_store("hall-basel", timeout=90)
    with ExitStack() as stack:
        booking = Booking(tmp_path, [{"PYESDB_URL": cluster.url(name)} for name in "abc"], stack)
        assert not check_the_life_of_a_booking(booking)  # the logs keep the erased bytes
        check_twenty_callers_and_200_places(booking)
