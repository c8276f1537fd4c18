"""`pyesdb.operations.bench`: what is measured, what a figure means, and nothing left behind."""

import os
import shutil
import threading
from contextlib import ExitStack
from pathlib import Path

import pytest

import pyesdb
from pyesdb.operations import bench
from pyesdb.operations.bench import ALONE, MANY, SYNC, Case, Step
from pyesdb.platform.scratch import scratch_directory
from tests.support.own_thread import patch_own_thread

TINY = 0.005


@pytest.mark.slow
def test_every_case_is_measured_in_every_round(tmp_path: Path) -> None:
    seen: list[tuple[int, int]] = []
    found = bench.measure(
        tmp_path, seconds=TINY, on_progress=lambda done, total: seen.append((done, total))
    )
    assert [case.case for case in found.cases] == [
        SYNC, ALONE, "append, 16 threads", MANY, "append of 100", "append of 1000", "create_store",
    ]  # fmt: skip
    assert {len(case.samples) for case in found.cases} == {bench.ROUNDS}
    assert all(sample > 0 for case in found.cases for sample in case.samples)
    assert [case.limit for case in found.cases] == [None, *[SYNC] * 6]
    assert all((case.ratio is not None) == (case.limit is not None) for case in found.cases)
    assert seen == [(n + 1, 42) for n in range(42)]
    assert os.listdir(tmp_path) == []


def test_the_order_of_cases_alternates_and_the_ratio_is_the_median_of_the_rounds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    turns: list[str] = []
    speeds = {SYNC: [9, 2.0, 10, 3, 2, 2], "a": [9, 1.0, 20, 3, 2, 2]}

    def rate(step: Step, _: float) -> tuple[float, float]:
        turns.append(step.case)
        return speeds[step.case][turns.count(step.case) - 1], 0.5

    monkeypatch.setattr(bench, "measure_rate", rate)
    steps = [Step(SYNC, "", lambda _: 1), Step("a", "", lambda _: 1)]
    sync, case = bench._run_interleaved(steps, tmp_path, 1, None)
    assert turns == [SYNC, "a", "a", SYNC] * 3
    assert (sync.median, sync.samples, sync.ratio) == (2, [2, 10, 3, 2, 2], None)
    assert (case.median, case.ratio, case.cpu_busy) == (2, 1, 0.5)


