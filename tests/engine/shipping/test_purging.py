"""A purge reaches the bucket, fails until that is confirmed, and wins over a running restore."""

import re
import shlex
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import operations, select
from pyesdb.engine.node import reconcile, staging
from pyesdb.engine.node.catalog import catalog
from pyesdb.engine.node.lifecycle import stores
from tests.support.cli.fixtures import Shell
from tests.support.clock import Clock
from tests.support.shipping import Site, after_each_call, contents_of_objects, files_in


def find_needle(site: Site) -> list[Path]:
    """The files and the bucket's objects that have the tenant's data."""
    files = files_in(site.data) | contents_of_objects(site.bucket)
    return [path for path, data in files.items() if b"needle" in data]


def test_one_command_erases_a_tenant_with_its_copies(site: Site) -> None:
    site.write("other", "a")
    site.write("acme", "needle")
    operations.restore_store(site.db, "acme", replace=True)
    for copy in "frozen", "expired":
        operations.restore_store(site.db, "acme", as_=copy, frozen=True)
    site.shipper.ship()
    site.db.remove_store("expired")
    site.db.erase_from_trash("expired", keep_backups=True)
    purge, shell = ("store", "remove", "acme", "--purge"), Shell(site.data)
    refusal = shell(*purge, code=4).err
    assert ("expired (only its backups), frozen" in refusal, "--keep-copies" in refusal) == (
        True,
        True,
    )
    assert find_needle(site)
    assert shell(*purge, "--with-copies", "--json").documents[0]["erased"]
    assert not find_needle(site)
    assert site.restored("other") == ["a"]


def test_a_purge_fails_while_the_bucket_is_away_and_a_repeat_finishes_it(site: Site) -> None:
    site.write("acme", "needle")
    site.db.copy_store("acme", "ticket")
    site.shipper.ship()
    site.shipper.close()
    away = site.bucket.rename(site.bucket.with_name("away"))
    site.bucket.touch()
    with pytest.raises(pyesdb.ErasureUnconfirmed, match="Repeat the purge") as caught:
        site.db.remove_store("acme", purge=True, with_copies=True)
    assert (caught.value.kept_by_cluster, caught.value.kept_by_backup) == (False, True)
    site.bucket.unlink()
    away.rename(site.bucket)
    assert find_needle(site)
    site.db.remove_store("acme", purge=True, with_copies=True)
    assert not find_needle(site)


def test_erasing_the_leftover_of_a_set_back_keeps_the_tenants_past(site: Site) -> None:
    first = site.write("acme", "a")
    second = site.write("acme", "needle")
    site.write("acme", "mistake")
    operations.restore_store(site.db, "acme", at=second, replace=True)
    site.write("acme", "b")
    assert "Its backups stay" in Shell(site.data)("store", "erase", "acme").out
    site.shipper.ship()
    assert (site.db.trash(), site.restored("acme", first)) == ([], ["a"])
    site.db.remove_store("acme", purge=True)
    assert not find_needle(site)


Progress = Callable[[int, int], None]
RESTORES: dict[str, Callable[[Site, Path, Progress], object]] = {
    "set-back": lambda s, _, p: operations.restore_store(s.db, "acme", replace=True, on_progress=p),
    "other id": lambda s, _, p: operations.restore_store(s.db, "acme", as_="x", on_progress=p),
    "by URL": lambda s, _, p: operations.restore_store(
        s.db, "acme", url=s.url, replace=True, on_progress=p
    ),
    "file": lambda s, file, p: s.db.restore_backup(file, replace=True, on_progress=p),
    "copy": lambda s, _, p: s.db.copy_store("acme", "x", on_progress=p),
    "selection": lambda s, _, p: s.db.copy_store(
        "acme", "x", select=select.stream("needle"), on_progress=p
    ),
}
LOCKED_STEPS = "sealed", "in the trash", "draft identified", "draft in place"
"""The restore holds the store's lock here, so the purge outlasts it."""


