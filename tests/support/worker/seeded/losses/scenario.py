"""Two workers whose read models and stores go back or lose a part, in rounds of one fault.

After a fault, each store's rows must equal the fold in `expected`, or `behind` must name the store
with the loss that it has suffered. A loss must outlast further events and restarts, and end with
the advised remedy. A seed repeats the events and the faults, but not the timing of the processes.
"""

import shutil
import signal
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime
from itertools import count
from pathlib import Path
from random import Random

from prometheus_client.parser import text_string_to_metric_families

from pyesdb import NewEvent, ScavengeResult, operations
from pyesdb.worker import StoreLag
from tests.support.waiting import equals
from tests.support.worker.harness import probe
from tests.support.worker.processes import WorkerProcess, wait_for
from tests.support.worker.reported import release_projections
from tests.support.worker.seeded.losses import read_models
from tests.support.worker.seeded.losses.application import PROJECTIONS, TABLES, Application
from tests.support.worker.seeded.losses.expected import Event, Expected
from tests.support.worker.seeded.losses.read_models import Rows
from tests.support.worker.seeded.losses.server import BackedUpServer

FAULTS = (
    "fail_over", "restore_sqlite", "replace_files", "remove_files",
    "drop_checkpoints", "drop_table", "drop_both", "freeze_in_postgres", "freeze_in_sqlite",
    "scavenge_while_running", "scavenge_while_stopped", "restore_stores", "restore_database",
)  # fmt: skip
LAST_FAULT = "replace_directory"
"""It ends the continuous backup, because the bucket refuses an older copy of the directory."""
STORES = [f"t-{number}" for number in range(6)]
STORES_MAX = 10
UNHANDLED = "t-unhandled"
"""A store that has only events of type B."""
DROP_CHECKPOINTS = "DROP TABLE pyesdb_checkpoint"

Named = dict[tuple[str, str], StoreLag]
"""The entries of `behind` that have a loss, by projection and store."""


def plan_faults(seed: str, repeats: int = 1) -> list[str]:
    random = Random(seed)
    return [*(f for _ in range(repeats) for f in random.sample(FAULTS, len(FAULTS))), LAST_FAULT]


