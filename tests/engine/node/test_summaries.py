"""A summary equals its store, or is not given."""

import os
import random
import shutil
from collections import Counter
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.embedded.database import node_of
from pyesdb.engine.node import statistics
from pyesdb.engine.node.summaries import files, reading
from pyesdb.engine.node.upkeep import budget
from pyesdb.engine.store import damage
from pyesdb.model.durations import to_us
from pyesdb.operations.activity import sample
from pyesdb.server.access.rights import Identity
from tests.support.options import chosen
from tests.support.scale.fixtures import not_replayed  # noqa: F401  (the files are replaced)
from tests.support.server.tools import serving
from tests.support.summaries import close_stores, summarize
from tests.support.versions.fixtures import Start, sources, start  # noqa: F401


class Site:
    """The store "a" in a node that keeps summaries, and the things that may happen to it."""

    def __init__(self, folder: Path, start: Start) -> None:  # noqa: F811
        self.folder, self.base, self._start = folder, folder / "data", start
        self.random = random.Random(0)
        self._open()
        self.db.create_store("a").save_subscription("mails", select.everything, order="none")
        self.append()
        self.close()

    def _open(self) -> None:
        self.db = pyesdb.open(self.base, durability="os")
        node_of(self.db).use_summaries()

    @property
    def file(self) -> Path:
        return self.base / "stores" / "a" / "store.db"

    @property
    def saved(self) -> Path:
        return self.file.with_name("summary")

    def check(self) -> bool:
        """Compare the summary with the store. Return False if there is no summary."""
        summary, store = summarize(self.db, "a").get("a"), self.db.store("a")
        stats, info, mails = store.stats(), store.info(), store.subscription_info("mails")
        if summary is None:
            return False
        newest = {event.type: event for event in store.read_all(system=True, hidden=True)}
        assert summary.last_ids == {event.position: event.id.bytes for event in newest.values()}
        assert (summary.position, summary.removed) == (
            stats.position,
            stats.position - stats.events,
        )
        assert (summary.incarnation, summary.created) == (info.incarnation, to_us(info.created))
        assert summary.continues == info.continues
        [got] = (summary.subscriptions or {}).values()
        assert (got.cursor, got.pending, got.parked) == (mails.position, mails.lag, mails.parked)
        assert mails.lag or got.due == (mails.next_deferred and to_us(mails.next_deferred))
        return True

    def append(self) -> None:
        self.db.store("a").append("s", NewEvent(self.random.choice("ABC")))

    def consume(self) -> None:
        with self.db.store("a").consume("mails") as consumer:
            while (event := consumer.get(0)) is not None:
                if event.type == "A":
                    consumer.defer(event, until=timedelta(days=self.random.randint(1, 99)))
                else:
                    consumer.nack(event, "park", reason="alice@example.com")

    def close(self) -> None:
        close_stores(self.db)

    def restart(self) -> None:
        self.db.close()
        self._open()

    def _append_elsewhere(self) -> Any:
        """The other process neither writes nor removes a summary."""
        other = self._start("today")
        other(f"db = pyesdb.open({str(self.base)!r}); db.store('a').append('s', NewEvent('D'))")
        return other

    def write_in_another_process(self) -> None:
        self._append_elsewhere()("db.close()")

    def kill_a_writer(self) -> None:
        self._append_elsewhere().kill()

    def restore(self) -> None:
        self.db.backup_store("a", backup := self.folder / "backup")
        self.append()
        self.close()
        newer = self.saved.read_bytes()
        self.db.remove_store("a", purge=True)
        self.db.restore_backup(backup)
        self.saved.write_bytes(newer)
        backup.unlink()

    def scavenge(self) -> None:
        store = self.db.store("a")
        store.append(stream := f"gone-{self.random.random()}", NewEvent("A"))
        store.delete_stream(stream)
        store.reset_subscription("mails", after="end")
        self.close()
        assert self.saved.exists()
        assert store.scavenge().events
        assert not self.saved.exists()

    def copy_the_directory(self) -> None:
        """A slow copy has the store's file from one moment, and its summary from a later one."""
        self.restart()
        shutil.copy2(self.file, older := self.folder / "older.db")
        self.append()
        self.db.close()
        self.base = shutil.copytree(self.base, self.folder / f"copy-{self.random.random()}")
        shutil.copystat(self.file, older)
        shutil.copy2(older, self.file)
        self._open()

    def put_an_older_file_back(self) -> None:
        """The file keeps its inode, its size and its time of modification."""
        self.db.store("a").stats()
        self.db.close()
        older = self.file.read_bytes()
        self._open()
        self.append()
        self.db.close()
        status = self.file.stat()
        self.file.write_bytes(older)
        while True:
            os.utime(self.file, ns=(status.st_atime_ns, status.st_mtime_ns))
            if self.file.stat().st_ctime_ns != status.st_ctime_ns:
                break
        self._open()

    def damage_the_summary(self) -> None:
        self.append()
        self.restart()
        content = bytearray(self.saved.read_bytes())
        content[self.random.randrange(len(content))] ^= 1 << self.random.randrange(8)
        self.saved.write_bytes(content[: self.random.choice([None, None, len(content) // 2])])
        assert summarize(self.db, "a") == {}


@pytest.fixture
def site(tmp_path: Path, start: Start) -> Iterator[Site]:  # noqa: F811
    site = Site(tmp_path, start)
    yield site
    site.db.close()


@pytest.mark.slow
@pytest.mark.skipif(os.name == "nt", reason="needs two processes in one directory")
def test_a_summary_is_never_trusted_wrongly(site: Site) -> None:
    seed = chosen.seed or str(random.randrange(1 << 32))
    print(f"--seed {seed}")
    site.random.seed(seed)
    changes = [
        site.append, site.consume, site.write_in_another_process, site.kill_a_writer, site.restore,
        site.scavenge, site.copy_the_directory, site.put_an_older_file_back,
        site.damage_the_summary,
    ]  # fmt: skip
    states = [site.check, site.close, site.restart]
    steps, given = [(state, change) for state in states for change in changes], Counter[bool]()
    site.random.shuffle(steps)
    for state, change in steps:
        site.append()
        state()
        assert summarize(site.db, "a"), state.__name__
        print(state.__name__, change.__name__)
        change()
        given[site.check()] += 1
        site.random.choice(states)()
        given[site.check()] += 1
    assert min(given[True], given[False]) >= 10


def test_a_summary_survives_a_restart_and_needs_no_open_store(site: Site) -> None:
    content = site.saved.read_bytes()
    site.append()
    assert site.saved.read_bytes() == content
    site.restart()
    assert summarize(site.db, "a", "missing", "$system", "../a").keys() == {"a"}
    assert node_of(site.db).running("a") is None
    assert site.check()


def test_no_flipped_bit_of_a_summary_goes_unnoticed(site: Site) -> None:
    content = site.saved.read_bytes()
    for index, byte in enumerate(content):
        site.saved.write_bytes(content[:index] + bytes([byte ^ 1]) + content[index + 1 :])
        assert summarize(site.db, "a") == {}
    site.saved.write_bytes(content)
    assert site.check()


def test_a_second_write_in_the_same_tick_changes_the_stamp(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (path := tmp_path / "store.db").touch()
    tick = 1_700_000_000_123_456_700
    monkeypatch.setattr(files, "system_time_ns", lambda: tick)
    os.utime(path, ns=(tick, tick))
    assert files.take_stamp(path) == files.read_stamp(path) is not None
    assert tick - 1_000_000 < path.stat().st_mtime_ns < tick
    os.utime(path, (1_700_000_000, 1_700_000_000))  # a file system that stores only seconds
    assert files.take_stamp(path) is None
    tick += 3_000_000_000
    assert files.take_stamp(path) == files.read_stamp(path) is not None


def test_a_summary_that_is_overtaken_while_it_is_saved_is_removed(site: Site) -> None:
    facts = files.load(site.file, files.read_stamp(site.file) or "")
    assert facts is not None

    def read_before_a_commit() -> reading.StoreFacts:
        site.append()
        site.close()
        return facts

    node_of(site.db).use_summaries().read_and_save(site.file, read_before_a_commit)
    assert not site.saved.exists()
    assert not site.check()


def test_a_store_closes_if_its_summary_cannot_be_saved(site: Site) -> None:
    site.saved.unlink()
    site.saved.mkdir()
    site.append()
    site.close()
    assert site.check()


def test_a_failed_store_has_no_summary_and_shows_in_the_statistics(site: Site) -> None:
    assert sample(site.db).stores[0].status == "running"
    damage.record(site.file, "page 7 is damaged")
    assert summarize(site.db, "a") == {}
    assert sample(site.db).stores[0].status == "failed"


def test_the_reason_of_a_parked_event_is_shown_but_not_saved(site: Site) -> None:
    site.db.store("a").append("s", NewEvent("B"))
    site.consume()
    site.restart()
    assert b"alice" not in site.saved.read_bytes()
    backend: Any = site.db._backend
    assert backend.samples.all(backend.node)[0].subscriptions[0].last_reason == "alice@example.com"


def test_a_purge_leaves_no_summary(site: Site) -> None:
    site.append()
    assert site.check()
    site.db.remove_store("a", purge=True)
    assert not node_of(site.db).use_summaries()._cached
    site.restart()
    assert {path.parent.name for path in site.base.rglob("summary")} <= {"default"}


def test_of_too_many_subscriptions_those_with_problems_are_sampled(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reading, "SUBSCRIPTIONS_MAX", 1)
    site.db.store("a").save_subscription("idle", select.everything, after="end")
    assert [each.name for each in sample(site.db).stores[0].subscriptions] == ["mails"]
    assert summarize(site.db, "a")["a"].subscriptions is None


def test_a_token_gets_only_the_summaries_of_its_stores(site: Site) -> None:
    site.db.create_store("b").append("s", NewEvent("E"))
    close_stores(site.db)
    reader = Identity("reader", ("b",), frozenset({"read"}))
    with serving(site.db, authenticate=lambda _: reader) as server, pyesdb.open(server.url()) as db:
        assert summarize(db, "a", "b").keys() == {"b"}
        assert "a" not in summarize(db, "a", "b", only_own=True)
        with pytest.raises(pyesdb.RequestError, match="200"):
            summarize(db, *["b"] * 201)


def test_stores_that_keep_reopening_get_their_summaries_from_the_next_sample(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(budget, "WINDOW_S", 3600.0)
    monkeypatch.setattr(statistics, "BUDGET_S", 3600.0)
    with pyesdb.open(data_dir, durability="os", config={"max_open_stores": 1}) as db:
        node_of(db).periodic_tasks.stop()
        node_of(db).use_summaries()
        stores = [db.create_store(store_id) for store_id in "abc"]
        for reopenings_max, summarized in (100, "abc"), (1, "c"):
            monkeypatch.setattr(budget, "REOPENINGS_MAX", reopenings_max)
            for store in stores * 2:
                store.append("s", NewEvent("E"))
            assert summarize(db, *"abc").keys() == set(summarized)
        sample(db)
    with pyesdb.open(data_dir) as db:
        assert [summary.position for summary in summarize(db, *"abc").values()] == [4, 4, 4]


def test_a_sample_without_time_skips_the_files_and_checks_them_first_the_next_time(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock, checked = [0.0], list[str]()
    status_of = statistics.status_of

    def check_slowly(node: Any, record: Any) -> Any:
        clock[0] += statistics.BUDGET_S + statistics.CHECKS_S
        checked.append(record.store_id)
        return status_of(node, record)

    monkeypatch.setattr(statistics, "time", SimpleNamespace(monotonic=lambda: clock[0]))
    monkeypatch.setattr(statistics, "status_of", check_slowly)
    monkeypatch.setattr(statistics, "_can_reuse_sample", lambda *_, **__: False)
    with pyesdb.open(data_dir, durability="os") as db:
        ids = sorted([db.store().id, db.create_store("a").id, db.create_store("b").id])
        sample(db)
        assert sorted(checked) == ids, "a store that was never checked has no status to keep"
        checked.clear()
        for calls in range(1, 7):
            assert [store.status.value for store in sample(db).stores] == ["running"] * 3
            assert len(checked) == calls
        assert sorted(checked[3:]) == ids
