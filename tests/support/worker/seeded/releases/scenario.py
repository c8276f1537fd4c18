"""Two workers follow deploys, renames, set-backs and purges, while processes are killed.

No operator helps. After each round, PostgreSQL and Redis must equal the fold of each tenant's
events under the newest release, and have nothing of a purged tenant. A tenant's content must
already be right when `behind` stops naming it. A seed repeats the choices, but not the timing.
"""

import signal
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import count
from pathlib import Path
from random import Random
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

import pyesdb
from pyesdb import NewEvent
from pyesdb.projections import Projection
from tests.support.programs import library
from tests.support.projections.fixtures import started_postgres
from tests.support.redis_server import started_redis
from tests.support.store_model import StoreModel
from tests.support.worker.processes import WorkerProcess, to_url, wait_for
from tests.support.worker.seeded.losses.application import PREFIX
from tests.support.worker.seeded.losses.read_models import Rows, read_rows
from tests.support.worker.seeded.releases.application import (
    PROJECTIONS,
    Application,
    Places,
    Release,
)
from tests.support.worker.seeded.sites import Site

MAIN = "tests.support.worker.seeded.releases.main:worker"
CHANGES = "deploy", "rename", "set_back", "purge", "sign_up"
TRAPS = "before_reset", "after_reset", "cache", "tables"
KILLS = *TRAPS, "worker", "server"
"""A trap kills a worker in that step of the changed tenant. The last two follow the change."""
TENANTS = 4
"""At the start, and after each round at least."""


class Round(NamedTuple):
    change: str
    kill: str


def plan_rounds(seed: str, repeats: int = 1) -> list[Round]:
    """Each repeat has every change once. After `len(KILLS)` repeats, each has met every kill."""
    random = Random(seed)
    kills = random.sample(KILLS, len(KILLS))
    rounds: list[Round] = []
    for repeat in range(repeats):
        for index in random.sample(range(len(CHANGES)), len(CHANGES)):
            kill = kills[(index + repeat) % len(kills)]
            rounds.append(Round(CHANGES[index], kill))
    return rounds


