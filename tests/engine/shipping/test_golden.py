"""The bucket of each release restores to the states that its stores had."""

import json
import tarfile
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import operations
from pyesdb.engine.machine.state import MACHINE_VERSION
from pyesdb.engine.store.writing import journal
from pyesdb.model import commands as c
from pyesdb.operations.bucket_restore import plan_store
from tests.support.cli.fixtures import run_here
from tests.support.clock import Clock
from tests.support.golden.bucket import CONFIG, describe
from tests.support.golden.files import EMAILS_WITHOUT_ADA, list_emails
from tests.support.golden.look import HERE, backups, tokens
from tests.support.golden.make import SOURCE_URL

Golden = tuple[str, dict[str, Any]]
VERSIONS = [
    int(path.name.split(".")[0].removeprefix("bucket-")) for path in sorted(HERE.glob("bucket-*"))
]
UNRELEASED: list[int] = [8]
"""A machine version that may still change. Its release writes its bucket, and empties this list."""


def test_every_released_machine_version_with_buckets_has_a_fixture() -> None:
    assert list(range(4, MACHINE_VERSION + 1)) == VERSIONS + UNRELEASED


def _since(first: int) -> list[Any]:
    """The versions from `first` on. Only the oldest bucket is a quick test."""
    return [
        pytest.param(number, marks=[pytest.mark.slow] if number > VERSIONS[0] else [])
        for number in VERSIONS
        if number >= first
    ]


@pytest.fixture(params=_since(4))
def golden(request: pytest.FixtureRequest, tmp_path: Path, clock: Clock) -> Golden:
    with tarfile.open(HERE / f"bucket-{request.param}.tar.xz") as tar:
        tar.extractall(tmp_path)
    expected = json.loads((tmp_path / "expected.json").read_text())
    clock.move(seconds=(datetime.fromisoformat(expected["now"]) - clock.now).total_seconds())
    return (tmp_path / "bucket").as_uri(), expected


@pytest.mark.parametrize(
    "store_id",
    [
        "rich",
        "revised",
        "default",
        "removed",
        pytest.param("encrypted", marks=pytest.mark.encryption),
    ],
)
def test_each_recorded_time_restores(golden: Golden, store_id: str) -> None:
    _check_each_time(golden, store_id)


@pytest.mark.parametrize("golden", _since(5), indirect=True)
def test_each_recorded_time_of_the_stores_of_later_versions_restores(golden: Golden) -> None:
    store_ids = golden[1]["states"].keys() - {"rich", "revised", "default", "removed", "encrypted"}
    assert store_ids >= {"recovered", "restored"}
    for store_id in sorted(store_ids):
        _check_each_time(golden, store_id)


@pytest.mark.parametrize("golden", _since(4)[:3], indirect=True)
def test_only_a_time_before_a_redaction_without_a_record_is_refused(golden: Golden) -> None:
    """From version 7 on, each redaction has a record."""
    url, expected = golden
    first, *_, last = sorted(map(datetime.fromisoformat, expected["states"]["rich"]))
    with pyesdb.open(":memory:") as db:
        with pytest.raises(pyesdb.ConflictError, match="undo_erasures"):
            operations.restore_store(db, "rich", at=first, url=url)
        assert operations.restore_store(db, "rich", at=last, url=url).warnings == ()


@pytest.mark.parametrize("golden", _since(7), indirect=True)
def test_a_restore_of_an_earlier_time_repeats_the_erasure_of_a_person(golden: Golden) -> None:
    url, expected = golden
    first = min(map(datetime.fromisoformat, expected["states"]["forgotten"]))
    with pyesdb.open(":memory:") as db:
        operations.restore_store(db, "forgotten", at=first, url=url)
        assert list_emails(db.store("forgotten")) == EMAILS_WITHOUT_ADA


