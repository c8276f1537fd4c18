"""Measures the machine's stalls, so that a test does not blame the product."""

import os
import threading
import time
from collections.abc import Generator, Iterable
from contextlib import contextmanager
from pathlib import Path

_EVERY_S = 0.02
STALL_S = 0.25
"""A pause of 20 ms and the sync of one byte take longer than this only in a stall."""

Span = tuple[float, float]
"""A begin and an end, from `time.monotonic()`."""


@contextmanager
def watching_stalls(folder: Path) -> Generator[list[Span]]:
    """Collect the times in which an idle thread got no processor, or could not sync to `folder`."""
    stalls: list[Span] = []
    stopped = threading.Event()

    def watch() -> None:
        with (folder / "stall-probe").open("wb", 0) as file:
            begin = time.monotonic()
            while not stopped.wait(_EVERY_S):
                os.pwrite(file.fileno(), b"x", 0)
                os.fsync(file.fileno())
                if (end := time.monotonic()) - begin > STALL_S:
                    stalls.append((begin, end))
                begin = end

    thread = threading.Thread(target=watch, name="stalls")
    thread.start()
    try:
        yield stalls
    finally:
        stopped.set()
        thread.join()


def without_stalls(begin: float, end: float, stalls: Iterable[Span]) -> float:
    """The seconds from `begin` to `end` in which the machine did not stall."""
    return end - begin - sum([max(0, min(end, to) - max(begin, since)) for since, to in stalls])