def purge_at_step(site: Site, restore: Callable[[Progress], object], number: int) -> str:
    """Stop a restore at a step, and purge. Returns the step's name, or "" after the last step."""
    steps: list[str] = []
    purges: list[Future[None]] = []
    may_continue, restorer = threading.Event(), threading.current_thread()
    run_locked = reconcile.run_locked
    wait_for_drafts = staging.wait_for_drafts
    append_together = catalog.append_together

    def purge() -> None:
        site.db.remove_store("acme", purge=True, with_copies=True)
        drafts = [path for path in (site.data / "drafts").iterdir() if path.is_dir()]
        assert not drafts, steps[number - 1]

    def step(name: str) -> None:
        if threading.current_thread() is not restorer:
            return
        steps.append(name)
        if len(steps) == number:
            purges.append(pool.submit(purge))
            purges[0].add_done_callback(lambda _: may_continue.set())
            assert may_continue.wait(60)

    def lock(*arguments: Any) -> object:
        if len(steps) == number and steps[-1] in LOCKED_STEPS:
            may_continue.set()
        return run_locked(*arguments)

    def wait(*arguments: Any) -> bool:
        may_continue.set()
        return wait_for_drafts(*arguments)

    def append(*arguments: Any) -> int:
        if any("draft" in data for *_, data in arguments[1]):
            step("checked")
        return append_together(*arguments)

    with ThreadPoolExecutor(1) as pool, pytest.MonkeyPatch.context() as patch:
        patch.setattr(reconcile, "hook", step)
        patch.setattr(reconcile, "run_locked", lock)
        patch.setattr(staging, "wait_for_drafts", wait)
        patch.setattr(catalog, "append_together", append)
        with suppress(pyesdb.PyesdbError):
            restore(lambda _, __: step("progress"))
        if not purges:
            return ""
        purges[0].result()
    return steps[number - 1]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "state"),
    [
        *((kind, "live") for kind in RESTORES),
        ("set-back", "trash"),
        ("other id", "expired"),
        ("file", "expired"),
        ("file", "purged"),
    ],
)
def test_a_purge_at_each_step_of_a_running_restore_wins(
    tmp_path: Path, clock: Clock, kind: str, state: str
) -> None:
    steps: set[str] = set()
    for number in count(1):
        (folder := tmp_path / str(number)).mkdir()
        with closing(Site(folder, clock)) as site:
            site.write("acme", "needle")
            site.db.backup_store("acme", file := folder / "backup")
            if state != "live":
                site.db.remove_store("acme")
                site.shipper.ship()
            if state == "expired":
                site.db.erase_from_trash("acme", keep_backups=True)
            if state == "purged":
                site.db.erase_from_trash("acme")
            step = purge_at_step(site, partial(RESTORES[kind], site, file), number)
            if not step:
                break
            steps.add(step)
            site.shipper.ship()
            assert (list(site.db.list_stores()), site.db.trash()) == (["default"], []), step
            assert not find_needle(site), step
    assert steps >= {"draft made", "checked", "noted StoreCreated", "noted StoreReady"}


@pytest.mark.parametrize("as_", ["acme", "ticket"])
def test_a_restore_that_ends_between_the_steps_of_a_purge_is_purged_too(
    site: Site, monkeypatch: pytest.MonkeyPatch, as_: str
) -> None:
    site.write("acme", "needle")
    site.db.remove_store("acme")
    site.shipper.ship()

    def restore_once() -> None:
        monkeypatch.setattr(stores, "remove", remove)
        operations.restore_store(site.db, "acme", as_=as_)

    remove = stores.remove
    after_each_call(monkeypatch, stores, "remove", restore_once)
    site.db.remove_store("acme", purge=True, with_copies=True)
    assert list(site.db.list_stores()) == ["default"]
    assert not find_needle(site)


def test_a_purge_fails_if_it_cannot_outlast_a_restore(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    site.write("acme", "needle")

    def purge(step: str) -> None:
        if step == "draft identified":
            with ThreadPoolExecutor(1) as pool, pytest.MonkeyPatch.context() as patch:
                patch.setattr(stores, "_TIMEOUT_S", 0)
                error = pool.submit(site.db.remove_store, "acme", purge=True).exception()
            assert isinstance(error, pyesdb.Unavailable)

    monkeypatch.setattr(reconcile, "hook", purge)
    operations.restore_store(site.db, "acme", replace=True)
    site.db.remove_store("acme", purge=True)
    assert not find_needle(site)


def test_a_purge_fails_while_a_copy_has_temporary_files(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    site.write("acme", "needle")

    def purge(step: str) -> None:
        if step == "draft filled":
            with pytest.raises(pyesdb.ErasureUnconfirmed, match="copies and restores"):
                site.db.remove_store("acme", purge=True)

    monkeypatch.setattr(staging, "WAIT_S", 0)
    monkeypatch.setattr(reconcile, "hook", purge)
    with pytest.raises(pyesdb.ConflictError, match="purged meanwhile"):
        site.db.copy_store("acme", "ticket")
    site.db.remove_store("acme", purge=True)
    assert not find_needle(site)


@pytest.mark.parametrize("change", ["stop", "new url"])
def test_the_command_in_the_error_finishes_a_purge_after_a_change_of_the_url(
    site: Site, change: str
) -> None:
    site.write("acme", "needle")
    site.shipper.close()
    if change == "stop":
        operations.stop_shipping(site.db)
    else:
        operations.ship(site.db, site.url + "-2")
    site.write("later", "a", ship=False)
    site.db.remove_store("later", purge=True)
    with pytest.raises(pyesdb.ErasureUnconfirmed) as caught:
        site.db.remove_store("acme", purge=True)
    command = re.findall("`pyesdb (.*?)`", str(caught.value))[0]
    Shell(site.data)(*shlex.split(command), "--yes")
    site.db.remove_store("acme", purge=True)
    assert not find_needle(site)


def test_the_next_tenant_from_a_template_keeps_no_backup_or_erasure_of_the_previous_one(
    site: Site,
) -> None:
    site.write("template", "seed")
    site.db.copy_store("template", "acme")
    first = site.write("acme", "needle")
    site.db.remove_store("acme")
    site.clock.move(seconds=10)
    site.db.copy_store("template", "acme").tombstone_stream("seed")
    site.write("acme", "b")
    assert site.restored("acme", first) == ["seed", "needle"]
    Shell(site.data)("store", "erase", "acme")
    assert not find_needle(site)


def test_the_purge_of_another_tenant_ends_no_restore(site: Site) -> None:
    site.write("acme", "a")
    site.write("other", "b")

    def purge_other(*_: int) -> None:
        site.db.remove_store("other", purge=True)

    site.db.copy_store("acme", "copy", on_progress=purge_other)
    assert list(site.db.list_stores()) == ["acme", "copy", "default"]
