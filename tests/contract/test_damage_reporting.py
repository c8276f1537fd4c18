"""A damaged store is logged once, and every process reports the status `failed` and the reason."""

import logging
from contextlib import suppress
from pathlib import Path

import pytest

import pyesdb
from tests.support.contract.other import other


def damage(file: Path) -> bytes:
    whole = file.read_bytes()
    raw = bytearray(whole)
    for at in range(5000, len(raw), 4096):
        raw[at] ^= 1
    file.write_bytes(raw)
    return whole


@pytest.mark.not_on(
    "replicated", reason="other processes may not open the directory of a replicated database"
)
def test_a_read_only_handle_logs_damage_once_and_changes_nothing(
    data_dir: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with pyesdb.open(data_dir) as db:
        events = [pyesdb.NewEvent("A", {"pad": "x" * 300}) for _ in range(100)]
        db.create_store("t").append("s", events)
    file = data_dir / "stores" / "t" / "store.db"
    damage(file)
    before = sorted(file.parent.iterdir())
    with pyesdb.open(data_dir, read_only=True) as db, caplog.at_level(logging.WARNING, "pyesdb"):
        for _ in range(3):
            with suppress(pyesdb.Corrupt, pyesdb.StoreFailed):
                db.store("t").read("s").to_list()
    assert [str(file) in record.message for record in caplog.records] == [True]
    assert sorted(file.parent.iterdir()) == before


@pytest.mark.slow
@pytest.mark.not_on(
    "replicated", reason="other processes may not open the directory of a replicated database"
)
def test_damage_is_logged_once_and_reported_to_other_processes(
    data_dir: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with pyesdb.open(data_dir) as db:
        events = [pyesdb.NewEvent("A", {"pad": "x" * 300}) for _ in range(100)]
        db.create_store("t").append("s", events)
    file = data_dir / "stores" / "t" / "store.db"
    whole = damage(file)
    with pyesdb.open(data_dir) as db, caplog.at_level(logging.WARNING, "pyesdb"):
        for _ in range(3):
            with suppress(pyesdb.Corrupt, pyesdb.StoreFailed):
                db.store("t").read("s").to_list()
        assert [str(file) in record.message for record in caplog.records] == [True]
        with other(data_dir) as say:
            said = say("db.list_stores()['t'].status.value + db.list_stores()['t'].reason")
        assert "failed" in said
        assert str(file) in said
    file.write_bytes(whole)  # the file was repaired or replaced
    with pyesdb.open(data_dir) as db:
        assert db.get_store_status("t") == "failed"
        assert db.store("t").verify().ok
        assert db.get_store_status("t") == "running"
        assert not (file.parent / "damage.json").exists()


@pytest.mark.slow
@pytest.mark.not_on(
    "replicated", reason="other processes may not open the directory of a replicated database"
)
def test_a_missing_file_is_logged_once_and_reported_to_other_processes(
    data_dir: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with pyesdb.open(data_dir) as db:
        db.create_store("t").append("s", pyesdb.NewEvent("A"))
    file = data_dir / "stores" / "t" / "store.db"
    file.unlink()
    with pyesdb.open(data_dir) as db, caplog.at_level(logging.WARNING, "pyesdb"):
        for _ in range(3):
            with pytest.raises(pyesdb.StoreFailed):
                db.store("t").read("s")
        assert [str(file) in record.message for record in caplog.records] == [True]
        with other(data_dir) as say:
            said = say("db.list_stores()['t'].status.value + db.list_stores()['t'].reason")
        assert "failed" in said
        assert str(file) in said
