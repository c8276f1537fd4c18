"""Continuous backup through the commands, while another process writes to the directory."""

import json
import shutil
import signal
import subprocess
import sys
from collections.abc import Generator
from contextlib import closing, contextmanager
from datetime import UTC, datetime
from pathlib import Path

import httpx
import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.embedded.database import node_of
from pyesdb.engine.node.backups import journals
from pyesdb.engine.shipping.shipper import Shipper
from tests.support.cli.fixtures import run_here
from tests.support.programs import library
from tests.support.server.serve_command import SERVE
from tests.support.shipping import journal_content, texts_in
from tests.support.waiting import equals, until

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
    with running(*SERVE, "--port", "0", "--insecure", "--backup-to", url) as process:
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
            until(lambda: "pyesdb_backup_lag_seconds 0.0" in httpx.get(metrics, timeout=60).text)
            remote.store("acme").append("t", NewEvent("E", b"last"))
    assert restored(url) == ["last"]


def list_served(*options: str) -> set[str]:
    """Start a server, and stop it. Return the ids of its stores."""
    with running(*SERVE, "--port", "0", "--insecure", *options) as process:
        assert process.stdout is not None
        with pyesdb.open(json.loads(process.stdout.readline())["url"]) as db:
            return set(db.list_stores()) - {"default"}


def test_a_server_does_not_start_without_its_backup_until_that_is_turned_off(url: str) -> None:
    assert list_served("--backup-to", url) == {"acme"}
    with pyesdb.open("data") as db:
        db.create_store("former")
        db.remove_store("former", purge=True)  # it runs a shipper of its own
    for options in (), ("--backup-to", "backups"):
        command = [sys.executable, "-m", "pyesdb.cli", *SERVE, "--data", "data", "--port", "0"]
        done = subprocess.run(
            [*command, *options], check=False, capture_output=True, text=True, timeout=60
        )
        assert done.returncode == 2
        assert all(text in done.stderr for text in (url, "--backup-to", "pyesdb backup stop"))
    assert run_here("backup", "stop", "--data", "data").code == 0
    assert list_served() == {"acme"}


