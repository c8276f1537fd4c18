"""Runs examples/booking as its page says, and uses it over HTTP."""

import os
import re
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from tests.support.programs import library
from tests.support.server.serve_command import COMMAND
from tests.support.waiting import until

EXAMPLES = Path(__file__).parents[3] / "examples"
FULL = "The course and its waiting list are full."


def environment(**variables: str) -> dict[str, str]:
    inherited = {name: text for name, text in os.environ.items() if not name.startswith("PYESDB_")}
    return {**inherited, "PYTHONPATH": str(EXAMPLES), **variables}


class Booking:
    """The example's processes in `folder`: a web process for each of the targets, and a worker."""

    def __init__(self, folder: Path, targets: list[dict[str, str]], stack: ExitStack) -> None:
        library("fastapi")
        self._folder, self._targets, self._stack = folder, targets, stack
        uvicorn = [sys.executable, "-m", "uvicorn", "booking.web:app", "--port", "0"]
        uvicorn += ["--no-access-log", "--timeout-keep-alive", "600"]
        webs = [self._start(uvicorn, f"web-{n}", target) for n, target in enumerate(targets)]
        self.webs = [self._client(web, f"web-{n}") for n, web in enumerate(webs)]

    def _start(self, command: list[str], log: str, variables: dict[str, str]) -> Any:
        with (self._folder / log).open("a") as output:
            process = subprocess.Popen(
                command,
                cwd=self._folder,
                env=environment(**variables),
                stdout=output,
                stderr=output,
            )
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process

    def _client(self, process: Any, log: str) -> Any:
        until(lambda: "running on" in self.output(log) or process.poll() is not None)
        found = re.search(r"http://127\.0\.0\.1:\d+", self.output(log))
        assert found, self.output(log)
        client = library("httpx").Client(base_url=f"{found[0]}/halls", timeout=100, trust_env=False)
        return self._stack.enter_context(client)

    def output(self, log: str = "worker") -> str:
        return (self._folder / log).read_text()

    @contextmanager
    def worker(
        self, seconds_to_pay: float, log: str = "worker", **variables: str
    ) -> Iterator[None]:
        variables = {
            **self._targets[-1],
            "BOOKING_SECONDS_TO_PAY": str(seconds_to_pay),
            **variables,
        }
        process = self._start([*COMMAND, "work", "booking.worker:worker"], log, variables)
        yield
        process.terminate()
        assert process.wait() == 0, self.output(log)

    def rebuild(self, name: str, **variables: str) -> None:
        command = [*COMMAND, "work", "booking.worker:worker", "--rebuild", name]
        process = self._start(command, "rebuild", {**self._targets[-1], **variables})
        assert process.wait() == 0, self.output("rebuild")

    def call(self, method: str, path: str, web: int = 0, **body: object) -> Any:
        answer = self.webs[web % len(self.webs)].request(method, path, json=body or None)
        assert answer.is_success, answer.text
        return answer.json() if answer.content else None

    def open_hall(self, hall: str, places: int, waiting_places: int) -> None:
        self.call("PUT", f"/{hall}")
        self.call("PUT", f"/{hall}/courses/lead", places=places, waiting_places=waiting_places)

    def register(self, hall: str, name: str, web: int = 0) -> str:
        details = {"name": name, "email": f"{name}@example.org"}
        return self.call("POST", f"/{hall}/customers", web, **details)["customer"]

    def free_places(self, hall: str, position: int) -> Any:
        """The page answers 503 if the worker needs more than five seconds, as on a busy machine."""
        while (page := self.webs[0].get(f"/{hall}/places?position={position}")).status_code == 503:
            pass
        return page.json()


def check_the_life_of_a_booking(booking: Booking) -> bool:
    """Book, pay, miss a deadline, and erase a customer. Returns the erasure's `erased`."""
    booking.open_hall("bern", places=2, waiting_places=1)
    ada, bob, eve = (booking.register("bern", name) for name in ("ada", "bob", "eve"))
    webhook = {"course": "lead", "customer": ada, "payment": "in-time"}
    booking.call("PUT", f"/bern/courses/lead/bookings/{ada}")
    for _ in range(2):
        booking.call("POST", "/bern/payments", **webhook)
    for customer, status in (bob, "reserved"), (eve, "waiting"):
        assert booking.call("PUT", f"/bern/courses/lead/bookings/{customer}")["status"] == status

    with booking.worker(seconds_to_pay=1):
        until(lambda: "eve@example.org: Your reservation for lead has expired" in booking.output())
        for _ in range(2):
            booking.call("POST", "/bern/payments", course="lead", customer=bob, payment="late")
        until(lambda: "refund of late" in booking.output())
        later = booking.call("PUT", "/bern/courses/boulder", places=5, waiting_places=0)
        assert booking.free_places("bern", later["position"]) == {"boulder": 5, "lead": 1}
        until(lambda: "ada@example.org: Thank you" in booking.output())
        erased = booking.call("DELETE", f"/bern/customers/{ada}")["erased"]
    assert "ada@example.org: Your reservation" not in booking.output()
    assert len(set(re.findall("refund of .*", booking.output()))) == 1
    assert booking.webs[0].put(f"/bern/courses/boulder/bookings/{ada}").status_code == 404
    return erased


def check_twenty_callers_and_200_places(booking: Booking) -> None:
    with booking.worker(seconds_to_pay=3600), ThreadPoolExecutor(20) as callers:
        booking.open_hall("basel", places=200, waiting_places=10)

        def book(number: int) -> Any:
            customer = booking.register("basel", f"climber-{number}", number + 1)  # on another node
            web = booking.webs[number % len(booking.webs)]
            return web.put(f"/basel/courses/lead/bookings/{customer}").json()

        answers = list(callers.map(book, range(230)))
        outcomes = Counter(answer.get("status") or answer["detail"] for answer in answers)
        assert outcomes == {"reserved": 200, "waiting": 10, FULL: 20}, outcomes
        last = max(answer.get("position", 0) for answer in answers)
        assert booking.free_places("basel", last) == {"lead": 0}
