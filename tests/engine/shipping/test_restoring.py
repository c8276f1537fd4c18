"""What a restore brings back, what it refuses, how it resumes, and its dry run."""

import json
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.config.load import load
from pyesdb.engine.node import reconcile
from pyesdb.engine.shipping import bases, replay
from pyesdb.engine.shipping.bucket import DirectoryBucket
from pyesdb.operations import restore_catalog
from pyesdb.operations.bucket_restore import plan_store
from tests.support.cli.fixtures import Shell
from tests.support.server.tools import serving
from tests.support.shipping import Site, texts_in

SECOND = timedelta(seconds=1)


@pytest.fixture
def new(site: Site) -> Shell:
    return Shell(site.data.with_name("new"))


# -- templates


@pytest.mark.parametrize("way", ["own bucket", "url", "all stores", "file", "all files"])
@pytest.mark.parametrize("is_changed", [False, True])
def test_a_restored_store_has_the_template_values_of_the_restored_time(
    site: Site, new: Shell, way: str, is_changed: bool
) -> None:
    db, files = site.db, site.data.with_name("files")
    db.save_template("gold", max_events=99, tags=["eu"])
    db.create_store("acme", template="gold").append("s", [NewEvent("E"), NewEvent("E")])
    before = site.write("acme", "a")
    operations.back_up(db, files)
    site.clock.move(seconds=1)
    if is_changed:
        db.save_template("gold", max_events=50, tags=["eu"], max_count=1)
    site.shipper.ship()

    if way == "file":
        said = None
        db.restore_backup(operations.newest_backups(files)["acme"], as_="copy")
    elif way == "all files":
        kept = operations.newest_backups(files)["acme"]
        operations.back_up(db, files)  # it records the changed template
        for path in set(operations.backups_in(files, "acme")) - {kept}:
            path.unlink()
        said = new("store", "restore", "--from", str(files)).err
    elif way == "all stores":
        said = new("store", "restore", "--from", site.url, "--at", before.isoformat()).err
    else:
        url = site.url if way == "url" else None
        said = str(operations.restore_store(db, "acme", at=before, as_="copy", url=url).warnings)
    with pyesdb.open(new.data if "all" in way else site.data) as target:
        store = target.store("acme" if "all" in way else "copy")
        store.append("s", NewEvent("E"))
        assert (len(list(store.read("s"))), store.info().config.max_events) == (3, 99)
        assert store.info().template == (None if is_changed else "gold")
    assert said is None or ("template gold has changed" in said) == is_changed


# -- rights


@pytest.mark.slow
@pytest.mark.parametrize("is_dry_run", [False, True])
def test_a_tenant_needs_rights_on_the_id_that_the_store_had_at_the_restored_time(
    site: Site, is_dry_run: bool
) -> None:
    def restore(db: pyesdb.Database, store_id: str, at: Any, as_: str) -> object:
        if is_dry_run:
            return plan_store(db, store_id, at=at, as_=as_, url=None, database=None)
        return operations.restore_store(db, store_id, at=at, as_=as_)

    tokens = {
        name: operations.add_token(site.db, name, stores=stores, may=["manage"])
        for name, stores in {"acme": ["acme-*"], "both": ["acme-*", "globex-*"]}.items()
    }
    before = site.write("globex-shop", "secret")
    site.clock.move(seconds=1)
    site.db.remove_store("globex-shop")
    site.shipper.ship()
    site.clock.move(seconds=5)
    site.db.recover_store("globex-shop", as_="acme-shop")
    after = site.write("acme-shop", "a")
    with serving(site.db) as server:
        with pyesdb.open(server.url(tokens["acme"])) as acme:
            for time in before - 3600 * SECOND, before, before + 3 * SECOND:
                with pytest.raises(pyesdb.AccessDenied) as raised:
                    restore(acme, "acme-shop", time, "acme-past")
                assert "globex" not in repr(raised.value)
            assert "globex" not in repr(restore(acme, "acme-shop", after, "acme-past"))
        with pyesdb.open(server.url(tokens["both"])) as both:
            restore(both, "acme-shop", before, "acme-older")