def test_a_cluster_takes_a_directory_over_only_with_its_backup_or_after_that_is_turned_off(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    library("nats")

    def join(*_: object, **__: object) -> None:
        raise pyesdb.Unavailable("The node has begun to join.")

    monkeypatch.setattr("pyesdb.cli.commands.serve.join", join)
    Path("secret").write_text("0123456789abcdefghij")
    node = ["serve", "--data=data", "--cluster=shop", "--node=a", "--nodes=a=127.0.0.1"]
    node += ["--cluster-secret-file=secret", "--insecure", "--take-over"]
    for options in (), ("--backup-to", "backups"):
        refused = run_here(*node, *options)
        assert refused.code == 2
        assert all(text in refused.err for text in (url, "backup_to", "pyesdb backup stop"))
    assert "begun to join" in run_here(*node, "--backup-to", url).err
    assert run_here("backup", "stop", "--data", "data").code == 0
    assert "begun to join" in run_here(*node).err


def test_a_server_starts_and_restarts_if_cron_ships_its_directory(
    url: str, capfd: pytest.CaptureFixture[str]
) -> None:
    list_served("--backup-to", url)
    for _ in range(2):
        assert run_here("backup", "ship", url, "--once", "--data", "data").code == 0
        assert list_served() == {"acme"}
    assert "does not ship" not in capfd.readouterr().err


def test_a_server_warns_if_the_kind_of_its_last_shipper_is_unknown(
    url: str, capfd: pytest.CaptureFixture[str]
) -> None:
    path = Path("data", ".pyesdb.backup")
    report = json.loads(path.read_bytes())
    del report["is_server"]  # as 0.6.0 writes it
    path.write_text(json.dumps(report))
    assert list_served() == {"acme"}
    assert f"continuous backup at {url}, but this server does not ship" in capfd.readouterr().err


def test_a_server_starts_beside_a_running_shipper(url: str) -> None:
    list_served("--backup-to", url)
    with pyesdb.open("data") as db, closing(Shipper(node_of(db), url)):
        assert list_served() == {"acme"}


def test_the_shipper_prints_a_failure_while_it_runs(
    url: str, capfd: pytest.CaptureFixture[str]
) -> None:
    Path("bucket").rename("aside")
    Path("bucket").touch()
    with running("backup", "ship", url):
        until(lambda: "Continuous backup fails" in capfd.readouterr().err)
        Path("bucket").unlink()
        until(lambda: equals(run_here("backup", "status", "--data", "data").code, 0))


def test_a_scavenge_lets_the_shipper_of_another_process_run_first(url: str) -> None:
    with running("backup", "ship", url, "--every", "1h"), pyesdb.open("data") as db:
        until(lambda: operations.backup_status(db).running)
        assert run_here("backup", "ship", url, "--once", "--data", "data").code == 2
        store = db.store("acme")
        store.append("s", NewEvent("E", b"needle"))
        store.delete_stream("s")
        assert store.scavenge().erased
        assert b"needle" not in journal_content(Path("data"))
        db.create_store("purged")
        db.remove_store("purged", purge=True)
        assert operations.finish_backup_erasure(db, "purged")
        store.append("t", NewEvent("E", b"last"))
    assert not operations.backup_windows(url, "acme")[0].gaps
    assert restored(url) == ["last"]


@pytest.mark.skipif(sys.platform == "win32", reason="it needs SIGSTOP")
def test_a_scavenge_keeps_the_journal_until_the_shipper_answers(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with running("backup", "ship", url, "--every", "1h") as shipper, pyesdb.open("data") as db:
        until(lambda: operations.backup_status(db).running)
        store = db.store("acme")
        with monkeypatch.context() as patch:
            patch.setattr(journals, "WAIT_S", 0.5)
            shipper.send_signal(signal.SIGSTOP)
            try:
                store.append("s", NewEvent("E", b"needle"))
                before = datetime.now(UTC)
                store.delete_stream("s")
                assert not store.scavenge().erased
            finally:
                shipper.send_signal(signal.SIGCONT)
        until(lambda: store.scavenge().erased)
        assert b"needle" not in journal_content(Path("data"))
        operations.restore_store(db, "acme", at=before, as_="before")
        assert texts_in(db.store("before")) == ["needle"]


def test_a_server_restores_before_it_serves_and_continues_the_backup(url: str) -> None:
    options = "--port", "0", "--insecure", "--backup-to", url, "--admin-token-file", "token"
    expected, tokens = list[str](), set[str]()
    for text in "abc":
        with running(*SERVE, *options) as process:
            assert process.stdout is not None
            address = json.loads(process.stdout.readline())["url"]
            tokens.add(token := Path("token").read_text().strip())
            with pyesdb.open(address.replace("//", f"//{token}@")) as db:
                assert texts_in(db.store("acme")) == expected
                db.store("acme").append("s", NewEvent("E", text.encode()))
        expected.append(text)
        shutil.rmtree("data")
    assert len(tokens) == 1


def test_a_server_starts_empty_beside_a_backup_only_if_it_is_told_to(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    shutil.rmtree("data")
    assert list_served("--backup-to", url, "--no-restore-if-empty") == set()
    monkeypatch.setenv("PYESDB_RESTORE_IF_EMPTY", "false")
    assert list_served("--backup-to", url) == set()
    assert list_served("--backup-to", url, "--restore-if-empty") == {"acme"}


def test_a_new_server_starts_and_restarts_with_an_empty_bucket(url: str, tmp_path: Path) -> None:
    shutil.rmtree("data")
    (bucket := tmp_path / "new-bucket").mkdir()
    for _ in range(2):
        assert list_served("--backup-to", bucket.as_uri()) == set()
