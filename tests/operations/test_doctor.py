"""`doctor`: each thing that can be wrong is found with advice; nothing is made or changed."""

import json
import os
import resource
import shutil
import sys
from collections.abc import Callable
from importlib import metadata
from pathlib import Path
from typing import Any

import msgspec
import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.config import load
from pyesdb.config.settings import SETTINGS
from pyesdb.engine.node import directory
from pyesdb.operations import doctor, environment
from pyesdb.operations import doctor as examine
from pyesdb.transfer import export_events
from tests.support.cli.fixtures import run_here
from tests.support.contract.tools import python
from tests.support.own_thread import patch_own_thread
from tests.support.verify.tools import change, checkpoint, flip

DOCTOR = sys.modules["pyesdb.operations.doctor"]


@pytest.fixture
def data(data_dir: Path) -> Path:
    with pyesdb.open(data_dir, durability="os") as db:
        store = db.create_store("acme", max_events=10)
        store.append("s", NewEvent("E"))
    return data_dir


def found(base: Path | None, **more: Any) -> list[str]:
    """What is not ok, each on a line."""
    findings = examine(base, environ=more.pop("environ", {}), **more).findings
    assert all(one.advice or one.level == "ok" or "not tried" in one.what for one in findings)
    return [f"{one.level} {one.area}: {one.what}" for one in findings if one.level != "ok"]


def everything(base: Path) -> dict[str, tuple[int, int, int]]:
    return {
        str(path): (path.lstat().st_mtime_ns, path.lstat().st_size, path.lstat().st_mode)
        for path in [base, *base.rglob("*")]
    }


def test_a_healthy_database_has_no_finding_and_is_unchanged(data: Path) -> None:
    before = everything(data)
    assert found(data) == []
    assert everything(data) == before
    areas = [one.area for one in examine(data, environ={}).findings]
    assert set(areas) == {"environment", "disk", "permissions", "database", "stores"}


@pytest.mark.parametrize("has_joined", [False, True])
def test_doctor_accepts_the_log_folder_of_a_cluster_node(tmp_path: Path, has_joined: bool) -> None:
    base = tmp_path / "node"
    (base / "log").mkdir(parents=True)
    base.chmod(0o700)
    (base / "cluster.json").write_text('{"cluster": "shop", "node": "a"}')
    if has_joined:
        directory.create_for_node(base, "identity")
    assert found(base) == [
        f"hint database: the stores were not checked, because {base} is a cluster node's"
    ]
    if has_joined:
        (base / "notes").touch()
        assert found(base)[0] == "hint database: these files do not belong to pyesdb: notes"


def test_doctor_reports_a_log_folder_outside_a_cluster(data: Path) -> None:
    (data / "log").mkdir()
    assert found(data) == ["hint database: these files do not belong to pyesdb: log"]


def test_the_folders_of_a_key_change_belong_to_the_database(data: Path, tmp_path: Path) -> None:
    (data / "swap").mkdir(mode=0o700)
    assert found(data) == []
    with pyesdb.open(data) as db:
        store = db.store("acme")
        for own in ("swap", "drafts"):
            with pytest.raises(pyesdb.RequestError, match="own files"):
                export_events(store, data / own / "x")
            with pytest.raises(pyesdb.RequestError, match="own files"):
                db.backup_store("acme", data / own / "x")


def test_missing_optional_folders_are_not_reported(data: Path) -> None:
    for name in ("trash", "drafts"):
        shutil.rmtree(data / name)
    assert found(data) == []