@pytest.mark.slow
def test_an_existing_database_in_the_directory_is_not_touched(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pyesdb.open(tmp_path) as db:
        db.store().append("s", pyesdb.NewEvent("E"))
    before = {path: path.stat().st_mtime_ns for path in tmp_path.rglob("*") if path.is_file()}
    names: set[str] = set()
    rate = bench.measure_rate

    def listing(step: Step, seconds: float) -> tuple[float, float]:
        names.update(os.listdir(tmp_path))
        return rate(step, seconds)

    monkeypatch.setattr(bench, "measure_rate", listing)
    bench.measure(tmp_path, seconds=TINY)
    [made] = [name for name in names if name.startswith(bench.PREFIX)]
    assert not (tmp_path / made).exists()
    assert {path: path.stat().st_mtime_ns for path in tmp_path.rglob("*") if path.is_file()} == (
        before
    )


def test_the_benchmark_uses_fsync_regardless_of_the_environment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYESDB_DURABILITY", "os")
    with ExitStack() as stack:
        bench._build_steps(stack, tmp_path)
    with pyesdb.open(tmp_path / "data", read_only=True) as db:
        stores = {name: info.config.durability for name, info in db.list_stores().items()}
    made = [name for name in stores if name.startswith("store-")]
    assert made != []
    assert {stores[name] for name in made} == {"fsync"}


@pytest.mark.parametrize(
    ("failure", "error"),
    [
        (KeyboardInterrupt(), KeyboardInterrupt),
        (pyesdb.DiskFull("now"), pyesdb.DiskFull),
        (OSError(28, "No space left on device"), pyesdb.DiskFull),
    ],
)
def test_the_benchmark_leaves_no_files_behind(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    failure: BaseException,
    error: type[BaseException],
) -> None:
    threads = threading.active_count()

    def fail(*_: object) -> None:
        raise failure

    monkeypatch.setattr(bench, "wait", fail)
    with pytest.raises(error):
        bench.measure(tmp_path, seconds=TINY)
    assert os.listdir(tmp_path) == []
    assert threading.active_count() == threads


@pytest.mark.parametrize("checks", [0, 1, 20])
def test_free_space_is_checked_at_the_start_and_before_each_measurement(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, checks: int
) -> None:
    usage = shutil.disk_usage(tmp_path)
    left = iter([usage] * checks)
    patch_own_thread(
        monkeypatch, shutil, "disk_usage", lambda _: next(left, usage._replace(free=1 << 20))
    )
    if not checks:
        monkeypatch.setattr(bench, "_build_steps", None)
    turns: list[int] = []
    with pytest.raises(pyesdb.DiskFull, match="1 MiB are free"):
        bench.measure(tmp_path, seconds=TINY, on_progress=lambda done, _: turns.append(done))
    assert len(turns) == max(0, checks - 1)
    assert os.listdir(tmp_path) == []


def test_scratch_directories_of_killed_runs_are_removed_and_live_ones_stay(tmp_path: Path) -> None:
    dead = tmp_path / f"{bench.PREFIX}dead"
    (dead / "threads").mkdir(parents=True)
    (dead / "threads" / "file").touch()
    (tmp_path / "mine").mkdir()
    elsewhere = tmp_path / f"{bench.PREFIX}link"
    elsewhere.symlink_to(tmp_path / "mine")
    with (
        scratch_directory(bench.PREFIX, tmp_path) as one,
        scratch_directory(bench.PREFIX, tmp_path) as other,
    ):
        assert {path.name for path in tmp_path.iterdir()} == {
            "mine", elsewhere.name, one.name, other.name
        }  # fmt: skip
    assert {path.name for path in tmp_path.iterdir()} == {"mine", elsewhere.name}


@pytest.mark.parametrize("seconds", [0, -1, float("nan"), 601])
def test_seconds_out_of_range_are_refused(tmp_path: Path, seconds: float) -> None:
    with pytest.raises(pyesdb.RequestError):
        bench.measure(tmp_path, seconds=seconds)


def test_the_target_must_be_an_existing_directory(tmp_path: Path) -> None:
    for place in (tmp_path / "none", ":memory:", __file__):
        with pytest.raises(pyesdb.InvalidTarget):
            bench.measure(place, seconds=1)


def test_an_error_of_a_caller_ends_the_measurement() -> None:
    def fail(caller: int) -> int:
        if caller == 2:
            raise pyesdb.Unavailable("not now")
        return 1

    with pytest.raises(pyesdb.Unavailable):
        bench.measure_rate(Step("a", "calls/s", fail, 4), 600)


def cases(alone: float, many: float, syncs: float = 2000) -> list[Case]:
    return [
        Case(SYNC, "syncs/s", syncs, [], None, None, 0.1),
        Case(ALONE, "appends/s", 1000, [], SYNC, 0.5, alone),
        Case(MANY, "appends/s", 9000, [], SYNC, 4.5, many),
    ]


@pytest.mark.parametrize(
    ("alone", "many", "first", "second"),
    [
        (0.2, 0.96, "this disk", "the CPU (96 %)"),
        (0.2, 0.3, "this disk", "this disk (30 %)"),
        (0.9, 1.0, "the CPU", "the CPU (100 %)"),
    ],
)
def test_the_verdict_names_the_bottleneck(
    alone: float, many: float, first: str, second: str
) -> None:
    busy = f"the CPU is busy {alone * 100:.0f} % of the time"
    assert bench.verdict(cases(alone, many), 0, 2) == (
        f"One caller is limited by {first} (a sync takes 0.50 ms, {busy}); 64 threads share syncs, "
        f"they are limited by {second}."
    )


def test_a_fast_disk_is_not_reported_as_the_bottleneck() -> None:
    found = bench.verdict(cases(0.2, 0.9, syncs=20_000), 0, 2)
    assert found.startswith("One caller is limited by the rest of the system (a sync takes 0.05 ms")


def test_the_verdict_warns_of_a_busy_machine() -> None:
    assert "busy meanwhile" not in bench.verdict(cases(0.2, 0.9), 0.1, 2)
    assert "busy meanwhile" not in bench.verdict(cases(0.2, 0.9), None, 2)
    assert "kept 1.5 of 2 cores busy" in bench.verdict(cases(0.2, 0.9), 1.5, 2)
