"""The benchmark of ticks runs."""

import pytest

from benchmarks import ticks


@pytest.mark.slow
def test_a_small_run_has_one_tick_for_each_tenant(tmp_path):
    figures = ticks.measure(tmp_path, tenants=5)
    assert figures["ticks"] == 5
    assert min(figures.values()) > 0
