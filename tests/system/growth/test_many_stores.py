"""The operations of a database and its periodic tasks, beside a growing number of open stores."""

import os
from collections.abc import Callable, Iterator
from contextlib import closing
from itertools import count
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.engine.machine import transaction
from pyesdb.engine.node import statistics
from pyesdb.engine.node.upkeep import budget, open_stores
from pyesdb.engine.node.watching import store_watch
from pyesdb.model.calls import administration as a
from pyesdb.model.calls.feeds import FeedRequest
from pyesdb.server.access.rights import Identity, check_template
from pyesdb.server.calls.shared import ServiceOptions, SharedState
from tests.support.growth import Row, at_two_sizes, counting
from tests.support.scale.tools import let_rest, node_of

SIGN_UP = Identity("sign-up", ("tenant-*",), frozenset({"read", "manage"}))


class Tenants:
    """A server's state with `size` open and `size` purged stores, and the feed of a worker."""

    def __init__(self, db: Any, server: SharedState, folder: Path, size: int) -> None:
        self.db, self.server, self.node, self.folder = db, server, node_of(db), folder
        self.numbers, self.worker = count(), os.urandom(16)
        db.save_template("plan", max_events=1000)
        for _ in range(size):
            self.create_another()
            db.remove_store(self.other, purge=True)
            self.create()
            server.find(self.id)
        self.remove_another()
        self.create()
        self.pull(FeedRequest("", (), b"", b"", None))

    def new_id(self) -> str:
        return f"tenant-{next(self.numbers):04}"

    def create(self) -> None:
        """Create a store with one event. It becomes `store`, and its id becomes `id`."""
        self.id = self.new_id()
        self.store = self.db.create_store(self.id, template="plan", tags=["paying"])
        self.append()

    def append(self) -> None:
        self.store.append("order", NewEvent("Placed"))

    def create_another(self) -> None:
        self.other = self.db.create_store(self.new_id()).id

    def remove_another(self) -> None:
        self.create_another()
        self.db.remove_store(self.other)

    def back_up(self) -> None:
        self.backup = self.folder / self.new_id()
        self.db.backup_store(self.id, self.backup)

    def pull(self, opens: FeedRequest | None = None) -> None:
        assert self.db._backend.administer(a.Pull(self.worker, [], opens)) is not None

    def run_task(self, name: str) -> None:
        tasks = self.node.periodic_tasks
        (full_name,) = [each for each in tasks._tasks if each.rstrip(" 0123456789") == name]
        tasks._tasks[full_name].function()


def tenants(folder: Path, size: int) -> Iterator[Tenants]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(store_watch, "CHECK_S", 3600)  # the rows do the work of its thread
        patch.setattr(statistics, "BUDGET_S", 3600)
        # Work may grow up to these limits, so they must be below the smaller size.
        patch.setattr(transaction, "RUN", 1)
        patch.setattr(budget, "LARGE_MAX", 0)
        patch.setattr(open_stores, "IDLE_CHECKS_MAX", 2)
        patch.setattr(open_stores, "LIGHT_CHECKS_MAX", 2)
        config = {"idle_close_after": 3600}
        with (
            pyesdb.open(folder, durability="os", config=config) as db,
            closing(SharedState(db._backend, ServiceOptions({}))) as server,
        ):
            server.sampler.close()  # ends only its thread
            yield Tenants(db, server, folder.parent, size)


databases = at_two_sizes(tenants, 10)


def method(name: str, arguments: Callable[[Tenants], tuple[Any, ...]], **options: Any) -> Row:
    """Call a method of `Database`, and let everything that follows the catalog catch up."""
    keywords = options.pop("keywords", lambda _: {})

    def operation(t: Tenants) -> None:
        getattr(t.db, name)(*arguments(t), **keywords(t))
        follow_catalog(t)

    return Row(options.pop("title", name), operation, covers=(name,), **options)


def follow_catalog(t: Tenants) -> None:
    t.pull()
    t.node.refresh()


def task(name: str, **options: Any) -> Row:
    return Row(f"task {name}", lambda t: t.run_task(name), covers=(f"task {name}",), **options)


def sample(t: Tenants) -> None:
    t.server.sampler.sample(first_reads_s=3600)


def own(t: Tenants) -> tuple[str]:
    return (t.id,)


def other(t: Tenants) -> tuple[str]:
    return (t.other,)


ROWS = [
    task("resize", prepare=Tenants.append),
    task("idle"),
    task("long calls"),
    task("refresh", prepare=Tenants.create_another),
    task("age", prepare=Tenants.append),
    task("trash"),
    task("store cache"),
    Row("an idle sample's queries", sample, ignores=("lines",)),
    Row("an idle sample", sample, grows="checks each store's files, within a share of a core"),
    Row("an idle feed", lambda t: (t.node.feeds.check(0.0), t.pull())),
    Row("an append and its feed", lambda t: (t.append(), t.pull())),
    Row("an append to a closed store", Tenants.append, prepare=lambda t: let_rest(t.store)),
    Row("a scavenge beside the trash", lambda t: t.store.scavenge()),
    Row("a token's right to a template", lambda t: check_template(t.node, SIGN_UP, "plan")),
    Row("placement", lambda t: t.node.catalog.placement(), prepare=Tenants.remove_another),
    Row("create_store", lambda t: (t.create(), follow_catalog(t)), covers=("create_store",)),
    Row("store", lambda t: t.db.store(t.id).info(), covers=("store",)),
    Row("audit", lambda t: list(t.db.audit(store_id=t.id)), covers=("audit",)),
    method("get_store_status", own),
    method("get_store_config", own),
    method("store_stats", own),
    method("update_store", own, keywords=lambda t: {"description": t.new_id()}),
    method("freeze_store", other, prepare=Tenants.create_another),
    method("thaw_store", own, prepare=lambda t: t.db.freeze_store(t.id)),
    method("remove_store", other, prepare=Tenants.create_another),
    method(
        "remove_store",
        other,
        keywords=lambda _: {"purge": True},
        prepare=Tenants.create_another,
        title="purge",
    ),
    method("recover_store", other, prepare=Tenants.remove_another),
    method("erase_from_trash", other, prepare=Tenants.remove_another),
    method("trash", lambda _: ()),
    method("templates", lambda _: ()),
    method("save_template", lambda t: (t.new_id(),)),
    method("remove_template", lambda _: ("old",), prepare=lambda t: t.db.save_template("old")),
    Row("backup_store", Tenants.back_up, covers=("backup_store",)),
    method(
        "restore_backup",
        lambda t: (t.backup,),
        keywords=lambda t: {"as_": t.new_id()},
        prepare=Tenants.back_up,
    ),
    method("copy_store", lambda t: (t.id, t.new_id())),
    method("list_stores", lambda _: (), grows="returns every store", runs=1),
    method("list_stores", lambda _: (), keywords=lambda t: {"prefix": t.id}, title="by prefix"),
]


@pytest.mark.parametrize("row", ROWS, ids=str)
def test_work_does_not_grow_with_the_stores(row: Row, databases: Any) -> None:
    row.check(databases)


def test_a_new_store_and_its_first_append_open_one_connection(databases: Any) -> None:
    for subject in databases.values():
        with counting() as counts:
            subject.create()
        assert counts["opens"] == 1
