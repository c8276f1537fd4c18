"""Which stores stay open, within the limits on stores, descriptors and memory."""

import resource
import subprocess
import sys
from pathlib import Path
from typing import Any

import apsw
import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.engine.node.upkeep import budget
from pyesdb.engine.store.open_files import OpenFiles
from pyesdb.operations.backup_schedule import BackupSchedule
from pyesdb.operations.scavenge_schedule import ScavengeSchedule
from pyesdb.platform import resources
from pyesdb.server.monitoring.metrics import CallMeter, MetricsCollector
from tests.support.scale.tools import node_of, open_ids, runtime_of, store_files, written_stores


def test_the_least_recently_used_store_is_evicted(database: Any) -> None:
    node_of(database).open_stores.budget.stores = 3
    stores = written_stores(database, 4)
    stores[1].version("s")  # after the candidates were sorted
    stores[0].version("s")
    assert open_ids(database) == ["tenant-3", "tenant-1", "tenant-0"]


def test_sqlite_stays_within_the_budget(database: Any) -> None:
    opened, before = node_of(database).open_stores, apsw.memory_used()
    opened.budget.memory = 5_000_000
    for store in written_stores(database, 12):
        for count in range(30, 50):  # each count has its own statement
            store.append("s", [NewEvent("E", {"pad": "." * 500}) for _ in range(count)])
            opened.resize()
        assert len(store.read("s").to_list()) == 791
        assert apsw.memory_used() - before < 5_000_000
    assert opened.budget.evictions["memory"] > 0


def test_a_quiet_store_keeps_its_lock_file_open_only_while_descriptors_are_spare(
    database: Any, data_dir: Path
) -> None:
    opened = node_of(database).open_stores
    stores = written_stores(database, 5)

    def descriptors_after_appends() -> int:
        opened.resize()
        for store in stores:
            store.append("s", NewEvent("E"))
        opened.resize()
        assert len(store_files(data_dir)) == opened.budget.used.descriptors
        return opened.budget.used.descriptors

    assert descriptors_after_appends() == 5 * 6
    opened.budget.descriptors = 5 * 6
    assert descriptors_after_appends() == 5 * 5
    assert opened.budget.evictions["descriptors"] == 0


def test_kept_lock_files_are_closed_before_a_store_is_evicted(
    database: Any, data_dir: Path
) -> None:
    opened = node_of(database).open_stores
    stores = written_stores(database, 5)
    opened.resize()
    for store in stores:
        store.append("s", NewEvent("E"))
    opened.resize()
    assert len(store_files(data_dir)) == 5 * 6
    opened.budget.descriptors = 5 * 5
    opened.trim()
    assert (len(store_files(data_dir)), opened.budget.evictions["descriptors"]) == (5 * 5, 0)


