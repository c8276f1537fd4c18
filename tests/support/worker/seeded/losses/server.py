"""A server with continuous backup and access tokens, whose disk can be lost."""

import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import msgspec

import pyesdb
from pyesdb import operations
from pyesdb.engine.shipping.report import FILE_NAME, Report
from pyesdb.runtime.telemetry.clock import now_us
from tests.support.worker.processes import ServerProcess, WorkerProcess, to_url, wait_for
from tests.support.worker.seeded.losses.application import PREFIX

MAIN = "tests.support.worker.seeded.losses.main:worker"


def wait_until_shipped(db: pyesdb.Database, directories: Sequence[Path]) -> None:
    """Wait until the bucket has a base of each store, and all changes of these nodes so far."""
    now = now_us()

    def is_complete(directory: Path) -> bool:
        path = directory / FILE_NAME
        if not path.exists():
            return False
        return msgspec.json.decode(path.read_bytes(), type=Report).complete_until > now

    def is_shipped() -> bool:
        if not all(map(is_complete, directories)):
            return False
        windows = operations.backup_windows(db)
        based = {window.store_id for window in windows if window.since and not window.removed}
        return based.issuperset(db.list_stores())

    wait_for(is_shipped, lambda: f"not shipped: {operations.backup_status(db)}")


class BackedUpServer(ServerProcess):
    """`db` is an administrator's connection, which each start opens again."""

    db: pyesdb.Database

    def __init__(self, folder: Path) -> None:
        super().__init__(folder, "server")
        self.data, self._bucket = folder / "data", folder / "bucket"
        self._bucket.mkdir()
        self.variables["PYESDB_BACKUP_ROUND"] = "0.2s"
        self._worker_token = ""

    def _arguments(self) -> list[str]:
        backup = "--backup-to", self._bucket.as_uri(), "--restore-if-empty"
        return [*super()._arguments(), *backup, "--admin-token-file", "admin-token"]

    def start(self) -> None:
        super().start()
        token = (self.folder / "admin-token").read_text().strip()
        self.db = pyesdb.open(to_url([self.port], token), timeout=120)

    def kill(self) -> None:
        if hasattr(self, "db"):
            self.db.close()
        super().kill()

    def new_worker(self, half: str, postgres_url: str) -> WorkerProcess:
        """Return a worker that is not yet started. All workers have one token."""
        self._worker_token = self._worker_token or operations.add_token(
            self.db, "workers", stores=[f"{PREFIX}*"], may=["read", "write"]
        )
        variables = {"PYESDB_URL": to_url([self.port]), "PYESDB_TOKEN": self._worker_token}
        variables |= {"POSTGRES_URL": postgres_url, "HALF": half}
        return WorkerProcess(self.folder, half, MAIN, variables)

    def wait_until_shipped(self) -> None:
        wait_until_shipped(self.db, [self.data])

    @contextmanager
    def losing_disk(self) -> Iterator[None]:
        """The bucket is down during the block. Then the server starts on an empty disk."""
        self.wait_until_shipped()
        aside = self._bucket.rename(self.folder / "bucket-aside")
        self._bucket.touch()
        yield
        self.kill()
        shutil.rmtree(self.data)
        self._bucket.unlink()
        aside.rename(self._bucket)
        self.start()
