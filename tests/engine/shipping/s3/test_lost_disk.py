"""A server under load ends, its directory is lost, and one command restores it from S3."""

import shutil
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import msgspec
import pytest

import pyesdb
from pyesdb import NewEvent, operations, select
from pyesdb.engine.shipping.report import FILE_NAME, Report
from pyesdb.runtime.telemetry.clock import now_us
from tests.support.cli.fixtures import run_there
from tests.support.s3 import S3
from tests.support.server.serve_command import served
from tests.support.shipping import texts_in
from tests.support.waiting import equals, until

pytestmark = pytest.mark.slow

TENANTS = "acme", "default", "zeta"


def write_until_the_end(store: pyesdb.Store, acknowledged: list[int]) -> None:
    with suppress(pyesdb.PyesdbError):
        while True:
            store.append("load", NewEvent("E", b"%d" % len(acknowledged)))
            acknowledged.append(now_us())


def configure(db: pyesdb.Database) -> None:
    db.save_template("small", max_events=99)
    db.update_store("acme", description="A customer")
    operations.add_token(db, "reader", stores=["acme"], may=["read"])
    mail = db.create_store("mail", template="small")
    mail.append("s", [NewEvent("E") for _ in range(3)])
    mail.save_subscription("send", select.event_type("E"))
    with mail.consume("send") as consumer:
        consumer.ack(next(consumer))
        consumer.nack(next(consumer), "park")


def configuration_of(db: pyesdb.Database) -> list[object]:
    mail = db.get_store_config("mail")
    return [
        sorted(db.list_stores()),
        (mail.max_events, mail.origins["max_events"], db.get_store_config("acme").description),
        [(token.name, token.stores, token.may) for token in operations.tokens(db)],
        [(info.name, info.position, info.parked) for info in db.store("mail").subscriptions()],
    ]


@pytest.mark.parametrize(
    ("ending", "round_s"),
    [
        pytest.param(signal.SIGKILL, "1", id="killed"),
        pytest.param(signal.SIGTERM, "3600", id="stopped"),
    ],
)
def test_one_command_restores_all_stores_and_settings_after_the_disk_is_lost(
    s3: S3, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ending: signal.Signals, round_s: str
) -> None:
    monkeypatch.setenv("PYESDB_BACKUP_ROUND", round_s)
    data, acknowledged = tmp_path / "data", {store_id: list[int]() for store_id in TENANTS}
    with pyesdb.open(data) as db:
        for store_id in TENANTS:
            db.create_store(store_id, exist_ok=True)

    def complete_until() -> int:
        return msgspec.json.decode((data / FILE_NAME).read_bytes(), type=Report).complete_until

    with (
        ThreadPoolExecutor() as pool,
        served(data, "--backup-to", s3.url()) as (url, process),
        pyesdb.open(url) as db,
    ):
        writers = [
            pool.submit(write_until_the_end, db.store(store_id), times)
            for store_id, times in acknowledged.items()
        ]
        until(
            lambda: equals(sum(bool(w.since) for w in operations.backup_windows(db)), len(TENANTS))
        )
        configure(db)
        configuration, count = configuration_of(db), max(map(len, acknowledged.values()))
        until(lambda: min(map(len, acknowledged.values())) > count + 50)
        if ending == signal.SIGKILL:  # wait for a round, which bounds the loss
            configured = now_us()
            until(lambda: complete_until() > configured)
        assert not any(writer.done() for writer in writers)
        process.send_signal(ending)
        process.wait()
    safe_until = complete_until() if ending == signal.SIGKILL else now_us()
    shutil.rmtree(data)

    answer = run_there("store", "restore", "--from", s3.url(), "--data", str(data))
    assert answer.code == 0, answer
    with pyesdb.open(data) as db:
        assert configuration_of(db) == configuration
        for store_id, times in acknowledged.items():
            numbers = list(map(int, texts_in(db.store(store_id))))
            assert numbers == list(range(len(numbers)))
            assert sum(time <= safe_until for time in times) <= len(numbers) <= len(times) + 1
