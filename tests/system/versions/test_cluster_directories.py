"""Nodes of the latest release and of the current code run side by side, on the same directories."""

import json
import shutil
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.engine.machine.state import MACHINE_VERSION
from pyesdb.operations import restore_store
from pyesdb.operations.cluster import describe
from pyesdb.worker import Worker
from tests.support.cli.fixtures import run_here
from tests.support.cluster.fixtures import SECRET, program  # noqa: F401  (a fixture)
from tests.support.cluster.serving import Cluster, Node
from tests.support.cluster.writer import Writer
from tests.support.contract.deleting import is_deletion_a_conflict
from tests.support.versions.fixtures import LATEST, Sources, Start
from tests.support.waiting import reaches, until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("program"), pytest.mark.timeout(400)]


class Mixed(Cluster):
    """Three nodes, each of any version, and what was acknowledged to their client."""

    def __init__(self, folder: Path, sources: Sources, variables: Sequence[str]) -> None:
        super().__init__(folder)
        self._sources, self.variables = sources, variables
        self.running: dict[str, Node] = {}
        self.written: dict[str, list[str]] = {}

    def wrapper(self, version: str) -> list[str]:
        return ["env", f"PYTHONPATH={self._sources(version)}", *self.variables]

    def run(self, version: str, names: str) -> None:
        """Stop these nodes if they run, and start them with that version."""
        for name in names:
            if name in self.running:
                self.running[name].stop()
        self.running |= {name: self.begin(name, wrapper=self.wrapper(version)) for name in names}
        for name in names:
            self.running[name].wait_until_ready()
        self.wait_for("status")

    def wait_for(self, command: str) -> None:
        end = time.monotonic() + 120
        while (answer := run_here("cluster", command, "--json", "--url", self.url("a"))).code:
            assert time.monotonic() < end, json.dumps(answer.documents) + answer.err
            time.sleep(0.2)

    def write(self, step: str) -> None:
        """Through every node, create a store and append to all that there are."""
        for name in self.members:
            with pyesdb.open(self.url(name), timeout=60) as db:
                db.create_store(f"{step}-{name}")
                self.written[f"{step}-{name}"] = []
                for store_id, types in self.written.items():
                    db.store(store_id).append("s", NewEvent(f"{step}-{name}"))
                    types.append(f"{step}-{name}")

    def check(self) -> None:
        for name in self.members:
            with pyesdb.open(self.url(name), timeout=60) as db:
                for store_id, types in self.written.items():
                    events = db.store(store_id).read("s", consistency="linearizable")
                    assert [event.type for event in events] == types
        self.wait_for("verify")

    def check_appends_of(self, writer: Writer) -> None:
        """Every node has each acknowledged event once, in its order."""
        for name in self.members:
            with pyesdb.open(self.url(name), timeout=60) as db:
                for store_id, numbers in writer.stored.items():
                    events = db.store(store_id).read("s", consistency="linearizable")
                    assert [event.json() for event in events] == numbers != []

    def machine(self) -> int | None:
        with pyesdb.open(self.url("a"), timeout=60) as db:
            return describe(db).machine


@pytest.fixture
def variables() -> Sequence[str]:
    """The environment of all nodes."""
    return ()


@pytest.fixture
def cluster(tmp_path: Path, sources: Sources, variables: Sequence[str]) -> Iterator[Mixed]:
    """A cluster of the latest release, with three stores. A test may override `variables`."""
    nodes = Mixed(tmp_path, sources, variables)
    try:
        nodes.run(LATEST, "abc")
        nodes.write("released")
        yield nodes
    finally:
        nodes.stop()


def wait_for_appends(writer: Writer) -> None:
    written = len(writer.stored["shop-0"])
    until(lambda: len(writer.stored["shop-0"]) > written + 5)


