"""The benchmark of idle tenants runs, counts opened stores, and notices a missing row."""

import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the benchmark reads /proc")


@pytest.mark.long
@pytest.mark.timeout(600)
def test_a_small_run_has_its_figures(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from benchmarks import idle_tenants
    from benchmarks.measuring.releases import CURRENT

    monkeypatch.setattr(idle_tenants, "SCRAPE_S", 0.1)
    side = idle_tenants.Side(tmp_path / "side", CURRENT, 1024)
    figures = dict(idle_tenants.measure(side, tenants=10, scrapes=1))
    print(text := idle_tenants.render({"PyESDB": figures}, 10))
    assert figures["a worker's start: calls"] > 0
    assert "| the last tenth against the first | " in text
    assert side.take_opened() == 10  # by the new projection
    with side.serving():
        side.place_order(0)
    with pytest.raises(RuntimeError, match="rows for"):
        side.check_rows()
