"""The benchmarks of `owns` and `check` run, and a rebuild stays within its statements."""

import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.projections.fixtures import require_postgres

pytestmark = [
    pytest.mark.skipif(sys.platform != "linux", reason="the benchmarks read /proc"),
    pytest.mark.long,
    pytest.mark.timeout(600),
]


@pytest.fixture
def folder() -> Iterator[Path]:
    """PostgreSQL may run as another user, who cannot enter pytest's folders."""
    require_postgres()
    with tempfile.TemporaryDirectory(prefix="tests-pg-") as scratch:
        Path(scratch).chmod(0o711)
        yield Path(scratch)


def test_a_check_is_measured_for_each_shape(folder: Path) -> None:
    from benchmarks import check_costs

    rows = list(check_costs.run(folder, [100], ["on"], rounds=1))
    assert [len(row) for row in rows] == [len(check_costs.TITLES)] * 2


def test_an_automatic_rebuild_needs_at_most_30_statements_for_a_tenant(folder: Path) -> None:
    from benchmarks import rebuild_statements

    [(_, released, _, with_owns)] = rebuild_statements.run(folder, [200], lists_statements=False)
    assert 0 < float(with_owns) <= 30 < float(released)


def test_the_journey_with_owns_has_its_figures(folder: Path) -> None:
    from benchmarks import owned_journey

    rows = list(owned_journey.run(folder, tenants=3, rounds=1, seconds=0.1))
    assert rows[0][0] == "events/s"
    assert all(float(ratio) > 0 for *_, ratio in rows)