def test_a_former_store_id_cannot_restore_changes_made_just_after_the_rename(site: Site) -> None:
    site.write("globex", "a")
    site.clock.move(seconds=1)
    site.db.remove_store("globex")
    site.db.recover_store("globex", as_="acme")
    handed_over = site.write("acme", "secret", ship=False)
    site.clock.move(seconds=1)
    site.db.update_store("acme", description="A later change in the same round")
    site.shipper.ship()
    with pytest.raises(pyesdb.StoreNotFound):
        site.restored("globex", handed_over)
    assert site.restored("acme", handed_over) == ["a", "secret"]


# -- repeated restores


class Killed(BaseException):
    """Stands for the end of the restoring process."""


def left_out(report: operations.RestoreReport) -> dict[str, bool]:
    return {
        store_id: error.left_out
        for store_id, error in report.errors.items()
        if isinstance(error, pyesdb.StoreAlreadyExists)
    }


@pytest.mark.slow
@pytest.mark.parametrize("step", ["draft proved", "noted StoreCreated", "link"])
def test_a_killed_restore_is_resumed(site: Site, new: Shell, step: str) -> None:
    def kill(name: str) -> None:
        if name == step:
            raise Killed

    site.db.save_template("gold", max_events=99)
    for store_id in "acme", "zeta":
        site.db.create_store(store_id, template="gold")
        site.write(store_id, store_id)
    with pyesdb.open(new.data) as db, pytest.MonkeyPatch.context() as patch:
        patch.setattr(reconcile, "hook", kill)
        patch.setattr(restore_catalog, "UpdateStore", lambda *_: kill("link"))
        with pytest.raises(Killed):
            operations.restore_database(db, site.url)
    with pyesdb.open(new.data) as db:
        report = operations.restore_database(db, site.url)
        assert left_out(report) == dict.fromkeys(report.errors, False)
        assert ("acme" in report.errors) == (step != "draft proved")
        for store_id in "acme", "zeta":
            store = db.store(store_id)
            assert (texts_in(store), store.info().template) == ([store_id], "gold")
            assert store.info().config.origins["max_events"] == "template"


@pytest.mark.slow
@pytest.mark.parametrize("has_time", [False, True])
def test_a_resumed_restore_skips_only_the_stores_that_the_same_restore_has_finished(
    site: Site, new: Shell, has_time: bool
) -> None:
    ids = "created", "default", "finished", "other-store", "other-time"
    site.db.save_template("gold", max_events=99)
    site.db.create_store("finished", template="gold")
    early, middle, _ = ([site.write(id_, text) for id_ in ids][-1] for text in "abc")
    at = middle if has_time else None
    with pyesdb.open(new.data) as db:
        db.create_store("created")
        db.store().append("s", NewEvent("E"))
        operations.restore_store(db, "created", as_="other-store", at=at, url=site.url)
        operations.restore_store(db, "other-time", at=early, url=site.url)
        operations.restore_database(db, site.url, at=at)
        db.store("finished").append("s", NewEvent("E"))
        db.update_store("finished", max_events=7)
        report = operations.restore_database(db, site.url, at=at)
        assert left_out(report) == {store_id: store_id != "finished" for store_id in ids}
        assert db.get_store_config("finished").max_events == 7


@pytest.mark.slow
@pytest.mark.parametrize("source", ["bucket", "files"])
def test_already_restored_stores_are_reported_in_one_line(
    site: Site, new: Shell, source: str
) -> None:
    for store_id in "a", "b", "default", "taken":
        site.write(store_id, "a")
    operations.back_up(site.db, files := site.data.with_name("files"))
    command = "store", "restore", "--from", site.url if source == "bucket" else str(files)
    new("store", "create", "taken")
    new(*command, code=4)
    taken, finished = new(*command, code=4).err.splitlines()
    assert "'taken' exists, but" in taken
    assert (
        finished
        == "StoreAlreadyExists: An earlier run has already restored 3 stores: a, b, default"
    )
    errors = list(map(json.loads, new(*command, "--json", code=4).err.splitlines()))
    assert {error["code"] for error in errors} == {"store_already_exists"}
    assert [error["store"] for error in errors if "left_out" in error] == ["taken"]


# -- dry runs