def test_the_counted_descriptors_match_the_open_descriptors(
    database: Any, data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    opened = node_of(database).open_stores
    monkeypatch.setattr(opened.budget, "has_spare_descriptors", lambda: False)
    stores = written_stores(database, 5)

    def descriptors() -> int:
        opened.resize()
        assert len(store_files(data_dir)) == opened.budget.used.descriptors
        return opened.budget.used.descriptors

    assert descriptors() == 3 * 5
    runtime_of(stores[0]).poll()  # opens a read connection
    stores[0].append("s", NewEvent("E"))
    assert descriptors() == 3 * 5 + 6  # SQLite keeps one descriptor of a closed reader
    assert stores[2].verify().ok
    database.backup_store("tenant-3", data_dir.with_name("backup"))
    assert descriptors() == 5 + 6
    opened.close_idle(float("inf"))
    assert opened.budget.used == (0, 0, 0)


def test_opening_a_store_examines_no_other(database: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    written_stores(database, 4)
    examined: set[str] = set()
    counting = property(lambda files: examined.add(files._applier.store_id) or 5)
    monkeypatch.setattr(OpenFiles, "descriptors", counting)
    database.store().append("s", NewEvent("E"))
    assert examined == {"default"}


@pytest.mark.parametrize("task", ["figures", "expiry", "backups", "scavenges", "poller"])
def test_a_periodic_task_evicts_no_store(
    clock: Any, database: Any, tmp_path: Path, task: str
) -> None:
    node = node_of(database)
    node.open_stores.budget.stores = 2
    stores, scavenges = written_stores(database, 4, max_age=60), ScavengeSchedule(database, 60)
    clock.move(seconds=61)
    match task:
        case "figures":
            assert sum(row.events for row in database._backend.statistics(lambda _: True)) == 4
        case "expiry":
            node.open_stores.expire()
        case "backups":
            assert len(BackupSchedule(database, tmp_path, every_s=1, keep=1).back_up_due()) >= 4
        case "scavenges":
            node.open_stores.expire()
            assert len(scavenges.scavenge_due()) == 4
        case _:
            clock.move(seconds=-61)
            node.poller.query(runtime_of(stores[0]))
    assert sorted(open_ids(database)) == ["tenant-2", "tenant-3"]
    assert node.open_stores.budget.evictions["stores"] == 2


def test_a_store_that_is_used_during_a_periodic_task_stays_open_and_is_counted(
    database: Any,
) -> None:
    opened = node_of(database).open_stores
    opened.budget.stores = 2
    stores = written_stores(database, 3)
    with opened.visit("tenant-0"):
        stores[0].version("s")
    assert open_ids(database) == ["tenant-2", "tenant-0"]


def test_expiry_opens_no_connection_without_a_max_age(
    database: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    opened, registered = node_of(database).open_stores, []
    opened.budget.stores = 3
    written_stores(database, 5)
    monkeypatch.setattr(opened, "add", registered.append)
    opened.expire()
    assert registered == []


@pytest.mark.parametrize(
    ("limit", "value", "advice"),
    [
        ("stores", 2, "max_open_stores"),
        ("descriptors", 12, "ulimit -n"),
        ("memory", 600_000, "memory_budget_bytes"),
    ],
)
def test_frequent_evictions_are_counted_and_cause_one_warning(
    database: Any, caplog: Any, monkeypatch: pytest.MonkeyPatch, limit: str, value: int, advice: str
) -> None:
    monkeypatch.setattr(budget, "REOPENINGS_MAX", 3)
    limits = node_of(database).open_stores.budget
    setattr(limits, limit, value)
    stores = written_stores(database, 6)
    assert caplog.messages == []  # one pass over all stores
    for store in stores:
        store.append("s", NewEvent("E"))
    [warning] = caplog.messages
    assert advice in warning
    processes = [CallMeter(()).describe(0, limits)]
    metrics = MetricsCollector(CallMeter(()), [], "", clients=None, processes=processes).collect()
    values = {(s.name, *s.labels.values()): s.value for family in metrics for s in family.samples}
    assert (values["pyesdb_evictions_total", limit], values["pyesdb_stores_open",]) == (10, 2)


@pytest.mark.parametrize(
    ("limit", "processes", "is_named"),
    [
        ("descriptors", 0, False),
        ("descriptors", 1, True),
        ("memory", 1, False),
        ("memory", 2, True),
    ],
)
def test_the_warning_names_the_processes_of_a_server_if_they_matter(
    caplog: Any, monkeypatch: pytest.MonkeyPatch, limit: Any, processes: int, is_named: bool
) -> None:
    monkeypatch.setattr(budget, "REOPENINGS_MAX", 1)
    limits = budget.ResourceBudget()
    limits.processes = processes
    limits.on_evicted(1, limit)
    limits.on_opened(1)
    [warning] = caplog.messages
    assert ("--processes" in warning) == is_named


@pytest.mark.parametrize("value", [0, 512, -1, "much", 1.5, True])
def test_an_invalid_budget_is_refused(data_dir: Path, value: object) -> None:
    with pytest.raises(pyesdb.InvalidConfig, match="memory_budget_bytes"):
        pyesdb.open(data_dir, config={"memory_budget_bytes": value})


@pytest.mark.parametrize(
    ("groups", "limits", "expected"),
    [
        ("0::/", {"memory.max": "5000\n"}, 5000),
        ("0::/a/b:c", {"a/memory.max": "7000", "a/b:c/memory.max": "max"}, 7000),
        ("0::/a", {"a/memory.max": "7000", "a/memory.high": "6000"}, 6000),
        ("5:cpu:/x\n4:memory:/docker/x", {"memory/memory.limit_in_bytes": "8000"}, 8000),
        ("4:memory:/", {"memory/memory.limit_in_bytes": "9223372036854771712"}, None),
        ("nonsense", {"memory.max": ""}, None),
    ],
)
def test_the_memory_limit_of_a_container_is_detected(
    tmp_path: Path, groups: str, limits: dict[str, str], expected: int | None
) -> None:
    files = {f"sys/fs/cgroup/{name}": text for name, text in limits.items()}
    for name, text in {"proc/self/cgroup": groups, **files}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    machine = resources.get_memory_limit(tmp_path / "no control groups")
    assert resources.get_memory_limit(tmp_path) == (expected or machine)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "limit"), [(["app.py"], 256), (["-m", "pyesdb.cli", "work", "app:worker"], 900)]
)
def test_only_the_command_line_raises_the_descriptor_limit(
    tmp_path: Path, arguments: list[str], limit: int
) -> None:
    (tmp_path / "app.py").write_text(
        "import resource, pyesdb\n"
        "with pyesdb.open('data'): print(resource.getrlimit(resource.RLIMIT_NOFILE)[0])"
    )
    result = subprocess.run(
        [sys.executable, *arguments],
        cwd=tmp_path,
        capture_output=True,
        check=False,
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_NOFILE, (256, 900)),
    )
    assert int(result.stdout) == limit