def read_through_every_node(cluster: Mixed, store_id: str) -> None:
    """A node without a replica forwards the columns that a node of the other version sends."""
    with pyesdb.open(cluster.url("a"), timeout=60) as db:
        db.store(store_id).append("long", [NewEvent("E", number) for number in range(1000)])
    for name in cluster.members:
        with pyesdb.open(cluster.url(name), timeout=60) as db:
            assert [event.json() for event in db.store(store_id).read("long")] == [*range(1000)]


def forward_between_versions(cluster: Mixed) -> None:
    """Only node a runs today's version. Read a store that only a has, and one that a lacks."""
    store_ids: dict[bool, str] = {}
    with pyesdb.open(cluster.url("a"), timeout=60) as db:
        for number in range(50):  # a hash chooses the node
            store_id = db.create_store(f"single-{number}", replicas=1).id
            [state] = describe(db, store_id).stores
            store_ids[state.hosts == ("a",)] = store_id
            if len(store_ids) == 2:
                break
    read_through_every_node(cluster, store_ids[True])
    read_through_every_node(cluster, store_ids[False])
    with pyesdb.open(cluster.url("a"), timeout=60) as db:
        for store_id in db.list_stores(prefix="single-"):
            db.remove_store(store_id, purge=True)


def consume_through_every_node(cluster: Mixed) -> None:
    """Nodes of both versions must apply claims and nacks alike."""
    with pyesdb.open(cluster.url("a"), timeout=60) as db:
        db.store("released-a").save_subscription("sub", pyesdb.select.event_type("Wanted"))
    for name in cluster.members:
        with pyesdb.open(cluster.url(name), timeout=60) as db:
            store = db.store("released-a")
            store.append("t", [NewEvent("Wanted")] * 2)
            with store.consume("sub") as consumer:
                consumer.nack(consumer.get(60), "retry", delay=0)
                consumer.nack(consumer.get(60), "park")
            assert store.replay_parked("sub") == 1
            with store.consume("sub") as consumer:
                consumer.ack([consumer.get(60), consumer.get(60)])
            assert store.subscription_info("sub").lag == 0


def decide_through_every_node(cluster: Mixed, store_id: str) -> None:
    """A decision meets a deletion, and an effect is repeated."""
    for name in cluster.members:
        with pyesdb.open(cluster.url(name), timeout=60) as db:
            store = db.store(store_id)
            assert is_deletion_a_conflict(store, f"deleted-{name}")
            for is_repeated in False, True:
                effect_id = pyesdb.to_command_id(name)
                result = store.append("paid", NewEvent("Paid"), command_id=effect_id)
                assert result.duplicate is is_repeated


@pytest.mark.parametrize(
    "variables",
    [
        pytest.param([], id="own", marks=pytest.mark.slow),
        pytest.param(["PYESDB_RAFT_GROUP=shared"], id="shared", marks=pytest.mark.long),
        pytest.param(["PYESDB_MAX_AWAKE_STORES=0"], id="sleeping", marks=pytest.mark.long),
    ],
)
def test_a_release_is_upgraded_node_by_node_under_load(cluster: Mixed) -> None:
    """Node a is rolled back once. No append fails, and no acknowledged event is lost."""
    steps = ("today", "a"), ("today", "b"), (LATEST, "a"), ("today", "c"), ("today", "a")
    before = cluster.machine()
    writer = Writer(cluster.address("abc"))
    try:
        wait_for_appends(writer)
        for number, (version, name) in enumerate(steps):
            cluster.run(version, name)
            cluster.write(f"step-{number}")
            decide_through_every_node(cluster, f"step-{number}-a")
            read_through_every_node(cluster, f"step-{number}-a")
            wait_for_appends(writer)
        assert cluster.machine() == before < MACHINE_VERSION
        cluster.wait_for("upgrade")
        assert cluster.machine() == MACHINE_VERSION
        cluster.write("upgraded")
        for store_id in "released-a", "upgraded-a":
            decide_through_every_node(cluster, store_id)
        wait_for_appends(writer)
    finally:
        writer.stop()
    cluster.check()
    cluster.check_appends_of(writer)


