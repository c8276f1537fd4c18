"""Follows "Move your table" with a real PostgreSQL and psql. `--rows 1000000` has 500 tenants."""

import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import operations
from pyesdb.embedded.database import node_of
from pyesdb.engine.shipping.shipper import Shipper
from pyesdb.transfer import InvalidExport, import_events, import_tenants
from pyesdb.worker import Worker
from tests.support.cluster.fixtures import cluster, program
from tests.support.options import chosen
from tests.support.projections.fixtures import Server, postgres
from tests.support.worker.seeded.losses.server import wait_until_shipped

__all__ = ["cluster", "postgres", "program"]
pytestmark = [pytest.mark.slow, pytest.mark.timeout(600 + chosen.rows // 200)]

DOCS = Path(__file__).parents[3] / "docs"
PAGE = (DOCS / "coming-from" / "postgresql-kafka.md").read_text("utf-8")
SECTION = PAGE.partition("## Move your table")[2].partition("\n## ")[0]
BLOCKS = re.findall(r"```\w+\n(.*?)```", SECTION, re.DOTALL)
TABLE, DUMP, ATTEMPT, IMPORT, LATER_DUMP, COUNT = BLOCKS
# Streams alternate, and all tenants use the same names. An update moves rows within the table.
FILL = r"""
INSERT INTO events (tenant_id, aggregate_id, version, event_type, payload, created_at)
SELECT (n % {tenants})::text, 'account-' || (k / 50 * 5 + k % 5), k % 50 / 5 + 1, 'Deposited',
    jsonb_build_object('amount', n, 'note', E'Zoë said "a,b"\n\\'),
    timestamp '2021-01-01' + n * interval '61.000007 seconds'
FROM generate_series({first}, {last}) n, LATERAL (SELECT n / {tenants} AS k) numbers ORDER BY n;
UPDATE events SET published = NOT published WHERE id % 7 = 0;
"""
COMMAND = """
import atexit, itertools, os, pathlib, sys
from pyesdb.cli.app import main
from pyesdb.transfer.engine import BatchWriter

store, batches = BatchWriter.store, itertools.count(1)

def store_and_die(*arguments):
    store(*arguments)
    if next(batches) == int(sys.argv[1]):
        os.kill(os.getpid(), 9)

BatchWriter.store = store_and_die
if (status := pathlib.Path("/proc/self/status")).exists():
    atexit.register(lambda: print(status.read_text()))
main(sys.argv[2:])
"""


class Shop:
    """A schema of PostgreSQL, and a folder in which the page's commands run."""

    def __init__(self, url: str, connection: Any, folder: Path) -> None:
        self.url, self.sql, self.folder = url, connection.execute, folder

    def psql(self, command: str, target: str = "--data shop-data", *, code: int = 0) -> str:
        """Run shell commands that use psql, and return their output."""
        command = command.replace("pyesdb sql", f"{shlex.quote(sys.executable)} -m pyesdb sql")
        command = command.replace("psql shop", f"psql -X {shlex.quote(self.url)}")
        done = subprocess.run(
            ["sh", "-c", command.replace("--data shop-data", target)],
            cwd=self.folder,
            env=os.environ | {"PGCLIENTENCODING": "UTF8"},
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr

    def run(self, command: str, target: str, *, code: int = 0, dies_at: int = 0) -> str:
        words = split(command.replace("--data shop-data", target))[1:]
        arguments = [sys.executable, "-c", COMMAND, str(dies_at), *words]
        done = subprocess.run(
            arguments, cwd=self.folder, capture_output=True, text=True, check=False
        )
        assert done.returncode == code, done.stderr
        if peak := re.search(r"VmHWM:\s*(\d+) kB", done.stdout):
            print(f"peak memory: {int(peak[1]) // 1000} MB")
            assert int(peak[1]) * 1024 < 500e6
        return done.stdout + done.stderr

    def move(self, target: str, count: int) -> None:
        tenants, earlier = max(4, count // 2000), count * 9 // 10
        self.sql(TABLE)
        self.sql(FILL.format(tenants=tenants, first=0, last=earlier - 1))
        self.psql(DUMP)
        suggestion = self.run(ATTEMPT, target, code=2).partition("Check and run: ")[2]
        assert split(suggestion) == split(IMPORT.replace("--data shop-data", target))
        self.run(IMPORT, target, code=-signal.SIGKILL, dies_at=tenants // 2)
        assert "were there already" in self.run(IMPORT, target)
        self.sql(FILL.format(tenants=tenants, first=earlier, last=count - 1))
        self.psql(LATER_DUMP)
        assert self.run(IMPORT, target).startswith(
            f"{count - earlier:,} events stored in {tenants} stores, 1 was there"
        )
        self.psql(COUNT, target)

    def compare(self, db: pyesdb.Database) -> None:
        """Compare each store with the table itself, without reading the dump."""
        tenants = [row[0] for row in self.sql("SELECT DISTINCT tenant_id FROM events")]
        assert set(db.list_stores()) - {"default"} == {f"tenant-{t}" for t in tenants}
        balance = pyesdb.Decider(initial=int, evolve=lambda total, e: total + e.json()["amount"])
        for tenant in tenants:
            store = db.store(f"tenant-{tenant}")
            rows = self.sql(
                "SELECT aggregate_id, version - 1, event_type, payload, created_at AT TIME ZONE "
                "'UTC' FROM events WHERE tenant_id = %s ORDER BY id",
                [tenant],
            ).fetchall()
            events = store.read_all(consistency="linearizable").to_list()
            assert [(e.stream, e.version, e.type, e.json(), e.created) for e in events] == rows
            assert [event.time for event in events] == [row[4] for row in rows]
            past = sum(row[3]["amount"] for row in rows[:21] if row[0] == "account-0")
            assert store.state(balance, "account-0", as_of=rows[20][4]).state == past
            assert store.verify().problems == ()


def split(command: str) -> list[str]:
    return shlex.split(command.replace("\\\n", " "))


@pytest.fixture
def shop(postgres: Server, tmp_path: Path) -> Iterator[Shop]:
    import psycopg

    url = postgres.url(postgres.schema())
    with psycopg.connect(url, autocommit=True, client_encoding="utf8") as connection:
        yield Shop(url, connection, tmp_path)


def check_backup(shop: Shop, db: pyesdb.Database, bucket: str) -> None:
    with pyesdb.open(shop.folder / "restored", durability="os") as restored:
        for store_id in set(db.list_stores()) - {"default"}:
            operations.restore_store(restored, store_id, url=bucket)
        shop.compare(restored)


def check_consumer(db: pyesdb.Database) -> None:
    worker, sent = Worker(prefix="tenant-"), []

    @worker.consumer("mail", pyesdb.select.everything, after=datetime(2024, 1, 1, tzinfo=UTC))
    def mail(_: pyesdb.Store, event: pyesdb.RecordedEvent) -> None:
        sent.append(event.type)

    db.store("tenant-1").append("account-0", pyesdb.NewEvent("Today"))
    worker.run_until_idle(db)
    assert sent == ["Today"]


def test_the_table_moves_into_a_directory(shop: Shop, tmp_path: Path) -> None:
    bucket = (tmp_path / "bucket").as_uri()
    with (
        pyesdb.open(tmp_path / "shop-data") as db,
        closing(Shipper(node_of(db), bucket)) as shipper,
    ):
        db.create_store("tenant-0")  # its restore must replay the import's entries
        shipper.ship()
        shop.move("--data shop-data", chosen.rows)
        shop.compare(db)
        shipper.ship()
        check_backup(shop, db, bucket)
        check_consumer(db)


@pytest.mark.long
def test_the_table_moves_into_a_cluster(shop: Shop, cluster: Any, tmp_path: Path) -> None:
    bucket = (tmp_path / "bucket").as_uri()
    nodes = [cluster.begin(name, "--backup-to", bucket) for name in cluster.members]
    for node in nodes:
        node.wait_until_ready()
    shop.move(f"--url {cluster.address('abc')}", max(400, chosen.rows // 50))
    for name in cluster.members:
        with pyesdb.open(cluster.url(name), timeout=60) as db:
            shop.compare(db)
    with pyesdb.open(cluster.address("abc"), timeout=60) as db:
        wait_until_shipped(db, [cluster.folder / name for name in cluster.members])
        check_backup(shop, db, bucket)
        check_consumer(db)


def test_a_row_that_is_committed_late_is_not_lost_silently(shop: Shop) -> None:
    import psycopg

    insert = """INSERT INTO events (id, tenant_id, aggregate_id, version, event_type, payload,
        created_at) VALUES (%(id)s, 'Acme', 'cart-' || %(id)s, 1, 'Added', '{}', '2021-01-01')"""
    shop.sql(TABLE)
    with psycopg.connect(shop.url) as open_transaction:
        open_transaction.execute(insert, {"id": 1})
        shop.sql(insert, {"id": 3})
        assert "lock timeout" in shop.psql(DUMP, code=1)
        assert not (shop.folder / "events.csv").exists()
    with pyesdb.open(shop.folder / "shop-data") as db:
        shop.psql(DUMP)
        shop.run(IMPORT, "--data shop-data")
        shop.sql(insert, {"id": 2})  # the service had reserved this id
        shop.psql(LATER_DUMP)
        shop.run(IMPORT, "--data shop-data")
        assert "< tenant-acme,3\n---\n> tenant-acme,2" in shop.psql(COUNT, code=1)
        db.remove_store("tenant-acme")
        shop.psql(DUMP)
        shop.run(IMPORT, "--data shop-data")
        assert shop.psql(COUNT) == ""


def dump(shop: Shop, product: str, query: str = "") -> Path:
    guide = (DOCS / "howto" / "transfer.md").read_text("utf-8")
    query = query or re.findall(rf"\| {product} \| `(.+?)`", guide)[0]
    shop.psql(f'psql shop -c "COPY ({query}) TO STDOUT WITH (FORMAT csv, HEADER)" > dump.csv')
    return shop.folder / "dump.csv"


def test_the_query_for_marten_gives_each_tenant_its_streams(shop: Shop) -> None:
    shop.sql("""
        CREATE TABLE mt_events AS
        SELECT seq_id, gen_random_uuid() AS id, 'cart' AS stream_id, version,
            to_jsonb(seq_id) AS data, 'added' AS type, now() AS timestamp, tenant_id,
            seq_id = 6 AS is_archived
        FROM (VALUES (1, 'a', 1), (2, 'b', 1), (3, 'a', 3), (4, 'a', 2), (5, '*DEFAULT*', 1),
            (6, 'c', 1)) AS t (seq_id, tenant_id, version)
    """)
    with pyesdb.open(":memory:") as db:
        with pytest.raises(InvalidExport, match="its own store"):
            import_events(db.store(), file := dump(shop, "Marten"))
        result = import_tenants(db, file, store_by="tenant_id", prefix="t-", keep_created=True)
        ids = [store.store_id for store in result.stores]
        streams = {id_: [event.json() for event in db.store(id_).read("cart")] for id_ in ids}
    assert streams == {"t-a": [1, 4, 3], "t-b": [2], "t-default": [5]}


def test_the_query_for_axon_and_the_advised_order_give_the_right_streams(shop: Shop) -> None:
    """Two nodes take their global numbers in blocks, and the second node's clock is late."""
    shop.sql("""
        CREATE TABLE domain_event_entry AS
        SELECT global_index, gen_random_uuid() AS event_identifier, '{}'::bytea AS meta_data,
            convert_to('[' || global_index || ']', 'UTF8') AS payload, 'Placed' AS payload_type,
            '2024-03-04T12:00:0' || second || 'Z' AS time_stamp,
            aggregate_identifier, sequence_number
        FROM (VALUES (1, 'x', 0, 2), (51, 'x', 1, 1), (2, 'x', 2, 4), (52, 'y', 0, 3),
            (3, 'y', 1, 6)) AS t (global_index, aggregate_identifier, sequence_number, second)
    """)
    query = "SELECT * FROM domain_event_entry ORDER BY "
    with pyesdb.open(":memory:") as db:
        with pytest.raises(InvalidExport) as raised:
            import_events(db.store(), dump(shop, "Axon", query + "global_index"))
        for name, text in (
            ("manual", ""),
            ("advised", query + str(raised.value).split("ORDER BY ", 1)[1]),
        ):
            import_events(
                store := db.create_store(name), dump(shop, "Axon", text), keep_created=True
            )
            assert [[e.json()[0] for e in store.read(s)] for s in "xy"] == [[1, 51, 2], [52, 3]]
