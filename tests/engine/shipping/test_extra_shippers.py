"""A call that ships because no shipper runs must get along with shippers that start or stop."""

import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from itertools import count
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

import pyesdb
from pyesdb import operations
from pyesdb.embedded.database import node_of
from pyesdb.engine.node.backups import journals
from pyesdb.engine.shipping import erasure
from pyesdb.engine.shipping.shipper import Shipper
from tests.support.purging import begin_purge
from tests.support.shipping import Site, bucket_content
from tests.support.waiting import until

MAIN = """
import signal, sys
from pyesdb.cli.app import main

signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores it
main(sys.argv[1:])
"""


def test_a_shipper_that_starts_during_a_purge_continues_after_it(
    site: Site, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    site.write("acme", "needle")
    site.write("other", "a")
    site.shipper.close()
    ship = Shipper.ship
    starts: list[Future[Shipper]] = []

    def start_and_ship(extra: Shipper) -> None:
        starts.append(pool.submit(Shipper, node_of(site.db), site.url))
        until(lambda: starts[0].done() or "The backup starts after" in caplog.text)
        ship(extra)

    with ThreadPoolExecutor(1) as pool, monkeypatch.context() as patch:
        patch.setattr(Shipper, "ship", start_and_ship)
        site.db.remove_store("acme", purge=True)
    site.shipper = starts[0].result()
    site.write("other", "b")
    assert site.restored("other") == ["a", "b"]


@pytest.fixture
def counted_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """An erasure's wait ends after a number of polls."""
    clock = SimpleNamespace(monotonic=count().__next__, sleep=Mock())
    monkeypatch.setattr(erasure, "time", clock)


@pytest.mark.usefixtures("counted_time")
def test_a_purge_ships_if_the_shipper_stops_while_it_waits(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    site.write("acme", "needle")
    begin_purge(site.db, "acme")
    monkeypatch.setattr(site.shipper, "ship", site.shipper.close)
    assert operations.finish_backup_erasure(site.db, "acme")
    assert b"needle" not in bucket_content(site.bucket)


@pytest.mark.usefixtures("counted_time")
def test_a_purge_uses_a_shipper_that_has_started_just_before_its_own(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    site.write("acme", "needle")
    monkeypatch.setattr(journals, "has_shipper", Mock(return_value=False))
    site.db.remove_store("acme", purge=True)
    assert b"needle" not in bucket_content(site.bucket)


@pytest.fixture
def waiting_command(site: Site) -> Iterator[subprocess.Popen[str]]:
    """`backup ship`, which waits for `site.shipper`."""
    site.write("acme", "a")
    site.shipper.close()
    site.shipper = Shipper(node_of(site.db), site.url, is_extra=True)
    command = [sys.executable, "-c", MAIN, "backup", "ship", site.url, "--data", site.data]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
        try:
            assert process.stderr
            assert "The backup starts after" in process.stderr.readline()
            yield process
        finally:
            process.kill()


@pytest.mark.slow
def test_the_command_waits_for_an_extra_shipper_and_refuses_a_second_command(
    site: Site, waiting_command: subprocess.Popen[str]
) -> None:
    with pytest.raises(pyesdb.InvalidConfig, match="Another shipper"):
        operations.ship(site.db, site.url)
    site.write("acme", "b")
    site.write("acme", "c", ship=False)
    site.shipper.close()
    until(lambda: waiting_command.poll() is not None or site.restored("acme") == list("abc"))
    assert waiting_command.poll() is None


@pytest.mark.slow
def test_a_command_that_is_interrupted_while_it_waits_reports_no_success(
    waiting_command: subprocess.Popen[str],
) -> None:
    waiting_command.send_signal(signal.SIGINT)
    assert waiting_command.wait() == 130


def test_a_shipper_that_fails_to_start_keeps_no_lock(site: Site) -> None:
    site.shipper.close()
    with pytest.raises(pyesdb.InvalidConfig) as caught:
        operations.ship(site.db, "ftp://nowhere")
    assert "Another shipper" not in str(caught.value)
    operations.ship(site.db, site.url)


def test_a_waiting_shipper_ends_when_its_database_closes(
    site: Site, caplog: pytest.LogCaptureFixture
) -> None:
    site.shipper.close()
    node = node_of(site.db)
    with ThreadPoolExecutor(1) as pool, closing(Shipper(node, site.url, is_extra=True)):
        start = pool.submit(Shipper, node, site.url)
        until(lambda: "The backup starts after" in caplog.text)
        site.db.close()
        until(start.done)
    assert isinstance(start.exception(), pyesdb.DatabaseClosed)
