"""API "Opening": targets, defaults, what is created and what is refused."""

import gc
import os
import shutil
import stat
import warnings
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb.client.address import parse
from tests.support.contract.tools import one, seconds, versions


def test_a_missing_directory_is_created_with_its_parents(open_db: Any, tmp_path: Path) -> None:
    place = tmp_path / "deep" / "er" / "data"
    open_db(place).store().append("s", one())
    assert place.is_dir()


@pytest.mark.parametrize("name", ["PYESDB_URL", "PYESDB_DATA_DIR"])
def test_an_empty_variable_names_no_target(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.setenv(name, "")
    with pytest.raises(pyesdb.NoTarget):
        pyesdb.open()


@pytest.mark.parametrize("kind", [str, Path, os.fspath])
def test_the_target_may_be_a_string_or_a_path(open_db: Any, data_dir: Path, kind: Any) -> None:
    open_db(kind(data_dir)).store().append("s", one())
    assert data_dir.is_dir()


def test_a_relative_path_is_resolved_against_the_working_directory_at_open(
    open_db: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    db = open_db("shop-data")
    db.store().append("s", one())
    monkeypatch.chdir("/")
    assert db.store().append("s", one()).version == 1
    assert (tmp_path / "shop-data").is_dir()


def test_an_empty_existing_directory_is_accepted(open_db: Any, data_dir: Path) -> None:
    data_dir.mkdir()
    assert open_db(data_dir).store().append("s", one()).version == 0


def test_stored_events_survive_reopening(open_db: Any, data_dir: Path) -> None:
    db = open_db(data_dir, durability="os")
    db.store().append("s", one("Kept"))
    db.create_store("a").append("t", one("Kept too"))
    db.close()
    again = open_db(data_dir)
    assert [e.type for e in again.store().read("s")] == ["Kept"]
    assert [e.type for e in again.store("a").read("t")] == ["Kept too"]


@pytest.mark.not_on("server", reason="a server is opened by its address")
def test_memory_is_private_and_erased_at_close(open_db: Any) -> None:
    one_db, two = open_db(":memory:"), open_db(":memory:")
    one_db.store().append("s", one())
    place = Path(one_db.get_store_config("default").data_dir)
    assert place.exists()
    assert not two.store().exists("s")
    assert not Path(":memory:").exists()
    one_db.close()
    assert not place.exists()
    assert two.store().append("s", one()).version == 0


@pytest.mark.not_on("replicated", reason='a replicated store has no durability "os"')
@pytest.mark.not_on("processes", reason="a server is opened by its address")
def test_a_memory_database_reports_durability_os(open_db: Any) -> None:
    db = open_db(":memory:", durability="fsync")
    assert db.get_store_config("default").durability == "os"
    db.create_store("a")
    assert db.get_store_config("a").durability == "os"


@pytest.mark.not_on("server", reason="a server is opened by its address")
def test_the_environment_supplies_a_missing_target(
    open_db: Any, data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYESDB_DATA_DIR", str(data_dir))
    open_db().store().append("s", one())
    assert data_dir.is_dir()


@pytest.mark.not_on("server", reason="a server is opened by its address")
def test_opening_without_any_target_fails(open_db: Any) -> None:
    with pytest.raises(pyesdb.NoTarget) as caught:
        open_db()
    assert "PYESDB_DATA_DIR" in str(caught.value)
    assert "PYESDB_URL" in str(caught.value)


@pytest.mark.not_on("processes", "cluster", reason="a server is opened by its address")
@pytest.mark.parametrize(
    "target",
    [
        "postgres://user:hunter2@host/db",
        "esdb://localhost:2113",
        "file:///tmp/data",
        "http://localhost",
        "sqlite:///data.db",
        "PG://x",
        "pyesdb://hunter2@localhost?tls=1",
        "pyesdb://u:pa/hunter2@localhost/No Store",
        "pyesdb://u:pa@hunter2@localhost:port",
        "pyesdb://u:hun\nhunter2@",
    ],
)
def test_an_unknown_url_scheme_is_refused_and_creates_no_directory(
    open_db: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, target: str
) -> None:
    monkeypatch.chdir(tmp_path)
    with pytest.raises(pyesdb.RequestError) as caught:
        open_db(target)
    assert "hunter2" not in str(caught.value)
    assert "hunter2" not in repr(caught.value)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.not_on("server", reason="a server is opened by its address")
def test_a_url_from_the_environment_is_checked_too(
    open_db: Any, monkeypatch: pytest.MonkeyPatch, data_dir: Path
) -> None:
    monkeypatch.setenv("PYESDB_URL", "redis://localhost")
    monkeypatch.setenv("PYESDB_DATA_DIR", str(data_dir))
    with pytest.raises(pyesdb.InvalidTarget):
        open_db()
    assert not data_dir.exists()


@pytest.mark.not_on("server", reason="a server is opened by its address")
@pytest.mark.parametrize("target", ["", "a\x00b", 5, b"data", True, ["data"]])
def test_a_bad_target_raises_invalid_target(open_db: Any, target: Any) -> None:
    with pytest.raises(pyesdb.InvalidTarget) as caught:
        open_db(target)
    assert len(str(caught.value)) > 20


@pytest.mark.not_on("cluster", reason="a server is opened by its address")
def test_open_with_create_false_fails_for_a_missing_database(open_db: Any, data_dir: Path) -> None:
    with pytest.raises(pyesdb.DatabaseNotFound) as caught:
        open_db(data_dir, create=False)
    assert str(data_dir) in str(caught.value)
    assert not data_dir.exists()
    open_db(data_dir).close()
    open_db(data_dir, create=False).store().append("s", one())


@pytest.mark.not_on("cluster", reason="a server is opened by its address")
def test_a_directory_with_foreign_files_is_left_alone(open_db: Any, data_dir: Path) -> None:
    data_dir.mkdir()
    (data_dir / "thesis.txt").write_text("precious")
    with pytest.raises(pyesdb.NotADatabase) as caught:
        open_db(data_dir)
    assert str(data_dir) in str(caught.value)
    assert [p.name for p in data_dir.iterdir()] == ["thesis.txt"]


@pytest.mark.not_on("cluster", reason="a server is opened by its address")
def test_a_regular_file_is_refused_as_a_database(open_db: Any, tmp_path: Path) -> None:
    (tmp_path / "file").write_text("precious")
    for target in (tmp_path / "file", tmp_path / "file" / "below"):
        with pytest.raises((pyesdb.NotADatabase, pyesdb.InvalidTarget)) as caught:
            open_db(target)
        assert str(tmp_path / "file") in str(caught.value)
    assert (tmp_path / "file").read_text() == "precious"


@pytest.mark.not_on("windows", reason="Wine makes no symbolic links")
def test_a_symbolic_link_opens_the_same_database_as_its_target(
    open_db: Any, tmp_path: Path
) -> None:
    (tmp_path / "real").mkdir()
    (tmp_path / "link").symlink_to("real")
    one_db, two = open_db(tmp_path / "real"), open_db(tmp_path / "link")
    one_db.store().append("s", one())
    assert two.store().version("s") == 0


@pytest.mark.not_on(
    "windows", reason="it needs forks, modes of files, or another feature that Windows lacks"
)
@pytest.mark.not_on("cluster", reason="a server is opened by its address")
def test_directories_are_0700_and_files_0600(open_db: Any, data_dir: Path) -> None:
    old = os.umask(0)
    try:
        db = open_db(data_dir)
        db.create_store("a").append("s", one())
        for path in [data_dir, *data_dir.rglob("*")]:
            mode = stat.S_IMODE(path.lstat().st_mode)
            assert mode == (0o700 if path.is_dir() else 0o600), path
    finally:
        os.umask(old)


def test_close_is_idempotent_and_ends_handles(db: Any) -> None:
    store = db.store()
    store.append("s", one())
    db.close()
    db.close()
    with pytest.raises(pyesdb.DatabaseClosed):
        store.append("s", one())
    with pytest.raises(pyesdb.DatabaseClosed):
        store.version("s")
    for call in (db.list_stores, db.store):
        with pytest.raises(pyesdb.DatabaseClosed):
            call()


def test_a_with_block_closes_the_database(face: Any, data_dir: Path) -> None:
    with face.open(data_dir) as db:
        store = db.store()
        store.append("s", one())
    with pytest.raises(pyesdb.DatabaseClosed):
        store.version("s")


def test_handles_of_one_directory_see_each_others_changes(open_db: Any, data_dir: Path) -> None:
    first, second = open_db(data_dir), open_db(data_dir)
    first.create_store("a").append("s", one())
    assert second.store("a").version("s") == 0
    second.store("a").append("s", one())
    first.close()
    assert second.store("a").append("s", one()).version == 2
    assert versions(second.store("a").read("s")) == [0, 1, 2]


def test_a_store_of_a_closed_handle_works_while_another_one_is_open(data_dir: Path) -> None:
    with pyesdb.open(data_dir, durability="os"):
        with pyesdb.open(data_dir) as closed:
            store = closed.store()
        assert store.append("s", one()).version == 0
        assert store.scavenge().events == 0
    with pytest.raises(pyesdb.DatabaseClosed):
        store.append("s", one())


def test_sync_and_async_share_one_engine(runner: Any, data_dir: Path) -> None:
    from tests.support.contract.faces import AsyncFace, SyncFace

    with SyncFace().open(data_dir) as blocking, AsyncFace(runner).open(data_dir) as driven:
        assert blocking.store().append("s", one()).version == 0
        assert driven.store().append("s", one()).version == 1
        assert blocking.store().append("s", one(), expected=1).version == 2
        assert versions(driven.store().read("s")) == [0, 1, 2]


@pytest.fixture
def forgetful(face: Any) -> Any:
    """A face that does not refer to what it has opened."""
    if hasattr(face, "remote"):
        pytest.skip("it keeps its clients, to end the server with the last one")
    return face


def test_a_forgotten_close_emits_a_resource_warning_and_damages_nothing(
    forgetful: Any, data_dir: Path
) -> None:
    db = forgetful.open(data_dir, durability="os")
    db.store().append("s", one())
    with warnings.catch_warnings(record=True) as seen:
        warnings.simplefilter("always")
        del db
        gc.collect()
    assert [(w.category, w.filename) for w in seen] == [(ResourceWarning, __file__)]
    with pyesdb.open(data_dir) as again:
        assert again.store().append("s", one()).version == 1


@pytest.mark.parametrize("use", ["follow", "consume"])
def test_a_follower_keeps_its_database_open(forgetful: Any, data_dir: Path, use: str) -> None:
    with forgetful.open(data_dir, durability="os") as db:
        db.store().append("s", [one(), one()])
        db.store().save_subscription("sub", pyesdb.select.everything)
    store = forgetful.open(data_dir).store()
    following = store.follow() if use == "follow" else store.consume("sub")
    del store
    gc.collect()
    with following:
        assert following.get(30).position == 1
    with pytest.warns(ResourceWarning, match="Unclosed database"):
        del following


@pytest.mark.parametrize("use", ["read_all", "read", "load"])
def test_a_read_keeps_its_database_open(forgetful: Any, data_dir: Path, use: str) -> None:
    with forgetful.open(data_dir, durability="os") as db:
        db.store().append("s", [one() for _ in range(100)])
    arguments = () if use == "read_all" else ("s",)
    result = getattr(forgetful.open(data_dir).store(), use)(*arguments)
    events = iter(result.events if use == "load" else result)
    del result
    assert [next(events).version for _ in range(100)] == list(range(100))
    with pytest.warns(ResourceWarning, match="Unclosed database"):
        del events


@pytest.mark.not_on("replicated", reason='a replicated store has no durability "os"')
def test_the_durability_and_timeout_of_open_are_stored_in_new_stores(
    open_db: Any, data_dir: Path
) -> None:
    db = open_db(data_dir, durability="os", timeout=7)
    db.create_store("a")
    db.close()
    again = open_db(data_dir, durability="fsync", timeout=9)
    again.create_store("b")
    for name, durability, timeout in (("default", "os", 7), ("a", "os", 7), ("b", "fsync", 9)):
        config = again.get_store_config(name)
        assert (config.durability, seconds(config.timeout)) == (durability, timeout), name


def test_the_default_durability_is_fsync_and_timeout_15_s(open_db: Any, data_dir: Path) -> None:
    config = open_db(data_dir).get_store_config("default")
    assert (config.durability, seconds(config.timeout)) == ("fsync", 15)


@pytest.mark.not_on("cluster", reason="a server is opened by its address")
@pytest.mark.parametrize("durability", ["none", "fast", "FSYNC", None, True, 1])
def test_an_unknown_durability_is_refused(open_db: Any, data_dir: Path, durability: Any) -> None:
    with pytest.raises(pyesdb.RequestError) as caught:
        open_db(data_dir, durability=durability)
    assert "fsync" in str(caught.value)
    assert "os" in str(caught.value)
    assert not data_dir.exists()


@pytest.mark.not_on("cluster", reason="a server is opened by its address")
@pytest.mark.parametrize("timeout", [0, -1, 121, 15_000, float("nan"), float("inf"), True, "15"])
def test_the_timeout_must_be_at_most_120_seconds(
    open_db: Any, data_dir: Path, timeout: Any
) -> None:
    with pytest.raises(pyesdb.RequestError) as caught:
        open_db(data_dir, timeout=timeout)
    assert "timeout" in str(caught.value)
    if timeout in (121, 15_000):
        assert "seconds, not milliseconds" in str(caught.value)
    assert not data_dir.exists()


@pytest.mark.not_on(
    "cluster", reason="it is about settings of one handle, which a server has for all its clients"
)
def test_a_timeout_may_be_a_timedelta(open_db: Any, data_dir: Path) -> None:
    db = open_db(data_dir, timeout=timedelta(seconds=120))
    assert seconds(db.get_store_config("default").timeout) == 120
    with pytest.raises(pyesdb.RequestError):
        open_db(data_dir, timeout=timedelta(minutes=3))


def test_the_default_store_exists_from_first_start(db: Any) -> None:
    assert list(db.list_stores()) == ["default"]
    assert db.store().id == "default"
    assert db.store("default").append("s", one()).version == 0
    assert db.store().version("s") == 0


def test_the_environment_names_the_default_store(
    open_db: Any, data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYESDB_STORE_ID", "shop")
    db = open_db(data_dir)
    assert db.store().id == "shop"
    assert list(db.list_stores()) == ["shop"]


def test_a_bad_default_store_id_is_refused(
    open_db: Any, data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYESDB_STORE_ID", "My Shop")
    with pytest.raises(pyesdb.PyesdbError) as caught:
        open_db(data_dir)
    assert "my-shop" in str(caught.value)


@pytest.mark.not_on("server", reason="a server is opened by its address")
def test_a_database_shows_its_location(db: Any, data_dir: Path) -> None:
    assert str(data_dir) in repr(db)
    assert "default" in repr(db.store())


@pytest.mark.not_on(
    "replicated", reason="other processes may not open the directory of a replicated database"
)
@pytest.mark.not_on(
    "processes",
    reason="it patches or inspects the engine in this process, which does not own the store",
)
def test_a_database_that_another_process_is_creating_can_be_opened(
    open_db: Any, data_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It appears between the check for its marker and the check for other files."""
    with pyesdb.open(tmp_path / "other") as db:
        db.create_store("made")
    read_bytes, made = Path.read_bytes, []

    def look(path: Path) -> bytes:
        if path == data_dir / "pyesdb.json" and not made:
            made.append(shutil.copytree(tmp_path / "other", data_dir))
            raise FileNotFoundError(path)
        return read_bytes(path)

    monkeypatch.setattr(Path, "read_bytes", look)
    assert "made" in open_db(data_dir).list_stores()


def test_a_token_in_an_address_may_have_any_characters() -> None:
    found = parse("pyesdb://a/b?c@d:e@localhost:7,[::1]/shop")
    assert found.token == "a/b?c@d:e"
    assert found.hosts == (("localhost", 7), ("::1", 2115))
    assert (found.default, found.tls) == ("shop", False)
    assert "c@d" not in str(found)
