"""The benchmark of deploys runs."""

import pytest

from benchmarks import deploys


@pytest.mark.slow
def test_a_small_run_measures_each_part(tmp_path):
    costs = deploys.measure(tmp_path, tenants=5)
    assert tuple(costs) == deploys.PARTS
    assert min(costs.values()) > 0