@pytest.mark.slow
@pytest.mark.parametrize("words", [(), ("--store", "acme", "--as", "copy")])
def test_a_dry_run_predicts_stores_times_and_bytes(
    site: Site, new: Shell, monkeypatch: pytest.MonkeyPatch, words: tuple[str, ...]
) -> None:
    def read(*arguments: Any) -> Any:
        chunks = list(original(*arguments))
        sizes[arguments[1]] = sum(map(len, chunks))
        return iter(chunks)

    for text in "abcd":
        site.write("acme", text)
        site.write("zeta", text)
        if text in "bc":
            site.shipper.fold()
    command = "store", "restore", "--from", site.url, *words
    planned = new(*command, "--dry-run", "--json").documents
    size = sum(document["bytes"] for document in planned)
    assert f"reads up to {size:,} bytes" in new(*command, "--dry-run").lines[-1]
    assert all(document["dry_run"] for document in planned)
    assert not new.data.exists()

    original, sizes = DirectoryBucket.read, dict[str, int]()
    monkeypatch.setattr(DirectoryBucket, "read", read)
    done = new(*command, "--json").documents
    assert sum(sizes.values()) == size
    assert [(row["store"], row["reached"]) for row in done] == [
        (row["store"], row["reached"]) for row in planned if row["store"] != "$system"
    ]
    assert "StoreAlreadyExists" in new(*command, "--dry-run", code=4).err


def test_a_dry_run_fails_where_the_restore_would(site: Site, new: Shell) -> None:
    times = [site.write("acme", text) for text in "abc"]
    site.shipper.fold()
    command = "store", "restore", "--dry-run", "--json", "--store", "acme"
    own, at = Shell(site.data), ("--at", (times[1] + SECOND).isoformat())
    (planned,) = own(*command, "--as", "copy", *at).documents
    assert (planned["store"], planned["reached"][11:19]) == ("copy", f"{times[1] + SECOND:%T}")
    assert "copy" not in site.db.list_stores()
    own(*command, code=4)
    own(*command, "--as", "copy", "--at", (times[0] - SECOND).isoformat(), code=2)
    for pattern in "*.entries.*", "*.base.*":
        site.objects(pattern, "acme")[0].unlink()
        error = new(*command, "--from", site.url, code=9).error
        assert error["code"] == "corrupt"


def test_a_dry_run_of_backup_files_changes_nothing(site: Site, new: Shell) -> None:
    time = site.write("acme", "a")
    operations.back_up(site.db, files := site.data.with_name("files"))
    path = operations.newest_backups(files)["acme"]
    reached = time.isoformat()
    expected = {"store": "acme", "reached": reached, "dry_run": True, "bytes": path.stat().st_size}
    assert new("store", "restore", str(path), "--dry-run", "--json").documents == [expected]
    assert (
        expected in new("store", "restore", "--from", str(files), "--dry-run", "--json").documents
    )
    assert not new.data.exists()
    Shell(site.data)("store", "restore", str(path), "--dry-run", code=4)


# -- large stores, and paths that are buckets


def test_a_large_store_is_not_downloaded_into_memory(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    def read(*arguments: Any) -> Any:
        names.append(arguments[1])
        return original(*arguments)

    def on_progress(done: int, total: int) -> None:
        counts.append(sum(".entries." in name for name in names))

    monkeypatch.setattr(bases, "is_due", lambda *_: False)
    for text in "abc":
        site.write("acme", text)
        site.shipper.fold()
    original, names, counts = DirectoryBucket.read, list[str](), list[int]()
    monkeypatch.setattr(replay, "PRELOAD_BYTES", 100)
    monkeypatch.setattr(DirectoryBucket, "read", read)
    assert not operations.verify_restore(site.url, stores=["acme"], on_progress=on_progress).errors
    assert (counts[0], counts[-1]) == (0, 2)


@pytest.mark.parametrize(
    "path",
    [
        "s3:shop/prod", "b2:shop", "my-remote:shop", "s3//shop/prod", "arn:aws:s3:::shop",
        "shop.s3.eu-west-1.amazonaws.com/prod", '"gs:shop"', "shop.blob.core.windows.net",
    ],
)  # fmt: skip
def test_a_mistyped_bucket_is_not_taken_for_a_directory(
    site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    monkeypatch.chdir(tmp_path)
    uses: list[Callable[[], object]] = [
        lambda: load({"backup_to": path}, {}).get("backup_to"),
        lambda: operations.back_up(site.db, path, stores=[]),
    ]
    for use in uses:
        with pytest.raises(pyesdb.PyesdbError, match=r"bucket|address"):
            use()
    for directory in f"./{path}", "backups-10:30":
        load({"backup_to": directory}, {})
    Path(path).mkdir(parents=True)
    for use in uses:
        use()
