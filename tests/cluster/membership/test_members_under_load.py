"""A cluster on several machines grows and shrinks by its commands, while clients append."""

import json
import os
import shutil
import subprocess
import threading
import time
from collections.abc import Generator
from contextlib import contextmanager
from itertools import count
from math import inf
from pathlib import Path
from signal import SIGKILL
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, StreamState
from pyesdb.cluster.nats.process import find_server_pid
from tests.support.chaos.history import Write, check_events
from tests.support.chaos.load import as_event
from tests.support.cluster.network import Network, network_of
from tests.support.cluster.stalls import Span, watching_stalls, without_stalls
from tests.support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("program"), pytest.mark.timeout(1200)]

ADMINISTRATOR = "z"
STORES = [f"shop-{number}" for number in range(8)]
APPEND_MAX_S = 2.0
WAIT_MAX_S = 120.0
"""The timeout of an append, which may wait while one node grows to three."""


class Operator:
    """Runs the commands, and copies each node's folder to its machine."""

    def __init__(self, network: Network, folder: Path) -> None:
        self._network, self._folder = network, folder
        self._nodes: dict[str, subprocess.Popen[bytes]] = {}
        self._variables: dict[str, str] = {}

    def run(self, *words: str) -> Any:
        output = self._network.run(ADMINISTRATOR, ["pyesdb", *words, "--json"], self._variables)
        return json.loads(output)

    def init(self, name: str) -> None:
        result = self.run("cluster", "init", "shop", "--nodes", self._entry(name))
        self._variables = {"PYESDB_URL": result["url"], "PYESDB_TOKEN_FILE": result["token_file"]}
        self._start(name)
        self.wait_until_well()

    def url(self, names: str) -> str:
        """An address with these machines, whose nodes need not exist yet."""
        hosts = ",".join(map(self._network.machines.host, names))
        token = (self._folder / self._variables["PYESDB_TOKEN_FILE"]).read_text().strip()
        return f"pyesdb://{token}@{hosts}?tls_ca={self._folder / 'shop' / 'ca.pem'}"

    def add(self, names: str) -> None:
        words = ["cluster", "add", *map(self._entry, names), "--folder", "shop"]
        self.run(*words)
        for name in names:
            self._start(name)
        self.run(*words, "--wait")
        self._variables["PYESDB_URL"] = self.url("".join(self._nodes))

    def remove(self, names: str) -> None:
        self.run("cluster", "remove", *names, "--folder", "shop", "--yes")
        for name in self._nodes.keys() & names:
            said = self._network.wait_for_exit(self._nodes.pop(name), 2)
            assert f"Node {name} was removed from the cluster" in said

    def kill(self, name: str) -> None:
        """As if the machine had lost its power."""
        _, server = self.pids()[name]
        assert server is not None
        self._network.machines.cut_off(name)
        node = self._nodes.pop(name)
        node.kill()
        os.kill(server, SIGKILL)
        self._network.wait_for_exit(node, -SIGKILL)

    def wait_until_well(self) -> None:
        self._network.repeat(ADMINISTRATOR, ["pyesdb", "cluster", "status"], self._variables)

    def pids(self) -> dict[str, tuple[int, int | None]]:
        """The process of each running node, and that of its nats-server."""
        self._network.check_running()
        return {
            name: (node.pid, find_server_pid(self._machine(name) / "data" / "log"))
            for name, node in self._nodes.items()
        }

    def _entry(self, name: str) -> str:
        return f"{name}={self._network.machines.host(name)}"

    def _machine(self, name: str) -> Path:
        return self._folder / f"machine-{name}"

    def _start(self, name: str) -> None:
        shutil.copytree(self._folder / "shop" / name, self._machine(name))
        command = ["pyesdb", "serve", "--config", self._machine(name) / "pyesdb.toml"]
        self._nodes[name] = self._network.start(name, command)


