"""A directory, a server or three nodes, each with a continuous backup and a running worker."""

import shutil
import signal
from abc import ABC, abstractmethod
from contextlib import ExitStack
from pathlib import Path
from random import Random

import pyesdb
from pyesdb import encryption, operations
from tests.support.cluster.fixtures import SECRET
from tests.support.cluster.serving import Cluster, Node, stop_together, wait_until_healthy
from tests.support.worker.processes import ServerProcess, Service, WorkerProcess, to_url
from tests.support.worker.seeded.erasures.application import MAIN, PREFIX
from tests.support.worker.seeded.losses.server import wait_until_shipped

TIMEOUT_S = 120


class Site(ABC):
    db: pyesdb.Database
    """An administrator's connection. A lost disk replaces it."""
    directories: list[Path]

    def __init__(self, folder: Path, url: str, *, is_encrypted: bool) -> None:
        self.folder = folder
        self.url = url
        self.is_encrypted = is_encrypted
        self.config = folder / "pyesdb.toml"
        self.stack = ExitStack()
        settings = 'backup_round = "0.2s"\n'
        if is_encrypted:
            key = folder / "key"
            key.touch(mode=0o600)
            key.write_text(encryption.new_key())
            settings += f'[encryption]\nkey_file = "{key}"\nrequired = true\n'
        self.config.write_text(settings)

    def start(self) -> None:
        """The caller closes `stack`."""
        self._start()
        self.stack.callback(lambda: self.db.close())  # noqa: PLW0108
        self.worker = WorkerProcess(self.folder, "worker", MAIN, self._to_worker_variables())
        self.stack.callback(self.worker.kill)
        self.worker.start()

    def wait_until_shipped(self) -> None:
        wait_until_shipped(self.db, self.directories)

    @abstractmethod
    def _start(self) -> None: ...

    @abstractmethod
    def _to_worker_variables(self) -> dict[str, str]: ...

    @abstractmethod
    def kill_and_restart(self, random: Random) -> None:
        """Kill one of the database's processes, and wait until it works again."""

    @abstractmethod
    def lose_disks(self) -> None:
        """Kill the database, delete its directories, and recover as the manual says."""


class _Shipper(Service):
    url: str

    def _arguments(self) -> list[str]:
        return ["backup", "ship", self.url, "--data", "data", "--config", "pyesdb.toml"]


class DirectorySite(Site):
    """This process, the worker and a shipper share the directory."""

    def _start(self) -> None:
        self.directories = [self.folder / "data"]
        self._shipper = _Shipper(self.folder, "shipper")
        self._shipper.url = self.url
        self.stack.callback(self._shipper.kill)
        self.db = pyesdb.open(self.directories[0], config=self.config, timeout=TIMEOUT_S)
        self._shipper.begin()

    def _to_worker_variables(self) -> dict[str, str]:
        return {"PYESDB_DATA_DIR": "data", "PYESDB_CONFIG": str(self.config)}

    def wait_until_shipped(self) -> None:
        try:
            super().wait_until_shipped()
        finally:
            self._shipper.check_running()  # its log explains a failed wait

    def kill_and_restart(self, random: Random) -> None:
        del random
        self._shipper.check_running()
        self._shipper.kill()
        self._shipper.begin()

    def lose_disks(self) -> None:
        self._shipper.kill()
        self.worker.kill()
        self.db.close()
        shutil.rmtree(self.directories[0])
        self.db = pyesdb.open(self.directories[0], config=self.config, timeout=TIMEOUT_S)
        operations.restore_if_empty(self.db, self.url)
        self._shipper.begin()
        self.worker.start()


class _RemoteSite(Site):
    """The worker outlives a lost disk, because the backup has its token."""

    ports: list[int]

    def _to_worker_variables(self) -> dict[str, str]:
        token = operations.add_token(self.db, "work", stores=[f"{PREFIX}*"], may=["read", "write"])
        return {"PYESDB_URL": to_url(self.ports), "PYESDB_TOKEN": token}


class _Server(ServerProcess):
    url: str

    def _arguments(self) -> list[str]:
        backup = "--backup-to", self.url, "--restore-if-empty"
        files = "--config", "pyesdb.toml", "--admin-token-file", "admin-token"
        return [*super()._arguments(), *backup, *files]


class ServerSite(_RemoteSite):
    def _start(self) -> None:
        self.directories = [self.folder / "data"]
        self._server = _Server(self.folder, "server")
        self._server.url = self.url
        self.ports = [self._server.port]
        self.stack.callback(self._server.kill)
        self._server.start()
        self._connect()

    def _connect(self) -> None:
        token = (self.folder / "admin-token").read_text().strip()
        self.db = pyesdb.open(to_url(self.ports, token), timeout=TIMEOUT_S)

    def kill_and_restart(self, random: Random) -> None:
        del random
        self._server.kill()
        self._server.start()

    def lose_disks(self) -> None:
        self._server.kill()
        self.db.close()
        shutil.rmtree(self.directories[0])
        self._server.start()
        self._connect()


class ClusterSite(_RemoteSite):
    def _start(self) -> None:
        self._cluster = Cluster(self.folder, "--config", str(self.config), "--backup-to", self.url)
        self.stack.callback(self._cluster.stop)
        self.directories = [self.folder / name for name in self._cluster.members]
        self.ports = [member.port for member in self._cluster.members.values()]
        self._nodes: dict[str, Node] = {}
        self._start_nodes(*self._cluster.members)
        self.db = pyesdb.open(to_url(self.ports, SECRET), timeout=TIMEOUT_S)

    def _start_nodes(self, *names: str) -> None:
        for name in names:
            self._nodes[name] = self._cluster.begin(name)
        for name in names:
            self._nodes[name].wait_until_ready()
        wait_until_healthy(to_url(self.ports, SECRET))

    def kill_and_restart(self, random: Random) -> None:
        name = random.choice(list(self._nodes))
        self._nodes[name].stop(signal.SIGKILL)
        self._start_nodes(name)

    def lose_disks(self) -> None:
        stop_together(self._nodes.values(), signal.SIGKILL)
        self.db.close()
        self._cluster.stop()
        for directory in self.directories:
            shutil.rmtree(directory)
        self._start_nodes(*self._cluster.members)
        self.db = pyesdb.open(to_url(self.ports, SECRET), timeout=TIMEOUT_S)
        assert not operations.restore_database(self.db, self.url, config=self.config).errors
