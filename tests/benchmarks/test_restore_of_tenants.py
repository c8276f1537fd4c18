"""The benchmark of a restore from a slow server runs with both source trees."""

from pathlib import Path

import pytest

from benchmarks.continuous_backup_tenants import __main__ as benchmark
from benchmarks.measuring.sides import Missing
from tests.support.options import absent


@pytest.mark.long
def test_both_versions_restore_the_tenants_and_their_requests_are_counted(tmp_path: Path) -> None:
    try:
        cases = benchmark.measure(tmp_path, tmp_path / "bucket", tenants=2, hours=20, sample=1)
    except Missing as reason:
        absent("history", str(reason))
    requests = next(case.samples for case in cases if case.unit == "requests")
    assert 20 < requests[benchmark.NOW][0] < 30 < 40 < requests[benchmark.THEN][0]
