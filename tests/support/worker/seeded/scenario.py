"""Two workers under load, in rounds. A round has some faults, and ends when all work is done.

A seed repeats the events and the faults, but not the timing of the processes. All rules are checked
after each round. Only some faults excuse repeats, and only their rounds have a short lease. In the
other rounds no lease expires on a busy machine, so a repeat shows that an ack was lost.
"""

import signal
import sqlite3
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from itertools import count
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

import pyesdb
from pyesdb import select
from pyesdb.operations.access import add_token, remove_token
from tests.support.server.proxy import through_proxy
from tests.support.versions.fixtures import TODAY
from tests.support.worker.processes import WorkerProcess, to_url, wait_for
from tests.support.worker.seeded import rules
from tests.support.worker.seeded.application import SHORT_LEASE_S, Application
from tests.support.worker.seeded.journal import Journal, Record
from tests.support.worker.seeded.load import PLAIN, TROUBLED, Load, new_event
from tests.support.worker.seeded.sites import Site

MAIN = "tests.support.worker.seeded.main:worker"
STORES = [f"t-{number}" for number in range(7)]
LONG_LEASE_S = 30.0
EXCUSES = "kill_worker", "stall_worker", "outlast_lease", "revoke_token"
"""The faults after which a worker cannot store its acks in time."""
HARMLESS = "lose_answers", "cut_connections", "kill_server", "restart_worker", "rebuild", "redact"
"""Faults that must cause no repeat. So are `deploy` and `create_store`, but these never share a
round with an excuse, because their new subscriptions have a long lease."""
FED_SHARE_MIN, CALM_ROUNDS_MAX = 0.5, 5


def plan_rounds(seed: str, repeats: int = 1) -> list[list[str]]:
    """Return rounds of up to three faults. They have each fault `repeats` times, and a deploy."""
    random, rounds = Random(seed), list[list[str]]()
    for _ in range(repeats):
        harmless = random.sample(HARMLESS, len(HARMLESS))
        excuses = random.sample(EXCUSES, len(EXCUSES))
        groups = [
            [*excuses[:2], *random.sample(HARMLESS, random.randrange(2))],
            [*excuses[2:], *random.sample(HARMLESS, random.randrange(2))],
            [*harmless[:2], "create_store"],
            [*harmless[2:4], "deploy"],
            harmless[4:],
        ]
        rounds += [random.sample(group, len(group)) for group in random.sample(groups, 5)]
    return rounds


