"""A cluster of real nodes that loses its logs."""

import json
import shutil
import subprocess
import sys
from collections.abc import Collection
from contextlib import closing
from signal import SIGCONT, SIGKILL, SIGSTOP
from typing import Any
from uuid import uuid4

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.cluster.nats.configuration import USER
from pyesdb.cluster.nats.connection import NatsConnection
from pyesdb.cluster.nats.process import find_server_pid
from pyesdb.cluster.nats.supervisor import stop_orphaned_server
from tests.support.cluster.monitoring import monitor_of, settings_of
from tests.support.cluster.serving import Cluster, Node
from tests.support.waiting import equals, until


def recover(url: str, *options: str) -> tuple[int, dict[str, Any]]:
    """Run the command; its documents, by store."""
    command = [sys.executable, "-m", "pyesdb.cli", "cluster", "recover", "--json", "--url", url]
    done = subprocess.run([*command, *options], stdout=subprocess.PIPE, check=False)
    found = [json.loads(line) for line in done.stdout.splitlines()]
    return done.returncode, {log["store"]: log for log in found if "store" in log}


class Shop:
    """A cluster with a store, whose logs get lost."""

    def __init__(self, cluster: Cluster, others: str = "bc") -> None:
        self.cluster = cluster
        self.nodes: dict[str, Node] = cluster.start()
        for number in range(5):
            self.append("a", number)
        for name in others:
            assert self.read(name) == [*range(5)]

    def append(self, name: str, data: object) -> None:
        with pyesdb.open(self.cluster.url(name), timeout=60) as db:
            db.create_store("shop", exist_ok=True).append("s", NewEvent("E", data))

    def append_in_vain(self) -> list[str]:
        """Append without a majority; returns the data if the error says that it may be stored."""
        data = str(uuid4())
        errors = pyesdb.LeaderUnavailable, pyesdb.DeadlineExceeded, pyesdb.OutcomeUnknown
        with pyesdb.open(self.cluster.url("a")) as db, pytest.raises(errors) as raised:
            db.store("shop").append("s", NewEvent("E", data), timeout=1)
        return [data] if raised.errisinstance(pyesdb.OutcomeUnknown) else []

    def read(self, name: str) -> list[Any]:
        with pyesdb.open(self.cluster.url(name), timeout=60) as db:
            found = db.store("shop").read("s", consistency="linearizable")
            return [event.json() for event in found]

    def lose(self, names: str, *parts: str) -> None:
        """Stop these nodes, and delete their directories, or a part of them."""
        for name in names:
            self.nodes[name].stop()
        for name in names:
            shutil.rmtree(self.cluster.folder.joinpath(name, *parts))

    def start(self, names: str) -> None:
        for name in names:
            self.nodes[name] = self.cluster.begin(name)

    def raise_catalog_term(self) -> None:
        """Hold more elections than restarts cause, so that this Raft history wins over another."""
        settings = settings_of(self.cluster.folder / "a")
        with closing(NatsConnection(settings.url, USER, settings.password)) as connection:
            connection.open(60)

            def step_down() -> bool:
                try:
                    connection.call(connection.ask("STREAM.LEADER.STEPDOWN.pyesdb-0"), 60)
                except pyesdb.Unavailable:
                    return False
                return True

            for _ in range(8):
                until(step_down)

    def group(self) -> dict[str, Any]:
        """The group of all log servers, as that of node a sees it."""
        return (monitor_of(self.cluster.folder / "a").ask("/jsz") or {}).get("meta_cluster") or {}

    def lose_one_log_after_the_other(self) -> None:
        """Node b loses its logs when c has a new log server, and its former one still counts.

        Nodes remove a former server within a second, so they are paused. Their log servers go on.
        """
        self.lose("c", "log")
        try:
            for name in "ab":
                self.nodes[name].process.send_signal(SIGSTOP)
            self.start("c")
            until(lambda: find_server_pid(self.cluster.folder / "c" / "log") is not None)
            self.nodes["c"].process.send_signal(SIGSTOP)
            until(lambda: equals(self.group().get("cluster_size"), 4))
            self.nodes["b"].stop(SIGKILL)
            stop_orphaned_server(self.cluster.folder / "b" / "log")
            shutil.rmtree(self.cluster.folder / "b" / "log")
            until(lambda: (group := self.group()) != {} and not group.get("leader"))
        finally:
            for node in self.nodes.values():
                node.process.send_signal(SIGCONT)
        self.start("b")

    def check(self, expected: list[Any], doubtful: Collection[str] = ()) -> None:
        """Every node takes events again, and all have the same ones."""
        for name in "abc":
            self.append(name, name)
        for name in "abc":
            found = [data for data in self.read(name) if data not in doubtful]
            assert found == [*expected, *"abc"]
        with pyesdb.open(self.cluster.url("a")) as db:
            assert "shop" in db.list_stores()
