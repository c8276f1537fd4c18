"""Continuous backup through the commands, while another process writes to the directory."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Generator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path

import httpx
import pytest

import pyesdb
from pyesdb import NewEvent, operations
from tests.support.cli.fixtures import run_here
from tests.support.shipping import journal_content, texts_in
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(180)]


@pytest.fixture
def url(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """The bucket of the directory `data`, whose store `acme` has a base."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYESDB_BACKUP_ROUND", "0.1s")
    with pyesdb.open("data") as db:
        db.create_store("acme")
        operations.ship(db, url := (tmp_path / "bucket").as_uri())
    return url


@contextmanager
def running(*words: str) -> Generator[subprocess.Popen[bytes]]:
    command = [sys.executable, "-m", "pyesdb.cli", *words, "--data", "data", "--json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        try:
            yield process
        finally:
            process.terminate()
            assert process.wait(90) == 0


def restored(url: str) -> list[str]:
    answer = run_here("store", "restore", "--from", url, "--data", "new")
    assert (answer.code, "as of" in answer.out) == (0, True), answer
    with pyesdb.open("new") as db:
        return texts_in(db.store("acme"))


def test_a_server_ships_for_all_processes_and_restores_a_store(url: str) -> None:
    texts = [f"{number:50000}" for number in range(60)]  # both processes close journal files
    with running("serve", "--port", "0", "--insecure", "--backup-to", url) as process:
        assert process.stdout is not None
        address = json.loads(process.stdout.readline())["url"]
        with pyesdb.open(address) as remote, pyesdb.open("data") as local:
            for number, text in enumerate(texts):
                store = (remote if number % 4 < 2 else local).store("acme")
                store.append("s", NewEvent("E", text.encode()))
            before = datetime.now(UTC).isoformat()
            remote.store("acme").delete_stream("s")
            options = "--store", "acme", "--at", before, "--as", "before", "--url", address
            assert run_here("store", "restore", *options).code == 0
            assert texts_in(remote.store("before")) == texts
            assert "acme" in run_here("backup", "list", "--url", address).out
            metrics = address.replace("pyesdb:", "http:") + "/metrics"
            until(lambda: "pyesdb_backup_lag_seconds 0.0" in httpx.get(metrics).text)
            remote.store("acme").append("t", NewEvent("E", b"last"))
    assert restored(url) == ["last"]


def test_the_shipper_prints_a_failure_while_it_runs(
    url: str, capfd: pytest.CaptureFixture[str]
) -> None:
    Path("bucket").rename("aside")
    Path("bucket").touch()
    with running("backup", "ship", url):
        until(lambda: "Continuous backup fails" in capfd.readouterr().err)
        Path("bucket").unlink()
        until(lambda: run_here("backup", "status", "--data", "data").code == 0)


def test_a_scavenge_lets_the_shipper_of_another_process_run_first(url: str) -> None:
    with running("backup", "ship", url), pyesdb.open("data") as db:
        until(lambda: operations.backup_status(db).running)
        assert run_here("backup", "ship", url, "--once", "--data", "data").code == 2
        store = db.store("acme")
        store.append("s", NewEvent("E", b"needle"))
        store.delete_stream("s")
        assert store.scavenge().erased
        assert b"needle" not in journal_content(Path("data"))
        store.append("t", NewEvent("E", b"last"))
    assert not operations.backup_windows(url, "acme")[0].gaps
    assert restored(url) == ["last"]