@pytest.mark.parametrize("golden", _since(7), indirect=True)
def test_the_restores_replay_the_commands_of_version_7(
    golden: Golden, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A base that already had their results would leave their rules untested."""
    commands: list[c.Command] = []
    to_entry = journal.to_entry

    def record(*arguments: Any) -> c.Entry:
        entry = to_entry(*arguments)
        commands.extend(entry.commands)
        return entry

    monkeypatch.setattr(journal, "to_entry", record)
    for store_id in "deployed", "forgotten":
        _check_each_time(golden, store_id)
    kinds = {type(command) for command in commands}
    assert kinds >= {c.QueueSkipped, c.RetireSubscription, c.ErasePerson, c.EraseDeleted}
    assert any(getattr(command, "is_decision", False) for command in commands)
    assert any(isinstance(command, c.Scavenge) and command.streams for command in commands)


@pytest.mark.parametrize("golden", _since(7), indirect=True)
def test_a_restore_inherits_the_audit_log_and_the_removals_that_tokens_have_outlived(
    golden: Golden,
) -> None:
    url, expected = golden
    with pyesdb.open(":memory:") as db:
        operations.restore_database(db, url)
        earlier = [
            [str(event.id), event.type] for event in db.audit() if event.stream == "$earlier"
        ]
        assert earlier == [
            [id_, "Earlier" + kind.removeprefix("Earlier")] for id_, kind in expected["audit"]
        ]
        with pytest.raises(pyesdb.ConflictError, match="token"):
            db.create_store("departed")


def _check_each_time(golden: Golden, store_id: str) -> None:
    url, expected = golden
    for time, state in expected["states"][store_id].items():
        with pyesdb.open(":memory:", config=CONFIG if store_id == "encrypted" else None) as db:
            at = datetime.fromisoformat(time)
            operations.restore_store(db, store_id, at=at, url=url, undo_erasures=True)
            restored = describe(db, store_id)
            assert {key: restored[key] for key in state} == state, time


@pytest.mark.slow
def test_a_dry_run_notices_a_missing_key(golden: Golden, tmp_path: Path) -> None:
    words = "store", "restore", "--from", golden[0], "--data", str(tmp_path / "new"), "--dry-run"
    for options in (), ("--store", "encrypted"):
        answer = run_here(*words, *options)
        assert (answer.code, "no key was given" in answer.err) == (5, True), answer


@pytest.mark.slow
@pytest.mark.encryption
@pytest.mark.parametrize("is_released", [True, False])
def test_a_dry_run_notices_a_wrong_key(golden: Golden, tmp_path: Path, is_released: bool) -> None:
    def plan(config: Any) -> None:
        with pyesdb.open(":memory:") as db:
            plan_store(db, "encrypted", at=None, as_=None, url=url, database=None, config=config)

    url = golden[0]
    if not is_released:
        with pyesdb.open(":memory:", config=CONFIG) as db:
            operations.restore_store(db, "encrypted", url=url)
            operations.ship(db, url := (tmp_path / "new").as_uri())
        for base in (tmp_path / "new").rglob("*.base.*"):
            base.write_bytes(b"a download would fail")
    plan(CONFIG)
    with pytest.raises(pyesdb.AccessDenied, match="wrong key"):
        plan({"encryption": {"key": {"encrypted": "b2" * 32}.get}})


def test_the_golden_bucket_restores_its_catalog_and_keeps_its_gap_and_its_purge(
    golden: Golden,
) -> None:
    url, expected = golden
    with pyesdb.open(":memory:") as db:
        assert set(operations.restore_database(db, url).errors) == {"encrypted"}
        assert set(db.list_stores()) == expected["states"].keys() - {"encrypted", "removed"}
        assert tokens(db) == expected["tokens"]
        assert db.get_store_config("rich").origins["max_events"] == "template"
        with pytest.raises(pyesdb.StoreNotFound):
            operations.restore_store(db, "purged", url=url)
        gap = datetime.fromisoformat(expected["gap"])
        with pytest.raises(pyesdb.RequestError):
            operations.restore_store(db, "default", at=gap, as_="gap", url=url)


@pytest.mark.parametrize("golden", _since(5), indirect=True)
def test_a_restore_inherits_the_window_and_the_lineage_of_the_golden_bucket(golden: Golden) -> None:
    with pyesdb.open(":memory:") as db:
        operations.restore_database(db, golden[0])
        state = backups(db)
    assert timedelta(microseconds=state["window"]["length"]) == timedelta(days=30)
    assert [folder["url"] for folder in state["lineage"]["formers"]] == [SOURCE_URL, golden[0]]
    assert len(state["lineage"]["ancestors"]) == 2