class Writers:
    """A client for each store, which appends with an expected version and repeats no call."""

    def __init__(self, operator: Operator, machines: str) -> None:
        self.writes: list[Write] = []
        self._errors: list[Exception] = []
        self._stopped = threading.Event()
        self._threads: list[threading.Thread] = []
        for number, store in enumerate(STORES):
            turn = number % len(machines)
            url = operator.url(machines[turn:] + machines[:turn])
            self._threads.append(threading.Thread(target=self._append, args=(url, store)))

    @contextmanager
    def running(self) -> Generator[None]:
        for thread in self._threads:
            thread.start()
        try:
            self.wait_for_appends()
            yield
        finally:
            self._stopped.set()
            for thread in self._threads:
                thread.join()
        assert not self._errors

    def wait_for_appends(self) -> None:
        """Wait until each store has taken ten more appends. Fails if an append has failed."""
        before = len(self.writes)

        def have_appended() -> bool:
            assert not self._errors
            stores = [write.store for write in self.writes[before:]]
            return min(map(stores.count, STORES)) >= 10

        until(have_appended)

    def _append(self, url: str, name: str) -> None:
        try:
            with pyesdb.open(url, timeout=WAIT_MAX_S) as db:
                store = db.create_store(name)
                for version in count():
                    if self._stopped.wait(0.1):
                        return
                    id_, begin = f"{name}-{version}", time.monotonic()
                    expected = version - 1 if version else StreamState.NO_STREAM
                    done = store.append("s", NewEvent("E", {"id": id_}), expected=expected)
                    assert done.position is not None
                    times = begin, time.monotonic()
                    self.writes.append(
                        Write(name, "s", id_, *times, "stored", version, done.position)
                    )
        except Exception as error:  # noqa: BLE001  (raised by the test's thread)
            self._errors.append(error)


class Phases:
    """Checks each change. It collects slow appends, so that one run reports all phases."""

    def __init__(self, operator: Operator, writers: Writers, stalls: list[Span]) -> None:
        self._operator, self._writers, self._stalls = operator, writers, stalls
        self.too_slow: list[str] = []

    @contextmanager
    def changing(
        self, title: str, members: str, *, untouched: str, append_max_s: float = APPEND_MAX_S
    ) -> Generator[None]:
        """After the block, the cluster has `members`, and no process of `untouched` is new."""
        operator, before, began = self._operator, self._operator.pids(), time.monotonic()
        yield
        operator.wait_until_well()
        self._writers.wait_for_appends()
        status = operator.run("cluster", "status")
        assert [node["node"] for node in status["nodes"]] == list(members)
        assert {name for store in status["stores"] for name in store["hosts"]} == set(members)
        after = operator.pids()
        assert [after[name] for name in untouched] == [before[name] for name in untouched]
        spans = [(write.begin, write.end) for write in self._writers.writes if write.end > began]
        longest = max([without_stalls(*span, self._stalls) for span in spans])
        begin, end = max(spans, key=lambda span: span[1] - span[0])
        at = time.strftime("%X", time.localtime(time.time() - time.monotonic() + begin))
        report = (
            f"{title}: {time.monotonic() - began:.0f} s, {len(spans)} appends, the longest took "
            f"{end - begin:.2f} s from {at}, or {longest:.2f} s without the machine's stalls; "
            f"load average {os.getloadavg()[0]:.1f}"
        )
        print(report)
        if longest > append_max_s:
            self.too_slow.append(report)


@pytest.mark.timed
def test_a_cluster_grows_shrinks_and_replaces_a_dead_node(tmp_path: Path) -> None:
    with network_of(f"abcdef{ADMINISTRATOR}", tmp_path) as network:
        operator = Operator(network, tmp_path)
        operator.init("a")
        writers = Writers(operator, "abcdef")
        with watching_stalls(tmp_path) as stalls, writers.running():
            phases = Phases(operator, writers, stalls)
            with phases.changing("one to three", "abc", untouched="", append_max_s=inf):
                operator.add("bc")
            with phases.changing("three to five", "abcde", untouched="abc"):
                operator.add("de")
            with phases.changing("five to three", "bce", untouched="bce"):
                operator.remove("ad")  # the first node, and a new one
            with phases.changing("a dead node replaced", "cef", untouched="ce", append_max_s=inf):
                operator.kill("b")
                operator.add("f")
                operator.remove("b")
        for name in "cef":
            with pyesdb.open(operator.url(name), timeout=60) as db:
                for store in STORES:
                    events = db.store(store).read_all(consistency="linearizable")
                    check_events(store, writers.writes, list(map(as_event, events)))
    assert not phases.too_slow