class Scenario:
    """`versions`: the sources of PyESDB for each worker."""

    def __init__(
        self, folder: Path, site: Site, seed: str, versions: Sequence[Path] = (TODAY, TODAY)
    ) -> None:
        self._folder, self._site, self._seed, self._versions = folder, site, seed, versions
        self._random = Random(seed)
        self.journal = Journal(folder)
        self._numbers = count()
        self._release = 1
        """The newest release that was deployed."""
        self._all_selected_after: dict[str, int] = {}
        """A position of each store by which `mails-2` has replaced `mails`."""
        self._token_name = self._token = ""
        self._forbidden = STORES[0]
        """The store that the workers' token may not read."""

    @contextmanager
    def running(self) -> Iterator[None]:
        site, random = self._site, self._random
        with ExitStack() as stack:
            url = to_url(site.ports, site.admin_token)
            self.db = stack.enter_context(pyesdb.open(url, timeout=120))
            self._stores = [self.db.create_store(id_, allow_redaction=True) for id_ in STORES]
            self.journal.add(Record("forbid", store=self._forbidden))
            self._issue_token()
            self._proxies = [stack.enter_context(through_proxy(port)) for port in site.ports]
            self.workers: list[WorkerProcess] = []
            halves = random.sample(("threads", "tasks"), 2)
            for half, sources in zip(halves, self._versions, strict=False):
                ports = random.sample([proxy.port for proxy in self._proxies], len(site.ports))
                variables = {"RELEASE": "1", "HALF": half, "PROCESS": half}
                variables |= {"PYESDB_URL": to_url(ports), "PYESDB_TOKEN_FILE": "token"}
                self.workers.append(WorkerProcess(self._folder, half, MAIN, variables, sources))
                stack.callback(self.workers[-1].kill)
                self.workers[-1].begin()
            for worker in self.workers:
                worker.wait_until_ready()
            self._wait_until_done()
            yield

    # -- rounds

    def run_round(self, faults: Sequence[str], plans: dict[str, float] = TROUBLED) -> list[Record]:
        """Cause the faults under load, check all rules, and return the round's records."""
        start, first = time.monotonic(), len(self.journal.read())
        excuse = ", ".join(fault for fault in faults if fault in EXCUSES)
        self._set_lease(SHORT_LEASE_S if excuse else LONG_LEASE_S)
        self.journal.add(Record("round", note=excuse))
        with Load(self._stores, Random(self._random.random()), plans) as self._load:
            for fault in faults:
                self._load.wait(self._random.randrange(4, 12))
                getattr(self, f"_{fault}")()
            self._load.wait(10 if faults else 30)
        load_end = time.monotonic()
        self._wait_until_done()
        records = self.journal.read()
        calls = sum(record.kind == "done" for record in records[first:])
        print(
            f"seed {self._seed}, {', '.join(faults) or 'no fault'}: {calls} calls, "
            f"{rules.fed_share(records[first:]):.0%} fed, load for {load_end - start:.1f} s, "
            f"done after {time.monotonic() - load_end:.1f} s"
        )
        violations = [*self._check_journal(records), *self._check_read_models()]
        assert not violations, "\n".join([f"seed {self._seed}, {faults}", *violations[:20]])
        return records[first:]

    def check_that_the_feed_claims(self) -> None:
        """A busy machine can leave the events of one round to the polls, but not of several."""
        shares = (rules.fed_share(self.run_round((), PLAIN)) for _ in range(CALM_ROUNDS_MAX))
        assert any(share >= FED_SHARE_MIN for share in shares), "the feed claims too few events"

    def _set_lease(self, lease_s: float) -> None:
        for store in self._stores:
            for info in store.subscriptions():
                if info.settings["ack_timeout"] != lease_s:
                    store.update_subscription(info.name, ack_timeout=lease_s)

    def _served_stores(self) -> list[pyesdb.Store]:
        return [store for store in self._stores if store.id != self._forbidden]

    def _wait_until_done(self) -> None:
        heads = {store.id: _read_head(store) for store in self._stores}
        for store in self._served_stores():

            def find_work(store: pyesdb.Store = store) -> str:
                return self._find_work(store, heads[store.id])

            wait_for(lambda: not find_work(), lambda: f"seed {self._seed}: {find_work()}")
            if self._release == 2:
                self._all_selected_after.setdefault(store.id, heads[store.id])

    def _find_work(self, store: pyesdb.Store, head: int) -> str:
        """Describe something that the workers have yet to do in a store."""
        for worker in self.workers:
            worker.check_running()
        infos = store.subscriptions()
        names = ["audit", "mails" if self._release == 1 else "mails-2"]
        if sorted(info.name for info in infos) != names:
            return f"{store.id} has the subscriptions {infos}"
        for info in infos:
            if info.lag or info.in_flight or info.deferred or info.parked:
                return f"{store.id} has {info}"
        for projection, into in Application(self._folder, self._release).projections():
            if (status := projection.status(store, into(store.id))).position < head:
                return f"{projection.name} of {store.id} is at {status}"
        return ""

    # -- rules

    def _check_journal(self, records: list[Record]) -> Iterator[str]:
        streams, required = dict[tuple[str, int], str](), set[rules.Key]()
        for store in self._stores:
            for event in store.read_all():
                streams[store.id, event.position] = event.stream
                if store.id == self._forbidden:
                    continue
                required.add(("audit", store.id, event.position))
                after = self._all_selected_after.get(store.id, event.position)
                if event.type == "A" or event.position > after:
                    required.add(("mails", store.id, event.position))
        yield from rules.find_forbidden(records)
        yield from rules.find_unhandled(records, required)
        yield from rules.find_overtaking(records, streams)
        yield from rules.find_repeats(records)

    def _check_read_models(self) -> Iterator[str]:
        with TemporaryDirectory(dir=self._folder) as folder:
            for projection, into in Application(self._folder, self._release).projections():
                fresh_path = Path(folder, projection.name)
                for store in self._served_stores():
                    projection.catch_up(store, fresh_path)
                    rows, fresh = (_read_rows(p, store.id) for p in (into(store.id), fresh_path))
                    if rows != fresh:
                        difference = sorted(set(rows) ^ set(fresh))[:5] or "order or repeats"
                        yield f"{projection.name} differs from a fresh build: {difference}"

    # -- faults

    def _lose_answers(self) -> None:
        """The server has run each call whose answer is lost."""
        for _ in range(4):
            for proxy in self._proxies:
                proxy.losing = True
            self._load.wait(self._random.randrange(1, 4))
            for proxy in self._proxies:
                proxy.losing = False
            self._load.wait(self._random.randrange(2, 6))

    def _cut_connections(self) -> None:
        """Requests and answers pile up in the network, and are then lost."""
        for _ in range(3):
            for proxy in self._proxies:
                proxy.hold()
            self._load.wait(self._random.randrange(1, 5))
            for proxy in self._proxies:
                proxy.cut()
                proxy.release()
            self._load.wait(self._random.randrange(3, 8))

    def _kill_server(self) -> None:
        index = self._random.randrange(len(self._site.ports))
        self._site.kill(index)
        if len(self._site.ports) > 1:
            self._load.wait(10)
        self._site.restart(index)

    def _kill_worker(self) -> None:
        worker = self._random.choice(self.workers)
        worker.check_running()
        worker.kill()
        worker.start()

    def _restart_worker(self) -> None:
        worker = self._random.choice(self.workers)
        worker.wait_until_ready()
        worker.stop()
        worker.start()

    def _stall_worker(self) -> None:
        """The stall lasts longer than a short lease, and than the node waits for a `Pull`."""
        process = self._random.choice(self.workers).process
        process.send_signal(signal.SIGSTOP)
        self._load.wait(60)
        process.send_signal(signal.SIGCONT)

    def _outlast_lease(self) -> None:
        for store in self._random.sample(self._served_stores(), 2):
            store.append("s-0", [new_event(plan="late"), new_event()])

    def _create_store(self) -> None:
        store_id = f"new-{next(self._numbers)}"
        self._stores.append(self.db.create_store(store_id, allow_redaction=True))

    def _deploy(self) -> None:
        """Replace one worker of release 1. The first deploy leaves both releases running."""
        old_workers = [worker for worker in self.workers if worker.variables["RELEASE"] == "1"]
        if old_workers:
            worker = self._random.choice(old_workers)
            worker.wait_until_ready()
            worker.stop()
            worker.variables["RELEASE"], self._release = "2", 2
            worker.start()
            self._rebuild("ledger")

    def _rebuild(self, name: str = "", store_id: str | None = None) -> None:
        worker = Application(self._folder, self._release).worker()
        worker.rebuild(name or self._random.choice(("ledger", "own")), self.db, store_id=store_id)

    def _redact(self) -> None:
        store = self._random.choice(self._served_stores())
        values = {"secret": f"erased-{next(self._numbers)}"}
        store.redact(select.event_type("A"), data=values, reason="request")
        for name in "ledger", "own":
            self._rebuild(name, store.id)

    def _issue_token(self) -> None:
        stores = ["new-*", *(store_id for store_id in STORES if store_id != self._forbidden)]
        self._token_name = f"workers-{next(self._numbers)}"
        self._token = add_token(self.db, self._token_name, stores=stores, may=["read", "write"])
        for port in self._site.ports:  # each node must know it
            wait_for(lambda: _accepts(port, self._token), lambda: "the token is refused")  # noqa: B023
        (self._folder / "next-token").write_text(self._token)
        (self._folder / "next-token").replace(self._folder / "token")

    def _revoke_token(self) -> None:
        """The next token may read the forbidden store, but not one of the others."""
        name, token, previous = self._token_name, self._token, self._forbidden
        self._forbidden = self._random.choice([id_ for id_ in STORES if id_ != previous])
        self.journal.add(Record("allow", store=previous))
        with ExitStack() as stack:
            urls = [to_url([port], token) for port in self._site.ports]
            connections = [stack.enter_context(pyesdb.open(url, timeout=120)) for url in urls]
            self._issue_token()
            remove_token(self.db, name)
            wait_for(lambda: all(map(_is_refused, connections)), lambda: "the token still works")
        head = _read_head(self.db.store(self._forbidden))
        self.journal.add(Record("forbid", store=self._forbidden, position=head))


def _accepts(port: int, token: str) -> bool:
    try:
        pyesdb.open(to_url([port], token), timeout=120).close()
    except pyesdb.AccessDenied:
        return False
    return True


def _is_refused(db: pyesdb.Database) -> bool:
    try:
        db.list_stores()
    except pyesdb.AccessDenied:
        return True
    return False


def _read_head(store: pyesdb.Store) -> int:
    last = store.read_all(backwards=True, limit=1, consistency="linearizable").to_list()
    return last[0].position if last else 0


def _read_rows(path: Path, store_id: str) -> list[tuple[object, ...]]:
    with closing(sqlite3.connect(path, timeout=60)) as connection:
        query = "SELECT * FROM rows WHERE store = ? ORDER BY rowid"
        return connection.execute(query, (store_id,)).fetchall()