class LossScenario:
    def __init__(self, folder: Path, seed: str) -> None:
        self._folder, self._seed, self._random = folder, seed, Random(seed)
        self._expected = Expected()
        self._model = self._expected.stores
        self._numbers = count(1)
        self._stores: list[str] = []
        """All stores except `UNHANDLED`."""
        self._notes: list[str] = []
        """The fault of this round, and its seeded choices."""

    @contextmanager
    def running(self) -> Iterator[None]:
        with ExitStack() as stack:
            self._postgres = stack.enter_context(read_models.replicated_postgres())
            self._server = BackedUpServer(self._folder)
            stack.callback(self._server.kill)
            self._server.start()
            self._application = Application(self._folder, self._postgres.url)
            self._operator = self._application.worker()
            for _ in STORES:
                self._create_store()
            self._server.db.create_store(UNHANDLED)
            self._model.create(UNHANDLED)
            self._append(UNHANDLED, "BB")
            url = self._postgres.url
            self._workers = [self._server.new_worker(half, url) for half in ("threads", "tasks")]
            for worker in self._workers:
                stack.callback(worker.kill)
            self._start_workers()
            self._settle()
            yield

    # -- rounds

    def run_round(self, fault: str) -> None:
        start, self._notes = time.monotonic(), [fault]
        getattr(self, f"_{fault}")()
        if named := self._settle():
            named = self._check_that_losses_last(named)
            self._apply_remedies(named)
        self._expected.end_round()
        self._write(self._choose(2))
        self._settle()
        self._wait_for_metrics({})
        print(f"{self._label}: {len(named)} named, {time.monotonic() - start:.1f} s")

    @property
    def _label(self) -> str:
        return f"seed {self._seed}, {', '.join(self._notes)}"

    def _settle(self, names: Sequence[str] = PROJECTIONS) -> Named:
        """Wait until each store's rows are right, or the store is named for its loss."""
        named: Named = {}
        work: list[str] = []

        def is_settled() -> bool:
            named.clear()
            work.clear()
            for name, store_id, rows, entry in self._inspect(names):
                violation = self._expected.find_violation(name, store_id, rows, entry)
                assert not violation, f"{self._label}: {name} of {store_id} {violation}"
                if problem := self._expected.find_work(name, store_id, rows, entry):
                    work.append(f"{name} of {store_id} {problem}")
                elif entry is not None:
                    named[name, store_id] = entry
            return not work

        wait_for(is_settled, lambda: "\n".join([self._label, *work]))
        return named

    def _inspect(self, names: Sequence[str]) -> Iterator[tuple[str, str, Rows, StoreLag | None]]:
        for worker in self._workers:
            worker.check_running()
        for name in names:
            entries = {e.store_id: e for e in self._operator.behind(name, self._server.db)}
            targets = {id_: self._application.target(name, id_) for id_ in self._model.live}
            rows = {target: read_models.read_rows(target) for target in set(targets.values())}
            for store_id, target in targets.items():
                yield name, store_id, rows[target].get(store_id, Rows()), entries.get(store_id)

    def _check_that_losses_last(self, named: Named) -> Named:
        if self._decide("restart", 0.25):
            self._stop_workers()
            self._start_workers()
        if len(self._stores) < STORES_MAX and self._decide("new store", 0.4):
            store_id = self._create_store()
            for name in "central", "shared":  # unless a worker has noticed the drop by now
                if self._expected.builds[name, STORES[0]].harm == "checkpoints":
                    self._expected.harm(name, store_id, "checkpoints")
        self._write(self._choose(3))
        later = self._settle()
        assert later.keys() >= named.keys(), f"{self._label}: ended: {named.keys() - later.keys()}"
        self._wait_for_metrics(later)
        return later

    def _apply_remedies(self, named: Named) -> None:
        db, expected = self._server.db, self._expected
        for name in PROJECTIONS:
            entries = [entry for entry in named.values() if entry.name == name]
            store_ids = sorted(entry.store_id for entry in entries)
            if not entries:
                continue
            can_accept = all(expected.builds[name, id_].lost is not None for id_ in store_ids)
            if can_accept and self._decide(f"accept {name}", 0.6):
                assert sorted(self._operator.accept_loss(name, db)) == store_ids, self._label
                for store_id in store_ids:
                    expected.accept(name, store_id)
                continue
            outdated = sum(entry.outdated for entry in entries)
            assert self._rebuild_outdated(name) == outdated, f"{self._label}: {entries}"
            for entry in entries:
                if not entry.outdated:
                    self._operator.rebuild(name, db, store_id=entry.store_id, accept_loss=True)
                expected.start_build(name, entry.store_id)
        expected.end_round()
        self._settle()

    def _rebuild_outdated(self, name: str) -> int:
        """Return the number of rebuilt stores."""
        totals = [0]

        def on_progress(_done: int, total: int) -> None:
            totals.append(total)

        db = self._server.db
        self._operator.rebuild(name, db, outdated=True, accept_loss=True, on_progress=on_progress)
        return totals[-1]

    def _wait_for_metrics(self, named: Named) -> None:
        """A worker counts each loss, and without losses no worker has an alarm."""
        losses = Counter((entry.name, entry.loss) for entry in named.values())

        def is_shown() -> bool:
            is_failing = not named and _read_gauge(self._workers, "failing_stores")
            return not is_failing and equals(
                _read_gauge(self._workers, "incomplete_stores"), losses
            )

        def explain() -> str:
            gauges = [_read_gauge(self._workers, f"{n}_stores") for n in ("incomplete", "failing")]
            return f"{self._label}: `behind` has {losses}; incomplete and failing are {gauges}"

        wait_for(is_shown, explain)

    # -- events and choices

    def _decide(self, note: str, probability: float = 0.5) -> bool:
        if is_chosen := self._random.random() < probability:
            self._notes.append(note)
        return is_chosen

    def _choose(self, number: int) -> list[str]:
        return self._random.sample(self._stores, number)

    def _create_store(self) -> str:
        store_id = f"t-{len(self._stores)}"
        self._server.db.create_store(store_id)
        self._model.create(store_id)
        self._stores.append(store_id)
        self._append(store_id, "ABA")
        return store_id

    def _append(self, store_id: str, types: str, stream: str = "kept", plan: str = "") -> int:
        """Append an event for each letter of `types`. Return the last event's number."""
        events = [Event(next(self._numbers), type_, stream) for type_ in types]
        batch = [NewEvent(event.type, {"number": event.number, "plan": plan}) for event in events]
        self._server.db.store(store_id).append(stream, batch)
        self._model.append(store_id, events)
        return events[-1].number

    def _write(self, store_ids: Iterable[str], stream: str = "kept") -> None:
        for store_id in store_ids:
            self._append(store_id, self._random.choice(("A", "BA", "AAA", "ABBA")), stream)

    def _write_or_stay_quiet(self) -> None:
        if self._decide("then events"):
            self._write(self._choose(2))

    @contextmanager
    def _load(self) -> Iterator[None]:
        """Append to two stores during the block. The other stores stay quiet."""
        store_ids, random = self._choose(2), Random(self._random.random())
        has_begun, stopped = threading.Event(), threading.Event()

        def write() -> None:
            while not stopped.wait(0.02):
                self._append(random.choice(store_ids), random.choice(("A", "BA")))
                has_begun.set()

        with ThreadPoolExecutor(1) as pool:
            writing = pool.submit(write)
            try:
                wait_for(lambda: has_begun.is_set() or writing.done(), lambda: "no load")
                yield
            finally:
                stopped.set()
            writing.result()

    def _start_workers(self) -> None:
        for worker in self._workers:
            worker.begin()
        for worker in self._workers:
            worker.wait_until_ready()

    def _stop_workers(self) -> None:
        for worker in self._workers:
            worker.stop()

    @contextmanager
    def _circumstances(self, *choices: str) -> Iterator[str]:
        """During the block, the workers are "idle", "loaded" or "stopped"."""
        choice = self._random.choice(choices or ("idle", "idle", "loaded", "loaded", "stopped"))
        self._notes.append(choice)
        with ExitStack() as stack:
            if choice == "loaded":
                stack.enter_context(self._load())
            elif choice == "stopped":
                self._stop_workers()
            yield choice
        if choice == "stopped":
            self._start_workers()

    # -- the read model goes back

    def _advance(self, names: Sequence[str], store_ids: Sequence[str]) -> None:
        """Project events that the read models will lose. A scavenge may remove some of them."""
        self._write(store_ids)
        if self._decide("scavenged since", 0.3):
            self._write(store_ids[:1], stream := f"gone-{next(self._numbers)}")
            self._settle()
            self._expected.miss(names, store_ids[0], self._scavenge(store_ids[0], stream))
        self._settle()

    def _fail_over(self) -> None:
        self._postgres.detach_replica()
        self._advance(["central"], self._choose(4))
        with self._circumstances("idle", "loaded"):
            self._postgres.fail_over()

    def _restore_sqlite(self) -> None:
        self._set_files_back(read_models.copy_sqlite, is_safe_when_open=True)

    def _replace_files(self) -> None:
        self._set_files_back(Path.replace, is_safe_when_open=False)

    def _set_files_back(
        self, put_back: Callable[[Path, Path], object], *, is_safe_when_open: bool
    ) -> None:
        store_ids = self._choose(4)
        paths = self._files_of(store_ids[0])
        copies = [self._folder / f"copy-{next(self._numbers)}.db" for _ in paths]
        for path, copy in zip(paths, copies, strict=True):
            read_models.copy_sqlite(path, copy)
        self._advance(["shared", "own"], store_ids)
        with self._circumstances(*(("idle", "loaded") if is_safe_when_open else ("idle",))):
            if not is_safe_when_open:
                read_models.wait_until_closed(paths)
            for path, copy in zip(paths, copies, strict=True):
                put_back(copy, path)
        self._write_or_stay_quiet()

    def _remove_files(self) -> None:
        [store_id] = self._choose(1)
        read_models.wait_until_closed(paths := self._files_of(store_id))
        for path in paths:
            path.unlink()
        for name, harmed_id in self._builds_in(["shared", "own"], store_id):
            self._expected.start_build(name, harmed_id)
        self._write_or_stay_quiet()

    def _files_of(self, store_id: str) -> list[Path]:
        return [Path(self._application.target(name, store_id)) for name in ("shared", "own")]

    def _builds_in(self, names: Sequence[str], store_id: str) -> list[tuple[str, str]]:
        """Return the projections and the stores that share a read model with this store."""
        return [
            (name, other_id)
            for name in names
            for other_id in ([store_id] if name == "own" else self._model.live)
        ]

    # -- the read model loses a part

    def _migrate(self, store_id: str, statements: Sequence[str]) -> bool:
        """Change the three read models of a store. Return whether that happened under load."""
        with self._circumstances() as circumstance:
            for name in PROJECTIONS:
                read_models.migrate(self._application.target(name, store_id), statements)
        return circumstance == "loaded"

    def _drop_checkpoints(self) -> None:
        [store_id] = self._choose(1)
        self._migrate(store_id, [DROP_CHECKPOINTS])
        for name, harmed_id in self._builds_in(PROJECTIONS, store_id):
            self._expected.harm(name, harmed_id, "checkpoints")
        self._write_or_stay_quiet()

    def _drop_table(self) -> None:
        [store_id] = self._choose(1)
        tables = self._random.sample(TABLES, self._random.choice((1, 1, 2)))
        self._notes += tables
        was_loaded = self._migrate(store_id, [f"DROP TABLE {table}" for table in tables])
        for name, harmed_id in self._builds_in(PROJECTIONS, store_id):
            if harmed_id != UNHANDLED:
                lost = dict.fromkeys(tables, self._expected.numbers(harmed_id))
                self._expected.harm(name, harmed_id, "table", None if was_loaded else lost)
        self._write_or_stay_quiet()

    def _drop_both(self) -> None:
        [store_id] = self._choose(1)
        verb = "DELETE FROM" if self._decide("emptied", 0.3) else "DROP TABLE"
        self._migrate(store_id, [DROP_CHECKPOINTS, *(f"{verb} {table}" for table in TABLES)])
        for name, harmed_id in self._builds_in(PROJECTIONS, store_id):
            self._expected.start_build(name, harmed_id)
        self._write_or_stay_quiet()

    # -- a worker freezes

    @contextmanager
    def _frozen_in(self, name: str) -> Iterator[tuple[str, WorkerProcess]]:
        """Freeze a worker in a projection's transaction. Yield the store, and the other worker."""
        [store_id] = self._choose(1)
        link = self._application.freeze_path(self._append(store_id, "A", plan=f"freeze {name}"))
        wait_for(link.is_symlink, lambda: f"{self._label}: no worker has frozen")
        [frozen] = [w for w in self._workers if str(w.process.pid) == link.readlink().name]
        self._write([store_id, *self._choose(2)])
        yield store_id, next(worker for worker in self._workers if worker is not frozen)
        if self._decide("killed", 0.3):
            frozen.kill()
            frozen.start()
        else:
            frozen.process.send_signal(signal.SIGCONT)

    def _freeze_in_postgres(self) -> None:
        with self._frozen_in("central"):
            self._settle(["central"])

    def _freeze_in_sqlite(self) -> None:
        """Nothing can take the file's lock away, or write an error into the file."""
        name = self._random.choice(("shared", "own"))
        with self._frozen_in(name) as (store_id, other):
            wait_for(
                lambda: _read_gauge([other], "failing_stores")[name,],
                lambda: f"{self._label}: the other worker reports no failure of {name}",
            )
            entries = self._operator.behind(name, self._server.db)
            assert any(e.store_id == store_id and e.lag for e in entries), (self._label, entries)

    # -- scavenges

    def _scavenge(self, store_id: str, stream: str) -> set[int]:
        """Remove all events of a stream, and return their numbers."""
        store = self._server.db.store(store_id)
        events = {event for event in self._model.get(store_id).history if event.stream == stream}
        store.delete_stream(stream)
        self._model.erasures[store_id].delete(events)
        results: list[ScavengeResult] = []

        def is_removed() -> bool:
            results.append(store.scavenge())
            return equals(sum(result.events for result in results), len(events))

        wait_for(is_removed, lambda: f"{self._label}: {store_id} keeps events: {results[-1]}")
        self._model.erasures[store_id].scavenge()
        return {event.number for event in events}

    def _scavenge_while_running(self) -> None:
        """The projections are busy with a slow event, and have yet to read the deleted ones."""
        for store_id in self._choose(2):
            self._append(store_id, "A", plan="slow")
            self._write([store_id] * 3, stream := f"gone-{next(self._numbers)}")
            self._scavenge(store_id, stream)

    def _scavenge_while_stopped(self) -> None:
        """One store loses only events that were projected, and two lose later ones."""
        unharmed_id, *harmed_ids = self._choose(3)
        self._write([unharmed_id], stream := f"gone-{next(self._numbers)}")
        self._settle()
        with self._circumstances("stopped"):
            release_projections(self._server.db, *PROJECTIONS)
            self._write([unharmed_id])
            self._scavenge(unharmed_id, stream)
            for store_id in harmed_ids:
                for later_stream in self._random.sample(("kept", stream), 2):
                    self._write([store_id], later_stream)
                self._expected.miss(PROJECTIONS, store_id, self._scavenge(store_id, stream))

    # -- stores go back

    @contextmanager
    def _losing_events(self, store_ids: Sequence[str]) -> Iterator[None]:
        """Let the workers pass events that the block loses.

        The first store loses handled events, the second only unhandled ones, and the others none.
        """
        backups = [self._model.back_up(store_id) for store_id in store_ids]
        self._write(store_ids[:1])
        self._append(store_ids[1], "BBB")
        self._settle()
        yield
        for backup in backups:
            self._expected.set_back(backup)

    def _grow(self, store_ids: Sequence[str]) -> None:
        """Append so many events that the stores end past their checkpoints."""
        for store_id in store_ids:
            self._append(store_id, "AAAAA")

    def _restore_stores(self) -> None:
        store_ids = self._choose(3)
        restore = self._back_up(store_ids)
        with ExitStack() as stack:
            with self._losing_events(store_ids):
                stack.enter_context(self._circumstances("idle", "idle", "stopped"))
                restore()
            if self._decide("grown"):
                self._grow(store_ids)
            if self._decide("twice", 0.4):
                self._back_up(store_ids)()

    def _back_up(self, store_ids: Sequence[str]) -> Callable[[], None]:
        """Return a function that sets the stores back to their present state."""
        db, paths = self._server.db, dict[str, Path]()
        if self._decide("from files"):
            for store_id in store_ids:
                paths[store_id] = self._folder / f"backup-{next(self._numbers)}"
                db.backup_store(store_id, paths[store_id])
        else:
            self._server.wait_until_shipped()
        now = datetime.now(UTC)

        def restore() -> None:
            for store_id in store_ids:
                db.remove_store(store_id)
                if paths:
                    db.restore_backup(paths[store_id])
                else:
                    operations.restore_store(db, store_id, at=now)

        return restore

    def _restore_database(self) -> None:
        store_ids = self._choose(2)
        with self._server.losing_disk(), self._losing_events(store_ids):
            pass
        if self._decide("grown"):
            self._grow(store_ids)

    def _replace_directory(self) -> None:
        """The stores keep their incarnations, and have grown before a worker sees them again."""
        server, [store_id] = self._server, self._choose(1)
        backup = self._model.back_up(store_id)
        server.kill()
        copy = shutil.copytree(server.data, self._folder / "older-data")
        server.start()
        self._write([store_id])
        self._settle()
        with self._circumstances("stopped"):
            server.kill()
            shutil.rmtree(server.data)
            copy.rename(server.data)
            server.start()
            self._expected.set_back(backup)
            self._grow([store_id])


def _read_gauge(workers: Sequence[WorkerProcess], name: str) -> Counter[tuple[str, ...]]:
    """Return the workers' highest value for each combination of labels, unless it is 0."""
    highest = Counter[tuple[str, ...]]()
    for worker in workers:
        text = probe(worker.port, "/metrics")[1]
        families = {family.name: family for family in text_string_to_metric_families(text)}
        samples = families[f"pyesdb_worker_{name}"].samples
        assert samples, text
        for sample in samples:
            labels = tuple(sample.labels[key] for key in ("name", "loss") if key in sample.labels)
            highest |= Counter({labels: int(sample.value)})
    return highest
