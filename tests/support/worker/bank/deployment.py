"""Deploys the bank's releases, and calls them like clients behind a load balancer."""

import json
import os
import re
import subprocess
import sys
import threading
from collections import Counter
from concurrent.futures import Future
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from itertools import count
from pathlib import Path

from tests.support.versions.fixtures import ROOT, TODAY
from tests.support.worker.processes import Service, WorkerProcess, wait_for

PACKAGE = "tests.support.worker.bank"
WORKER = f"{PACKAGE}.work:worker"
STORES = "bank-a", "bank-b", "bank-c"


class WebProcess(Service):
    """Uvicorn with one release."""

    module = "uvicorn"

    def __init__(self, folder: Path, name: str, variables: dict[str, str]) -> None:
        super().__init__(folder, name)
        self.variables |= variables
        self.release = int(variables["BANK_RELEASE"])

    def _arguments(self) -> list[str]:
        return [f"{PACKAGE}.web:app", "--port", str(self.port), "--no-access-log"]

    def call(self, method: str, path: str) -> dict[str, int]:
        """Send a request, which must succeed at the first attempt."""
        with closing(HTTPConnection("127.0.0.1", self.port, timeout=90)) as connection:
            connection.request(method, path)
            response = connection.getresponse()
            assert response.status == 200, f"{self.name}: {method} {path}: {self.log[-3000:]}"
            return json.load(response)


class Traffic:
    """Sends bookings to the web processes in turn, and checks each answer against its own sums."""

    def __init__(self) -> None:
        self.webs: list[WebProcess] = []
        self.mutex = threading.Lock()
        """Held during a booking, so that a process is drained before it stops."""
        self.stopped = threading.Event()
        self.cents, self.bookings = Counter[tuple[str, str]](), Counter[tuple[str, str]]()
        self.receipts: set[str] = set()
        self.served = Counter[str]()

    def run(self) -> None:
        """Book until stopped. Each account alternates between the releases."""
        for number in count():
            if self.stopped.wait(0.15):
                return
            with self.mutex:
                self._book(number)

    def _book(self, number: int) -> None:
        writer, reader = (self.webs[(number + offset) % len(self.webs)] for offset in (0, 1))
        key = store_id, stream = STORES[number % 3], f"account-{number % 5}"
        is_withdrawal = writer.release >= 3 and self.served[writer.name] % 2
        route, euros = ("withdrawals", -1) if is_withdrawal else ("deposits", 2 + number % 7)
        answer = writer.call("POST", f"/{store_id}/{stream}/{route}?euros={abs(euros)}")
        self.cents[key] += 100 * euros
        self.bookings[key] += 1
        self.receipts.add(f"{store_id} {answer['position']} {100 * euros}")
        row = reader.call("GET", f"/{store_id}/{stream}?position={answer['position']}")
        assert answer["cents"] == row["cents"] == self.cents[key], (writer.name, reader.name)
        self.served[writer.name] += 1

    def wait_until_each_has_served(self, run: Future[None], bookings: int = 4) -> None:
        """Raises the error of a failed request."""
        goals = {web.name: self.served[web.name] + bookings for web in self.webs}
        wait_for(
            lambda: run.done() or all(self.served[name] >= goal for name, goal in goals.items()),
            lambda: f"{self.served} has not reached {goals}",
        )
        if run.done():
            run.result()


class Deployment:
    """The commands and processes of all releases, in one folder."""

    def __init__(self, folder: Path, variables: dict[str, str], stack: ExitStack) -> None:
        self.folder, self._variables, self._stack = folder, variables, stack
        self._numbers = count(1)

    def run(self, release: int, *arguments: str, exit_code: int = 0) -> None:
        """Run a module with the code of a release."""
        variables = {"BANK_RELEASE": str(release), "PYTHONPATH": f"{TODAY}{os.pathsep}{ROOT}"}
        done = subprocess.run(
            [sys.executable, "-m", *arguments], env=os.environ | self._variables | variables,
            cwd=self.folder, capture_output=True, text=True, check=False,
        )  # fmt: skip
        assert done.returncode == exit_code, done.stdout + done.stderr

    def check_types(self, release: int, exit_code: int = 0) -> None:
        """Read the stored events with the classes of a release."""
        types = f"{PACKAGE}.events:types"
        self.run(release, "pyesdb.cli", "check-types", types, exit_code=exit_code)

    def set_up_alembic(self, url: str) -> None:
        """Generate Alembic's files, and add the models and the manual's filter."""
        self.run(1, "alembic", "init", "--template", "async", "migrations")
        page = (ROOT / "docs/howto/projections.md").read_text("utf-8")
        [option] = re.findall(r"(include_name=.*)\)", page)
        models = f"from {PACKAGE}.work import Base\ntarget_metadata = Base.metadata"
        env = self.folder / "migrations/env.py"
        edit(env, "target_metadata = None", models)
        edit(env, "connection=connection,", f"connection=connection, {option},")
        edit(self.folder / "alembic.ini", "driver://user:pass@localhost/dbname", url)

    def autogenerate(self, release: int) -> Path:
        """Write a release's migration, and return its file."""
        self.run(release, "alembic", "revision", "--autogenerate", f"--rev-id=release{release}")
        [file] = self.folder.glob(f"migrations/versions/release{release}*.py")
        return file

    def start(self, release: int) -> tuple[WebProcess, WorkerProcess]:
        """Start a release's web process and worker."""
        variables, number = self._variables | {"BANK_RELEASE": str(release)}, next(self._numbers)
        web = WebProcess(self.folder, f"web-{number}-release-{release}", variables)
        worker = WorkerProcess(self.folder, f"worker-{number}-release-{release}", WORKER, variables)
        for process in web, worker:
            self._stack.callback(process.kill)
            process.begin()
        for process in web, worker:
            process.wait_until_ready()
        return web, worker


def edit(file: Path, old: str, new: str) -> None:
    """Replace the first occurrence of a text, which must exist."""
    text = file.read_text("utf-8")
    assert old in text, text
    file.write_text(text.replace(old, new, 1), "utf-8")
