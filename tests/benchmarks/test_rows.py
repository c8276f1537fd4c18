"""Every row runs, and what it says of us and of who is missing."""

import importlib.util
import sqlite3
import tempfile
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest

from benchmarks.contestants.peers.durable import make_durable
from benchmarks.contestants.peers.umadb import Uma
from benchmarks.measuring import syncs, volume_emulator
from benchmarks.measuring.work import BODIES, stream_name
from benchmarks.reporting import labels, results
from benchmarks.reporting.goals import GOALS
from benchmarks.rows import ROWS, import_row
from benchmarks.rows.embedded import disk_usage
from benchmarks.rows.embedded.conditions import Deciding
from benchmarks.rows.operations import recovery
from tests.support.benchmarks.plans import tiny
from tests.support.projections.fixtures import require_postgres


def test_a_measurement_has_at_most_one_goal() -> None:
    figures = Counter((goal.row, goal.case, goal.ours) for goal in GOALS)
    assert [figure for figure, goals in figures.items() if goals > 1] == []


def test_goals_have_unique_keys_and_known_labels() -> None:
    assert [key for key, times in Counter(goal.key for goal in GOALS).items() if times > 1] == []
    sides = {side for goal in GOALS for side in (goal.ours, goal.theirs) if side}
    assert sides - labels.LABELS.keys() == set()
    assert {goal.row for goal in GOALS} - set(ROWS) == set()


@pytest.mark.parametrize(
    ("sample", "kept"), [(1234.56, 1235), (99.96, 100.0), (12.345, 12.3), (0.0123456, 0.0123)]
)
def test_samples_are_rounded_to_three_significant_digits(sample: float, kept: float) -> None:
    assert results._short(sample) == kept


def test_acknowledged_appends_must_be_stored_after_a_recovery() -> None:
    assert recovery._check({0: 3, 5: 2}, {0: 3, 5: 3}) == 5
    with pytest.raises(ValueError, match="writer 5 was told of 2 appends, 1 are there"):
        recovery._check({0: 3, 5: 2}, {0: 3, 5: 1})
    with pytest.raises(ValueError, match="writer 0 was told of 3 appends, 5 are there"):
        recovery._check({0: 3}, {0: 5})


def test_a_system_that_ignores_conditions_is_not_measured() -> None:
    class Careless:
        def append(self, stream: str, version: int, bodies: object) -> None:
            raise AssertionError("not called")

        def append_if(self, stream: str, version: int, body: object, after: int) -> int:
            return 1

    with pytest.raises(ValueError, match="though its condition did not hold"):
        Deciding(Careless(), 10_000, 1)


def test_eventsourcing_is_made_durable_regardless_of_its_sqlite_defaults() -> None:
    def careless() -> sqlite3.Connection:
        connection = sqlite3.connect(":memory:")
        connection.execute("PRAGMA synchronous=OFF")
        return connection

    pool = SimpleNamespace(_create_connection=careless)
    make_durable(pool)
    with closing(pool._create_connection()) as connection:
        assert connection.execute("PRAGMA synchronous").fetchone() == (2,)


@pytest.mark.parametrize(("tagged", "tags"), [(True, 3), (False, 1)])
def test_events_for_umadb_get_the_expected_number_of_tags(tagged: bool, tags: int) -> None:
    module = SimpleNamespace(Event=lambda *fields: fields)
    [(_kind, _data, found, _id)] = Uma(None, module, 0, tagged=tagged)._events(
        stream_name(7), 0, BODIES[:1]
    )
    assert len(found) == tags


LONG_ROWS = {
    "server",
    "whole_store",
    "cluster",
    "tenants",
    "volume",
    "journey",
    "journey_scale",
    "continuous_backup",
    "failover",
    "tenants_cluster",
    "sleeping_stores",
    "start",
    "recovery",
    "growth",
    "disk_usage",
    "conditions",
    "concurrent_writers",
}
"""Each takes ten seconds or more, even with a tiny plan."""


@pytest.fixture
def reachable_folder() -> Iterator[Path]:
    """Root's PostgreSQL runs as another user, who may not enter pytest's folders."""
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        Path(folder).chmod(0o711)
        yield Path(folder)


@pytest.mark.usefixtures("unrecorded")
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "row",
    [
        pytest.param(row, marks=pytest.mark.long if row in LONG_ROWS else pytest.mark.slow)
        for row in ROWS
    ],
)
def test_each_benchmark_measures_pyesdb_and_explains_missing_systems(
    row: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    if row == "disk_usage":  # tmpfs, where tests often run, writes nothing
        pages = count(0, 4096)
        monkeypatch.setattr(disk_usage, "_written", lambda _folder: next(pages))
    if row == "sleeping_stores":  # so few stores would have no shared stream to retire
        monkeypatch.setenv("PYESDB_RAFT_GROUP", "shared")
    find = importlib.util.find_spec
    peers = {"umadb", "eventsourcing", "psycopg"}
    if row == "journey_scale":  # each contestant has its read model in PostgreSQL
        require_postgres()
        peers.remove("psycopg")
        tmp_path = request.getfixturevalue("reachable_folder")
    monkeypatch.setattr(
        importlib.util, "find_spec", lambda name: None if name in peers else find(name)
    )
    cases = import_row(row).run(tiny(tmp_path))
    for case in cases:
        lacks_tool = {syncs.UNAVAILABLE, volume_emulator.UNAVAILABLE} & {*case.absent.values()}
        assert lacks_tool or any(who.startswith("pyesdb") for who in case.samples), case
        assert all(sample > 0 for samples in case.samples.values() for sample in samples)
        assert [why for why in case.absent.values() if "failed" in why] == []
        assert case.samples.keys() | case.absent.keys() <= labels.LABELS.keys() | {"pyesdb 20k"}
