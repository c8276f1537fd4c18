"""The look behind a log's end: no good store is called damaged."""

import errno
import os
import sys
from contextlib import closing
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.engine.node import full_disk
from pyesdb.engine.sqlite import files, wal_tail
from pyesdb.engine.store.offline import commit
from pyesdb.model.commands import Seal, catalog_command
from tests.support.crash.damaged_wal import damage_log, killed, left_with_a_flipped_page


def test_a_wal_that_restarts_during_the_check_is_not_damage(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It has as many frames again, and what was seen in between belongs to neither of them."""
    with pyesdb.open(data_dir) as db:
        store = db.create_store("x")
        path = data_dir / "stores" / "x" / "store.db"
        looking = files.open_writer(path, durability="fsync")
        looks: list[int] = []

        def damaged(log: Path, end: int) -> bool:
            looks.append(end)
            if len(looks) > 1:
                return False
            looking.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
            while wal_tail._count_frames(looking) < end:
                store.append("s", NewEvent("E"))
            assert wal_tail._count_frames(looking) == end
            return True

        store.append("s", NewEvent("E"))
        looking.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
        store.append("s", NewEvent("E"))
        monkeypatch.setattr(wal_tail, "_is_damaged", damaged)
        wal_tail.check(looking, path)
        looking.close()
        assert len(looks) == 2


@pytest.fixture
def torn(data_dir: Path) -> Path:
    """A log that was never synced and lost some."""
    return left_with_a_flipped_page(data_dir, "os")


@pytest.mark.slow
def test_removing_a_store_keeps_the_commits_after_a_damaged_page(data_dir: Path) -> None:
    """They were synced and acknowledged, and a reader is the first to open and close the file."""
    log = Path(f"{left_with_a_flipped_page(data_dir, 'fsync')}-wal").read_bytes()
    with pyesdb.open(data_dir) as db:
        db.remove_store("x")
        [trashed] = (data_dir / "trash").iterdir()
        assert (trashed / "store.db-wal").read_bytes() == log
        db.recover_store("x")
        with pytest.raises(pyesdb.Corrupt, match="commits follow it"):
            db.store("x").read("s").to_list()


@pytest.mark.slow
def test_an_entry_can_be_committed_to_a_torn_wal_that_was_never_synced(torn: Path) -> None:
    commit.commit_into(torn, [catalog_command(Seal, ("", 1), 1, True, 1)], None, durability="os")
    with closing(files.open_reader(torn)) as reader:
        assert files.read_identity(reader)["sealed"] == 1


@pytest.mark.slow
@pytest.mark.usefixtures("torn")
def test_a_store_with_durability_os_can_be_removed_although_its_wal_is_torn(
    data_dir: Path,
) -> None:
    with pyesdb.open(data_dir) as db:
        db.remove_store("x")
        [trashed] = (data_dir / "trash").iterdir()
        sealed = files.open_reader(trashed / "store.db")
        assert files.read_identity(sealed)["sealed"] == 1
        sealed.close()
        db.recover_store("x")
        left = [event.json() for event in db.store("x").read("s")]
        assert left == list(range(len(left)))
        assert db.store("x").append("s", NewEvent("E")).version == len(left)


@pytest.mark.slow
@pytest.mark.parametrize("step", ["_read_header", "_is_damaged"])
def test_a_wal_that_could_not_be_checked_keeps_commits_after_a_damaged_page(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    """The writer that opened the file is the last one to close it."""
    log = Path(f"{left_with_a_flipped_page(data_dir, 'fsync')}-wal")
    before = log.read_bytes()

    def fails(*_: object) -> None:
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    with pyesdb.open(data_dir) as db:
        with monkeypatch.context() as patch:
            patch.setattr(wal_tail, step, fails)
            with pytest.raises(pyesdb.Unavailable):
                db.store("x").append("s", NewEvent("E"))
        assert log.read_bytes() == before
        with pytest.raises(pyesdb.Corrupt, match="commits follow it"):
            db.store("x").append("s", NewEvent("E"))


@pytest.mark.slow
def test_copying_a_selection_fails_if_the_wal_has_commits_after_a_damaged_page(
    data_dir: Path,
) -> None:
    left_with_a_flipped_page(data_dir, "fsync")
    with pyesdb.open(data_dir) as db:
        with pytest.raises(pyesdb.Corrupt, match="commits follow it"):
            db.copy_store("x", "y", select=pyesdb.select.event_type("E"))
        assert "y" not in db.list_stores()


@pytest.mark.slow
def test_a_read_only_handle_reads_up_to_the_damage_and_refuses_a_backup(
    data_dir: Path, tmp_path: Path
) -> None:
    """`pyesdb store verify` and `pyesdb store backup` open the database read-only."""
    damage_log(killed(data_dir, "fsync"))
    with pyesdb.open(data_dir, read_only=True) as db:
        store = db.store("x")
        assert 0 < len(store.read("s").to_list()) < 40
        assert not store.verify().ok
        with pytest.raises(pyesdb.Corrupt, match="commits follow it"):
            db.backup_store("x", tmp_path / "backup")
        assert not (tmp_path / "backup").exists()


@pytest.mark.slow
def test_a_read_only_handle_reads_the_whole_wal_of_a_killed_process(
    data_dir: Path, tmp_path: Path
) -> None:
    path = killed(data_dir, "fsync")
    with pyesdb.open(data_dir, read_only=True) as db:
        assert db.store("x").verify().ok
        assert db.backup_store("x", tmp_path / "backup").position == 40
    with closing(files.open_without_checkpoint(path)) as connection:
        assert (
            wal_tail._count_recoverable_frames(Path(f"{path}-wal"))
            == wal_tail._count_frames(connection)
            > 40
        )


@pytest.mark.slow
@pytest.mark.parametrize("empties", [False, True])
def test_freeing_space_never_truncates_a_wal_with_commits_after_a_damaged_page(
    data_dir: Path, empties: bool
) -> None:
    """A full disk: the logs of other stores are shortened, also of those that nobody has used."""
    log = Path(f"{left_with_a_flipped_page(data_dir, 'fsync')}-wal")
    before = log.read_bytes()
    with pyesdb.open(data_dir) as db:
        node = db._backend.node
        assert full_disk._shorten_wal(node, node.runtime("x"), empties=empties) is False
        assert log.read_bytes() == before


def sizes_of_a_young_log(store: pyesdb.Store, log: Path) -> set[int]:
    """The sizes that its log has after each of some appends."""
    found: set[int] = set()
    for number in range(60):
        store.append("s", NewEvent("E", number))
        found.add(log.stat().st_size)
    return found


@pytest.mark.slow
def test_a_new_wal_grows_in_steps_and_is_intact_after_a_crash(data_dir: Path) -> None:
    """Its end is written ahead as zeros, so that few syncs must write a new size."""
    with pyesdb.open(data_dir) as db:
        log = data_dir / "stores" / "x" / "store.db-wal"
        assert len(sizes_of_a_young_log(db.create_store("x"), log)) < 15
        unsynced = db.create_store("y", durability="os")
        assert len(sizes_of_a_young_log(unsynced, log.parents[1] / "y" / log.name)) == 60
    other = data_dir.with_name("killed")
    path = killed(other, "fsync")
    assert Path(f"{path}-wal").read_bytes().endswith(bytes(4096))
    with pyesdb.open(other) as db:
        store = db.store("x")
        assert store.append("s", NewEvent("E")).position == len(store.read_all().to_list())
        assert store.verify().ok


def test_commits_succeed_if_there_is_no_space_to_preallocate(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(log: str, size: int) -> int:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(wal_tail, "write_zeros", full)
    with pyesdb.open(data_dir) as db:
        log = data_dir / "stores" / "x" / "store.db-wal"
        assert len(sizes_of_a_young_log(db.create_store("x"), log)) == 60


@pytest.mark.skipif(sys.platform != "linux", reason="other systems check the log at every commit")
def test_the_size_of_a_new_wal_is_not_read_before_every_commit(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each `stat` of the log makes the next sync write its inode, too."""
    names: list[object] = []
    stat = os.stat
    with pyesdb.open(data_dir) as db:
        store = db.store()
        store.append("s", NewEvent("E"))
        monkeypatch.setattr(
            os, "stat", lambda name, **more: names.append(name) or stat(name, **more)
        )
        for number in range(60):
            store.append("s", NewEvent("E", number))
        own_names = [str(name) for name in names if str(data_dir) in str(name)]
        assert 0 < sum(name.endswith("-wal") for name in own_names) < 30


@pytest.mark.parametrize("is_kept", [False, True])
def test_the_wal_is_emptied_before_a_close_unless_it_must_be_kept(
    tmp_path: Path, is_kept: bool
) -> None:
    with pyesdb.open(tmp_path) as db:
        db.create_store("x")
    path = tmp_path / "stores" / "x" / "store.db"
    with closing(files.open_writer(path, durability="os")) as connection:
        connection.execute("CREATE TABLE written (value)")
        if is_kept:
            connection.keep_wal()
        before = path.read_bytes()
        connection.empty_wal()
        assert (path.read_bytes() == before) == is_kept
        assert (Path(f"{path}-wal").stat().st_size > 0) == is_kept
