"""`pyesdb cluster dev`: a cluster of real nodes on this machine."""

import json
import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.cluster.dev import LocalCluster
from pyesdb.cluster.nats.process import find_server_pid
from tests.support.cli.fixtures import run_here
from tests.support.waiting import until

Running = tuple["subprocess.Popen[str]", dict[str, Any], str]


@contextmanager
def running(folder: Path) -> Iterator[Running]:
    """The command as a process, its nodes by name, and the address of the cluster."""
    command = [sys.executable, "-m", "pyesdb.cli", "cluster", "dev", "--data", str(folder)]
    with subprocess.Popen(
        [*command, "--json"], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as process:
        try:
            assert process.stdout is not None
            nodes = [json.loads(process.stdout.readline()) for _ in range(3)]
            url = json.loads(process.stdout.readline())["url"]
            yield process, {node["name"]: node for node in nodes}, url
        finally:
            process.terminate()


def types(url: str) -> list[str]:
    """The events that a node has."""
    with pyesdb.open(url) as db:
        return [event.type for event in db.store("shop").read("s")]


@pytest.mark.long
@pytest.mark.usefixtures("program")
@pytest.mark.timeout(240)
def test_nodes_can_be_killed_and_started_again(tmp_path: Path) -> None:
    folder = tmp_path / "cluster"
    with running(folder) as (process, nodes, url):
        assert url == "pyesdb://" + ",".join(
            node["url"].removeprefix("pyesdb://") for node in nodes.values()
        )
        with pyesdb.open(nodes["a"]["url"], timeout=60) as db:
            db.create_store("shop", timeout=60).append("s", NewEvent("First"))
            os.kill(nodes["b"]["pid"], signal.SIGKILL)
            assert process.stderr is not None
            farewell = json.loads(process.stderr.readline())["message"]
            assert "node b was ended by SIGKILL" in farewell
            db.store("shop").append("s", NewEvent("Second"))
        again = shlex.split(farewell.partition("to start it again: ")[2])
        with subprocess.Popen(again, stdout=subprocess.PIPE) as node:
            assert node.stdout is not None
            assert b"serving" in node.stdout.readline()
            until(lambda: len(types(nodes["b"]["url"])) >= 2)
            assert types(nodes["b"]["url"]) == ["First", "Second"]
            node.terminate()
            assert node.wait(60) == 0
        # after the restart it is read at once, when it cannot catch up yet
        until(lambda: len(types(nodes["c"]["url"])) >= 2)
        assert types(nodes["c"]["url"]) == ["First", "Second"]
        process.terminate()
        assert process.wait(90) == 0
    assert [find_server_pid(folder / name / "log") for name in nodes] == [None] * 3

    with running(folder) as (process, _, same):
        assert same == url
        assert types(nodes["c"]["url"]) == ["First", "Second"]
        process.send_signal(signal.SIGINT)
        assert process.wait(90) == 0


def test_two_nodes_are_refused(tmp_path: Path) -> None:
    answer = run_here("cluster", "dev", "--nodes", "2", "--data", str(tmp_path / "cluster"))
    assert answer.code == 2
    assert "A cluster of 2 nodes stops as soon as one of them fails" in answer.err
    assert not (tmp_path / "cluster").exists()


def test_a_directory_with_other_files_is_refused(tmp_path: Path) -> None:
    (tmp_path / "thesis.tex").touch()
    answer = run_here("cluster", "dev", "--data", str(tmp_path))
    assert answer.code == 2
    assert "has other files and no local cluster" in answer.err


def test_without_nats_server_no_node_starts_and_the_error_says_how_to_get_it(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr("shutil.which", lambda *_, **__: None)
    monkeypatch.setattr("signal.signal", lambda *_: None)  # the command runs in this process
    answer = run_here("cluster", "dev", "--data", str(tmp_path), "--json")
    assert answer.code == 2
    message = json.loads(answer.err)["message"]
    assert message.startswith("A cluster needs the program nats-server")
    assert "`apt install nats-server`" in message
    assert message.endswith("set PYESDB_NATS_SERVER to its path. See docs/reference/errors.md.")
    assert list(tmp_path.glob("*.log")) == []


@pytest.mark.slow
@pytest.mark.usefixtures("program")
def test_the_error_of_a_node_that_does_not_start_is_shown_as_text(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("PYESDB_DURABILITY", "never")
    cluster = LocalCluster(tmp_path, 1)
    try:
        with pytest.raises(pyesdb.Fault, match=r"(?i)^node a did not start: [^{]*durability"):
            cluster.start()
    finally:
        cluster.stop()


def test_the_directory_is_required(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """PYESDB_DATA_DIR is a database, not a directory for nodes."""
    monkeypatch.setenv("PYESDB_DATA_DIR", str(tmp_path))
    answer = run_here("cluster", "dev")
    assert (answer.code, "--data is missing" in answer.err) == (2, True)


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ("--cluster shop --node a", "needs --nodes LIST and --cluster-secret-file FILE"),
        ("--node a", "needs --cluster NAME and --nodes LIST and"),
        ("--cluster shop --node a --nodes a=h --cluster-secret-file no", "cannot be read"),
        ("--cluster shop --node b --nodes a=h --cluster-secret-file long", "'b' is not one of"),
        ("--cluster shop --node a --nodes a=h --cluster-secret-file short", "has 5 characters"),
        ("--cluster shop --node a --nodes a=10.0.0.1 --cluster-secret-file long", "without TLS"),
    ],
)
def test_inconsistent_node_options_are_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, options: str, said: str
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("PYESDB_CLUSTER_SECRET_FILE", raising=False)
    Path("long").write_text("a secret of sixteen characters\n")
    Path("short").write_text("short\n")
    answer = run_here("serve", "--data", "data", *options.split())
    assert answer.code == 2
    assert said in answer.err
    assert not Path("data").exists()


def test_a_node_without_a_directory_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("PYESDB_DATA_DIR", raising=False)
    secret = tmp_path / "secret"
    secret.write_text("a secret of sixteen characters\n")
    monkeypatch.setenv("PYESDB_CLUSTER_SECRET_FILE", str(secret))
    answer = run_here("serve", "--cluster", "shop", "--node", "a", "--nodes", "a=127.0.0.1:1:2")
    assert (answer.code, "--data is missing" in answer.err) == (2, True)