@pytest.mark.long
def test_a_purge_works_during_a_rolling_upgrade(cluster: Mixed) -> None:
    cluster.run(LATEST, "bc")
    cluster.run("today", "a")
    with pyesdb.open(cluster.url("a"), timeout=60) as db:
        db.create_store("acme").append("s", NewEvent("Registered"))
        db.copy_store("acme", "ticket")
        for _ in range(2):
            db.remove_store("acme", purge=True, with_copies=True)
        assert (db.list_stores().keys() & {"acme", "ticket"}, db.trash()) == (set(), [])


@pytest.mark.long
def test_the_target_of_a_decision_is_recorded_only_after_the_upgrade(cluster: Mixed) -> None:
    counter = pyesdb.Decider(initial=int, evolve=lambda count, _: count + 1)

    def decide_twice(name: str, second: str) -> list[bool]:
        command_id = pyesdb.to_command_id(f"{name} {second}")
        with pyesdb.open(cluster.url(name), timeout=60) as db:
            store = db.create_store("decisions", exist_ok=True)
            return [
                store.handle(
                    counter, stream, lambda _: None, command_id=command_id
                ).result.duplicate
                for stream in ("first", second)
            ]

    cluster.run("today", "a")
    for name in "ab":
        assert decide_twice(name, "second") == [False, True]
    cluster.run("today", "bc")
    cluster.wait_for("upgrade")
    for name in "ab":
        assert decide_twice(name, "first") == [False, True]
        with pytest.raises(pyesdb.CommandMismatch):
            decide_twice(name, "third")
    cluster.check()


@pytest.mark.long
def test_copies_and_set_backs_work_during_a_rolling_upgrade(
    cluster: Mixed, start: Start, tmp_path: Path
) -> None:
    cluster.run("today", "a")
    backup = str(tmp_path / "backup")
    released = start(LATEST)
    released(f"db = open({cluster.url('a')!r}, timeout=60)")
    with pyesdb.open(cluster.url("a"), timeout=60) as db:
        db.save_template("plan")
        store = db.create_store("shop", template="plan", allow_redaction=True)
        store.append("s", NewEvent("E", {"name": "Ada"}))
        store.save_subscription("payments", pyesdb.select.everything)
        db.backup_store("shop", backup)
        released(f"db.copy_store('shop', 'copy'); db.restore_backup({backup!r}, as_='restored')")
        assert [db.get_store_status(each) for each in ("copy", "restored")] == ["frozen"] * 2
        released("db.thaw_store('copy'); db.store('copy').append('s', NewEvent('E'))")
        with pyesdb.open(cluster.url("b"), timeout=60) as old:
            old.copy_store("shop", "live", frozen=False).append("s", NewEvent("E"))
        db.save_template("plan", max_age=3600, max_count=1)
        released(f"db.restore_backup({backup!r}, replace=True).append('s', NewEvent('E'))")
        released("db.close()")
        store = db.store("shop")
        assert (store.info().template, len(store.read("s").to_list())) == ("plan", 2)
        store = db.restore_backup(backup, replace=True)
        assert store.append("s", NewEvent("E")).position == 2  # a released node expects no gap
        store.redact(1, data={"name": ""}, reason="asked")
        store.scavenge()
        repeated = db.restore_backup(backup, as_="repeated")
        assert [event.json() for event in repeated.read("s")] == [{"name": ""}]
        before = db.restore_backup(backup, as_="before", undo_erasures=True)
        assert [event.json() for event in before.read("s")] == [{"name": "Ada"}]
    cluster.wait_for("verify")


