"""A node that has joined connects its parts."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from pyesdb.cluster.join import join
from pyesdb.cluster.logs.replication import Replication
from pyesdb.cluster.members import cluster_of
from tests.support.cluster.fixtures import SECRET, three

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("program")]


def test_the_heartbeats_decide_the_forwarding_and_repeat_the_open_checks(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Replication, "repeat_open_checks", repeat := Mock())
    with join(cluster_of("shop", "a", three()[:1], SECRET), data_dir) as joined:
        assert joined.peers.is_running == joined.health.heartbeats.is_reachable
        repeat.reset_mock()
        joined.health.heartbeats.on_returned()
        assert repeat.called
