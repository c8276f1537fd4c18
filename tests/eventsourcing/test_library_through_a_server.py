"""Test classes of the library once more, with the address of a server as the target."""

import gc
from collections.abc import Iterator
from pathlib import Path

import pytest

import pyesdb
from pyesdb.server.access.rights import Identity
from tests.eventsourcing import test_library as local
from tests.support.server.tools import serving

pytestmark = local.pytestmark


def anybody(_: object) -> Identity:
    return Identity("test")


class Served(local.InFolder):
    """A server for each test. The applications have its address where they had a folder."""

    @pytest.fixture(autouse=True)
    def _folder(self, data_dir: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
        with (
            pyesdb.open(data_dir, durability="os") as database,
            serving(database, authenticate=anybody) as server,
        ):
            self.folder, self.opened = server.url(), []
            monkeypatch.setenv("PYESDB_URL", self.folder)
            yield
            for datastore in self.opened:
                datastore.close()
            gc.collect()  # some leave applications open, whose warning would fail a later test


class TestAggregateRecorder(Served, local.TestAggregateRecorder):
    pass


class TestAggregateRecorderOfAnotherPurpose(Served, local.TestAggregateRecorderOfAnotherPurpose):
    pass


class TestApplicationRecorder(Served, local.TestApplicationRecorder):
    pass


class TestTrackingRecorder(Served, local.TestTrackingRecorder):
    pass


class TestProcessRecorder(Served, local.TestProcessRecorder):
    pass


class TestDCBRecorder(Served, local.TestDCBRecorder):
    pass


class TestExampleApplication(Served, local.TestExampleApplication):
    pass


class TestAggregateProjection(Served, local.TestAggregateProjection):
    pass


class TestEventSourcedProjection(Served, local.TestEventSourcedProjection):
    pass