@pytest.mark.long
def test_erasures_work_during_a_rolling_upgrade(cluster: Mixed, start: Start) -> None:
    cluster.run("today", "a")
    with pyesdb.open(cluster.url("b"), timeout=60) as db:
        store = db.create_store("shop", allow_redaction=True)
        for name in "ada", "bob", "eve", "joe":
            store.append(name, NewEvent("Registered", {"mail": f"{name}@example.org"}))
        process = start(LATEST)
        process(f"db = open({cluster.url('a')!r}, timeout=60); store = db.store('shop')")
        assert process("store.redact(1, data={'mail': ''}, reason='7').events") == 1
        assert process("store.erase_person('bob', streams=['bob'], reason='7').removed") == 1
        process("db.close()")
        assert store.erase_person("eve", streams=["eve"], reason="7").removed == 1
        mails = [event.json()["mail"] for event in store.read_all(hidden=True)]
        assert mails == ["", "joe@example.org"]
    cluster.wait_for("verify")


@pytest.mark.long
def test_a_cluster_and_its_backups_can_be_downgraded_to_a_release(
    cluster: Mixed, start: Start, tmp_path: Path
) -> None:
    """Until `cluster upgrade`, today's nodes write only what the release can read."""
    backup, url = str(tmp_path / "backup"), (tmp_path / "bucket").as_uri()
    cluster.variables = [f"PYESDB_BACKUP_TO={url}", "PYESDB_BACKUP_ROUND=1s"]
    cluster.run("today", "abc")
    cluster.write("today")
    with pyesdb.open(cluster.url("a"), timeout=60) as db:
        db.backup_store("today-a", backup)
    process, types = start(LATEST), cluster.written["today-a"]
    process("from pyesdb.operations import restore_store")

    def restored(call: str) -> list[str]:
        process(
            f"with open(':memory:') as db: {call}; events = list(db.store('today-a').read('s'))"
        )
        return process("[event.type for event in events]")

    def is_shipped() -> bool:
        with suppress(pyesdb.PyesdbError), pyesdb.open(":memory:") as db:
            restore_store(db, "today-a", url=url)
            return reaches(db.store("today-a").version("s"), len(types) - 1)
        return False

    until(is_shipped)
    assert restored(f"db.restore_backup({backup!r})") == types
    assert restored(f"restore_store(db, 'today-a', url={url!r})") == types
    cluster.run(LATEST, "abc")
    cluster.write("returned")
    cluster.check()


@pytest.mark.long
def test_schedules_run_before_the_upgrade_and_ticks_are_replaced_after_it(cluster: Mixed) -> None:
    def run_schedule(name: str, cron: str) -> Worker:
        worker = Worker(cluster.url(name), prefix="released-")
        worker.schedule("billing", cron, tz="Europe/Berlin")(lambda *_: None)
        worker.run_until_idle(timeout=60)
        return worker

    def list_months(worker: Worker) -> list[int]:
        return [due.month for due in worker.next_ticks("billing").values()]

    month = (datetime.now(UTC) + timedelta(days=180)).month
    cluster.run("today", "a")
    run_schedule("a", f"0 3 1 {month} *")
    for name in "ab":
        worker = run_schedule(name, "0 3 * * *")
        assert list_months(worker) == [month] * 3
        for store_id in cluster.written:
            with pytest.raises(pyesdb.NewerFormat, match=r"(?i)upgrade"):
                worker.run_now("billing", store_id=store_id)
    cluster.run("today", "bc")
    with pytest.raises(pyesdb.NewerFormat, match="pyesdb cluster upgrade"):
        worker.run_now("billing", store_id="released-a")
    cluster.wait_for("upgrade")
    worker = run_schedule("a", "0 3 * * *")
    assert month not in list_months(worker)
    worker.run_now("billing", store_id="released-a")
    cluster.check()


@pytest.mark.long
def test_nodes_are_upgraded_one_by_one_and_one_is_downgraded(cluster: Mixed) -> None:
    cluster.run("today", "a")
    forward_between_versions(cluster)
    consume_through_every_node(cluster)
    for version, name in ("today", "b"), ("today", "c"), (LATEST, "b"):
        cluster.run(version, name)
        cluster.write(f"on-{version}-{name}")
    cluster.check()
    cluster.running.pop("b").stop()
    shutil.rmtree(cluster.folder / "b")
    cluster.run(LATEST, "b")  # it copies all stores from nodes of today
    cluster.write("copied")
    cluster.check()