class ReleaseScenario:
    def __init__(self, folder: Path, site: Site, seed: str) -> None:
        self._folder = folder
        self._site = site
        self._seed = seed
        self._random = Random(seed)
        self._numbers = count(1)
        self._release = Release()
        """The newest release that was deployed."""
        self._model = StoreModel[int]()
        """It has only the events of type A, as their numbers."""
        self._notes: list[str] = []
        """The seeded choices of this round."""

    @contextmanager
    def running(self) -> Iterator[None]:
        site = self._site
        with ExitStack() as stack:
            postgres_url = stack.enter_context(started_postgres()).url("public")
            redis_url = stack.enter_context(started_redis(self._folder))
            self._redis = library("redis").Redis.from_url(redis_url, decode_responses=True)
            stack.callback(self._redis.close)
            checkpoints = self._random.choice((postgres_url, str(self._folder / "cache.db")))
            self._places = Places(str(self._folder), postgres_url, redis_url, checkpoints)
            url = to_url(site.ports, site.admin_token)
            self._db = stack.enter_context(pyesdb.open(url, timeout=120))
            self._workers = [self._new_worker(half) for half in ("threads", "tasks")]
            for worker in self._workers:
                stack.callback(worker.kill)
                self._begin(worker)
            for _ in range(TENANTS):
                self._sign_up(self._choose_free_id())
            self._settle()
            yield

    # -- rounds

    def run_round(self, round_: Round) -> None:
        start = time.monotonic()
        change, kill = round_
        self._notes = [change, f"kill {kill}"]
        self._wait_until_ready(*self._workers)
        if change == "sign_up":
            store_id = self._choose_free_id()
        else:
            store_id = self._random.choice(list(self._model.live))
        if kill in TRAPS:
            self._set_trap(change, kill, store_id)
        getattr(self, f"_{change}")(store_id)
        if kill == "worker":
            self._random.choice(self._workers).kill()
        elif kill == "server":
            self._wait_until_ready(*self._workers)  # a starting worker needs the server
            index = self._random.randrange(len(self._site.ports))
            self._site.kill(index)
            self._site.restart(index)
        self._write_to_some()
        while len(self._model.live) < TENANTS:
            self._sign_up(f"{PREFIX}{next(self._numbers)}")
        self._settle()
        traps = [path.name for path in self._folder.glob("trap-*")]
        assert not traps, f"{self._label}: no worker has reached {traps}"
        print(f"{self._label}: {time.monotonic() - start:.1f} s")

    @property
    def _label(self) -> str:
        return f"seed {self._seed}, {', '.join(self._notes)}"

    def _set_trap(self, change: str, step: str, store_id: str) -> None:
        trap = self._places.trap(step, store_id)
        trap.touch()
        if change == "purge" and step in PROJECTIONS:  # no handler runs after the purge
            self._write(store_id)
            wait_for(lambda: not trap.exists(), lambda: f"{self._label}: {trap.name} remains")

    # -- changes

    def _sign_up(self, store_id: str) -> None:
        self._db.create_store(store_id)
        self._model.create(store_id)
        self._write(store_id)

    def _purge(self, store_id: str) -> None:
        self._db.remove_store(store_id, purge=True)
        self._model.purge(store_id)

    def _set_back(self, store_id: str) -> None:
        """The checkpoints may be before the backup's end, at it, or past it."""
        path = self._folder / f"backup-{next(self._numbers)}"
        self._db.backup_store(store_id, path)
        backup = self._model.back_up(store_id)
        if self._decide("loses events", 0.8):
            self._write(store_id)
        self._db.restore_backup(path, replace=True)
        self._model.set_back(backup)
        self._write(store_id)

    def _deploy(self, store_id: str) -> None:
        self._roll_out(replace(self._release, version=self._release.version + 1), store_id)

    def _rename(self, store_id: str) -> None:
        """The new name may be an earlier one."""
        previous = self._release
        suffix = self._random.choice([letter for letter in "abc" if letter != previous.suffix])
        self._notes.append(f"to {suffix}")
        replaces = sorted({*previous.replaces, previous.suffix} - {suffix})
        self._roll_out(Release(previous.version + 1, suffix, tuple(replaces)), store_id)

    def _roll_out(self, release: Release, trapped_id: str) -> None:
        """Other tenants change while no worker runs, or while both releases run."""
        self._release = release
        first, second = self._random.sample(self._workers, 2)
        self._stop(first)
        is_rolling = self._decide("rolling", 0.6)
        if is_rolling:
            self._begin(first)
            self._wait_until_ready(first)
        else:
            self._stop(second)
        others = [store_id for store_id in self._model.live if store_id != trapped_id]
        purged_id, restored_id = self._random.sample(others, 2)
        self._sign_up(f"{PREFIX}{next(self._numbers)}")
        self._set_back(restored_id)
        self._purge(purged_id)
        self._write_to_some()
        if is_rolling:
            if self._decide("quiet between"):
                self._settle()
            self._stop(second)
        else:
            self._begin(first)
        self._begin(second)

    # -- events and choices

    def _decide(self, note: str, probability: float = 0.5) -> bool:
        is_chosen = self._random.random() < probability
        if is_chosen:
            self._notes.append(note)
        return is_chosen

    def _choose_free_id(self) -> str:
        purged_ids = self._model.removed_ids - self._model.live.keys()
        if purged_ids and self._decide("purged id"):
            return max(purged_ids)
        return f"{PREFIX}{next(self._numbers)}"

    def _write(self, store_id: str) -> None:
        types = self._random.choice(("A", "BA", "AAB", "ABBA", "A" * 20))
        numbers = [next(self._numbers) for _ in types]
        pairs = list(zip(types, numbers, strict=True))
        events = [NewEvent(type_, {"number": number}) for type_, number in pairs]
        self._db.store(store_id).append("events", events)
        self._model.append(store_id, [number for type_, number in pairs if type_ == "A"])

    def _write_to_some(self) -> None:
        """The other tenants stay quiet, so that no event reminds a worker of them."""
        for store_id in self._random.sample(list(self._model.live), 2):
            self._write(store_id)

    # -- workers

    def _new_worker(self, half: str) -> WorkerProcess:
        ports = self._random.sample(self._site.ports, len(self._site.ports))
        variables = {
            "PYESDB_URL": to_url(ports),
            "PYESDB_TOKEN": self._site.admin_token,
            "PLACES": msgspec.json.encode(self._places).decode(),
            "HALF": half,
        }
        return WorkerProcess(self._folder, half, MAIN, variables)

    def _begin(self, worker: WorkerProcess) -> None:
        worker.variables["RELEASE"] = msgspec.json.encode(self._release).decode()
        worker.begin()

    def _wait_until_ready(self, *workers: WorkerProcess) -> None:
        def are_ready() -> bool:
            self._restart_killed()
            return all(worker.is_ready() for worker in workers)

        wait_for(are_ready, lambda: f"{self._label}: not ready: {[w.log[-2000:] for w in workers]}")

    def _stop(self, worker: WorkerProcess) -> None:
        """A trap may kill it first. Without readiness, it may not handle SIGTERM yet."""
        self._wait_until_ready(worker)
        worker.process.terminate()
        code = worker.process.wait()
        assert code in (0, -signal.SIGKILL), f"{self._label}: {worker.log[-3000:]}"

    def _restart_killed(self) -> None:
        """Do what a supervisor does. A worker keeps its release."""
        for worker in self._workers:
            code = worker.process.poll()
            if code == -signal.SIGKILL:
                worker.begin()
            else:
                assert not code, f"{self._label}: {worker.log[-3000:]}"

    # -- quiet points

    def _settle(self) -> None:
        operator = Application(self._places, self._release, self._redis).worker()
        work: list[str] = []

        def find_behind(projection: str) -> dict[str, object]:
            entries = operator.behind(self._release.to_name(projection), self._db)
            return {entry.store_id: entry for entry in entries}

        def is_settled() -> bool:
            self._restart_killed()
            work.clear()
            for projection in PROJECTIONS:
                behind = find_behind(projection)
                work.extend(map(str, behind.values()))
                differences = self._compare(projection)
                work.extend(differences.values())
                for store_id in (differences.keys() & self._model.live.keys()) - behind.keys():
                    is_named = store_id in find_behind(projection)
                    assert is_named, f"{self._label}: up to date, but {differences[store_id]}"
            work.extend(self._find_purged_checkpoints())
            return not work

        wait_for(is_settled, lambda: "\n".join([self._label, *work]))

    def _compare(self, projection: str) -> dict[str, str]:
        """Describe each store whose content is not the fold of its events."""
        if projection == "tables":
            content = read_rows(self._places.postgres_url)
        else:
            content = {key: self._read_cache(key) for key in self._redis.scan_iter()}
        differences: dict[str, str] = {}
        histories = {store_id: store.history for store_id, store in self._model.live.items()}
        for store_id in content.keys() | histories.keys():
            values = [self._release.to_value(n) for n in histories.get(store_id, ())]
            fold = Rows(tuple(values), sum(values))
            rows = content.get(store_id, Rows())
            if rows != fold:
                differences[store_id] = f"{projection} of {store_id} has {rows}, not {fold}"
        return differences

    def _read_cache(self, store_id: str) -> Rows:
        values = sorted(map(int, self._redis.smembers(store_id)))
        return Rows(tuple(values), sum(values))

    def _find_purged_checkpoints(self) -> Iterator[str]:
        targets = {"tables": self._places.postgres_url, "cache": self._places.cache_checkpoints}
        for projection, target in targets.items():
            for suffix in self._release.suffix, *self._release.replaces:
                name = f"{projection}-{suffix}"
                for store_id in Projection(name).stores(target):
                    if store_id not in self._model.live:
                        yield f"{name} has a checkpoint of the purged {store_id}"
