"""A cluster grows from three nodes to five while clients append, as in its benchmark."""

import asyncio
from pathlib import Path

import pytest

from benchmarks import added_nodes

pytestmark = [pytest.mark.release, pytest.mark.usefixtures("program"), pytest.mark.timeout(1200)]


def test_logs_and_leaders_spread_and_no_append_fails(tmp_path: Path) -> None:
    with added_nodes.three_nodes(tmp_path / "data") as cluster:
        asyncio.run(added_nodes.grow_under_load(cluster))
        assert min(map(added_nodes.count_logs, cluster.nodes)) >= 0.8 * 3 / 5 * 34
