"""Checks that no server shows an erased address in the error of a projection."""

import threading
from collections.abc import Callable
from typing import Any

from pyesdb import NewEvent
from tests.support.waiting import equals, reaches, until
from tests.support.worker.harness import Harness

ADDRESS = "ada@example.org"
FIELDS: Any = [{"type": "Bad", "person": "id", "personal": {"email": "erased"}}]


def check_erased_error(harness: Harness, store: Any, read_errors: Callable[[], set[str]]) -> None:
    """Erase a person during a failing attempt. `read_errors` returns what the servers show."""
    store.append("invoice-1", NewEvent("Bad", {"id": "c1", "email": ADDRESS}))
    worker = harness.worker(prefix=store.id)
    counts = harness.projection()
    attempts: list[str] = []
    may_fail = threading.Semaphore()

    @counts.on("Bad")
    def fail(_tx: Any, event: Any) -> None:
        attempts.append(event.json()["email"])
        may_fail.acquire()
        raise (OSError if len(attempts) == 2 else ValueError)(attempts[-1])

    def shows(expected: str) -> bool:
        errors = read_errors()
        assert not any(ADDRESS in error for error in errors)
        return equals(errors, {expected})

    worker.projection(counts, into=harness.into)
    with harness.running(worker):
        try:
            until(lambda: equals(read_errors(), {f"ValueError: {ADDRESS}"}))
            until(lambda: reaches(len(attempts), 2))
            store.erase_person("c1", fields=FIELDS, reason="request")
            assert read_errors() == {"ValueError"}
            may_fail.release()  # this attempt has read the event before the erasure
            until(lambda: shows("OSError"))
        finally:
            may_fail.release(1000)
        until(lambda: shows("ValueError: erased"))