def test_stores_that_are_created_or_removed_meanwhile_are_no_problem(
    data: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def removed(*_: Any) -> Any:
        raise pyesdb.StoreNotFound("gone")

    with monkeypatch.context() as patch:
        patch.setattr(pyesdb.Database, "store_stats", removed)
        assert found(data) == []
    listing = pyesdb.Database.list_stores

    def starting(*args: Any, **more: Any) -> Any:
        status = pyesdb.StoreStatus.STARTING
        known = listing(*args, **more)
        made = msgspec.structs.replace(known["acme"], status=status, reason="being created")
        return {**known, "acme": made}

    monkeypatch.setattr(pyesdb.Database, "list_stores", starting)
    assert found(data) == ["hint stores: acme is starting: being created"]


@pytest.mark.slow
def test_doctor_examines_an_open_database_without_dropping_its_locks(data: Path) -> None:
    with pyesdb.open(data) as db:
        assert found(data) == []
        db.store("acme").append("s", NewEvent("E"))
        assert found(data) == []
        alone = "import pyesdb, sys; pyesdb.open(sys.argv[1], exclusive=True)"
        assert "DatabaseLocked" in python(alone, str(data)).stderr  # no lock was dropped


@pytest.mark.slow
def test_doctor_names_the_process_with_exclusive_access(data: Path) -> None:
    with pyesdb.open(data, exclusive=True):
        code = "from pyesdb.operations import doctor; import sys; print(doctor(sys.argv[1]))"
        said = python(code, str(data)).stdout
    assert f"process {os.getpid()}" in said
    assert "the stores were not checked" in said
    assert "level='problem'" not in said


def test_doctor_reports_a_missing_database(tmp_path: Path) -> None:
    assert found(None) == ["hint database: no database was checked"]
    (line,) = found(tmp_path / "never")
    assert line.startswith("problem database: it cannot be opened")
    assert not (tmp_path / "never").exists()
    (tmp_path / "other").mkdir(mode=0o700)
    (tmp_path / "other" / "file").touch(0o600)
    assert any("holds other files" in line for line in found(tmp_path / "other"))


def test_the_directory_comes_from_the_environment(data: Path) -> None:
    for name in ("PYESDB_URL", "PYESDB_DATA_DIR"):
        areas = {one.area for one in doctor(environ={name: str(data)}).findings}
        assert "stores" in areas


def spoil_marker(base: Path) -> None:
    (base / "pyesdb.json").write_text("{")


def lose_system(base: Path) -> None:
    shutil.rmtree(base / "stores" / "$system")


def lose_store(base: Path) -> None:
    shutil.rmtree(base / "stores" / "acme")


def spoil_store(base: Path) -> None:
    path = base / "stores" / "acme" / "store.db"
    checkpoint(path)
    flip(path, 3000)


def newer_store(base: Path) -> None:
    change(base / "stores" / "acme" / "store.db", "PRAGMA user_version=99")


def foreign_file(base: Path) -> None:
    (base / "notes.txt").touch(0o600)


def unknown_directory(base: Path) -> None:
    (base / "stores" / "stranger").mkdir(mode=0o700)


def draft(base: Path) -> None:
    (base / "stores" / ".x.7.new").mkdir(mode=0o700)


def old_trash(base: Path) -> None:
    (base / "trash" / "gone.3").mkdir(mode=0o700)


def readable(base: Path) -> None:
    (base / "stores" / "acme" / "store.db").chmod(0o644)


def alike(base: Path) -> None:
    with pyesdb.open(base) as db:
        db.create_store("a-b", durability="os")
        db.create_store("a_b", durability="os")


def device(base: Path) -> None:
    with pyesdb.open(base) as db:
        db.create_store("con-1", durability="os")


def nearly_full(base: Path) -> None:
    with pyesdb.open(base) as db:
        db.store("acme").append("s", [NewEvent("E") for _ in range(8)])


BROKEN: dict[Callable[[Path], None], str] = {
    spoil_marker: "problem database: it cannot be opened: .*pyesdb.json is damaged",
    lose_system: "problem database: it cannot be opened: .*system",
    lose_store: "problem stores: acme: .*missing",
    spoil_store: "problem stores: acme: ",
    newer_store: "problem stores: acme: .*format 99",
    foreign_file: "hint database: these files do not belong to pyesdb: notes.txt",
    unknown_directory: "hint database: the catalog does not know stores/stranger",
    draft: "hint database: 1 drafts of stores: .x.7.new",
    old_trash: "hint database: expired in the trash: gone.3",
    readable: "problem permissions: other users can read .*acme/store.db",
    alike: "hint stores: a-b, a_b differ",
    device: "hint stores: 'con-1' looks like a device",
    nearly_full: "hint stores: acme has 9 events of max_events=10",
}


@pytest.mark.parametrize("breaking", BROKEN, ids=lambda one: one.__name__)
def test_doctor_reports_each_defect_of_a_directory(
    data: Path, breaking: Callable[[Path], None]
) -> None:
    import re

    breaking(data)
    before = everything(data)
    (line,) = found(data)
    assert re.match(BROKEN[breaking], line), line
    assert everything(data).keys() == before.keys()


def test_doctor_reports_a_large_wal(data: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(DOCTOR, "WAL_LARGE", 1)
    with pyesdb.open(data) as db:
        db.store("acme").append("s", NewEvent("E"))
        assert any("acme: its write-ahead log" in line for line in found(data))


def test_every_variable_that_pyesdb_reads_is_known() -> None:
    environ = dict.fromkeys([*load.OTHER_VARIABLES, *map(load.to_variable, SETTINGS)], "x")
    findings = environment.check_environment(environ)
    assert [one for one in findings if one.area == "settings"] == []


def test_doctor_reports_unknown_variables(data: Path) -> None:
    environ = {"PYESDB_TIMEOT": "3", "PYESDB_TIMEOUT": "3", "PYESDB_XYZ": "", "OTHER": ""}
    hints = [one for one in examine(data, environ=environ).findings if one.area == "settings"]
    assert [(one.what.split()[0], one.advice) for one in hints] == [
        ("PYESDB_TIMEOT", "did you mean PYESDB_TIMEOUT?"),
        ("PYESDB_XYZ", "`pyesdb config show` lists the settings"),
    ]


def test_doctor_reports_problems_of_the_environment(
    data: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    usage = shutil.disk_usage(data)
    cases: list[tuple[Any, str, Any, str]] = [
        (metadata, "version", lambda name: "3.46.1.0", "problem environment: apsw-sqlite3mc 3.46"),
        (resource, "getrlimit", lambda _: (256, 4096), "hint environment: a process may open 256"),
        (shutil, "disk_usage", lambda _: usage._replace(free=1000), "problem disk: 0.0 GiB"),
        (shutil, "disk_usage", lambda _: usage._replace(total=2**60, free=2**50), "hint disk: 1,0"),
        (environment, "FSYNC_SLOW_MS", -1.0, "hint disk: an fsync takes"),
        (os, "geteuid", lambda: 12345, "problem permissions: these belong to another user"),
    ]
    for owner, name, value, said in cases:
        with monkeypatch.context() as patch:
            patch.setattr(owner, name, value)
            lines = found(data)
        assert [line[: len(said)] for line in lines] == [said]


def test_doctor_reports_unwritable_files(data: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Root may write all of them, so the system's answer is played."""
    locked = data / "stores" / "acme" / "store.db"
    monkeypatch.setattr(os, "access", lambda path, *_, **__: Path(path) != locked)
    (finding,) = environment.check_permissions(data)
    assert (finding.level, finding.what) == ("problem", f"this user cannot write {locked}")


def no_version(name: str) -> str:
    raise metadata.PackageNotFoundError(name)


def failing(*_: Any, **__: Any) -> Any:
    raise OSError(5, "Input/output error")


def test_doctor_reports_checks_that_it_could_not_run(
    data: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(metadata, "version", no_version)
        assert found(data) == ["hint environment: the version of apsw is unknown"]
    with monkeypatch.context() as patch:
        patch_own_thread(patch, os, "fsync", failing)
        assert found(data) == ["problem disk: fsync fails: Input/output error"]
    with monkeypatch.context() as patch:
        patch.delattr(os, "O_TMPFILE", raising=False)  # as on a system without them, or mounts
        patch_own_thread(patch, Path, "read_text", failing)
        findings = list(environment.check_disk(data))
    assert [one.level for one in findings] == ["ok", "ok"]
    assert "unknown file system" in findings[0].what
    with monkeypatch.context() as patch:
        patch_own_thread(patch, os, "open", failing)
        assert "hint disk: fsync was not tried: Input/output error" in found(data)


def test_progress_counts_stores(data: Path) -> None:
    told: list[tuple[int, int]] = []
    examine(data, environ={}, on_progress=lambda done, total: told.append((done, total)))
    assert told == [(1, 3), (2, 3), (3, 3)]


def test_the_command_prints_findings_and_exits_1_on_a_problem(
    data: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYESDB_DATA_DIR", str(data))
    answer = run_here("doctor")
    assert answer.code == 0
    assert answer.lines[0].startswith("ok       environment  Python")
    alike(data)
    assert run_here("doctor", str(data)).code == 0
    lose_store(data)
    answer = run_here("doctor", "--data", str(data), "--json")
    assert answer.code == 1
    levels = [json.loads(line)["level"] for line in answer.lines]
    assert levels.count("problem") == 1
    assert set(answer.documents[0]) == {"area", "level", "what", "advice"}
    people = run_here("doctor", str(data)).out
    assert "restore it from a backup" in people


def test_an_open_database_is_not_healthy_without_a_store_or_after_its_end(data: Path) -> None:
    with pyesdb.open(data) as db:
        assert doctor(db).ok
    assert not doctor(db).ok
    lose_store(data)
    with pyesdb.open(data) as db:
        assert not doctor(db).ok


def test_a_database_that_is_closed_during_the_check_is_not_healthy(data: Path) -> None:
    with pyesdb.open(data) as db:
        db.create_store("second")
        assert not doctor(db, on_progress=lambda *_: db.close()).ok


def test_a_server_is_not_reported_as_broken(monkeypatch: pytest.MonkeyPatch) -> None:
    address = "pyesdb://secret@127.0.0.1:1"
    monkeypatch.delattr(pyesdb, "open")
    for result in examine(address, environ={}), examine(environ={"PYESDB_URL": address}):
        (finding,) = [one for one in result.findings if one.area == "database"]
        assert finding.level == "hint"
        assert "the target is a server" in finding.what
        assert "data directory" in finding.advice
        assert "secret" not in repr(finding)
