"""The verdict of `benchmarks.cluster_reads`."""

import pytest

from tests.support.programs import library


@pytest.mark.parametrize(
    ("change", "code"), [({}, 0), ({"default reads": 499.0}, 1), ({"one read": 99.0}, 1)]
)
def test_a_missed_limit_fails_the_run(change: dict[str, float], code: int) -> None:
    rates = {"default reads": 500.0, "local reads": 1000.0, "one read": 100.0, "one append": 100.0}
    assert library("benchmarks.cluster_reads").report(rates | change) == code
