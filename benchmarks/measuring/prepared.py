"""Filled stores, each made once in a run, when the first row asks for it, and kept for the others.

What must never happen here: a store that is counted as filled and is not.
"""

import fcntl
import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any

import pyesdb
from benchmarks.measuring.sides import Missing, Opener
from benchmarks.measuring.work import BODIES, EVENTS_PER_STREAM, Body, stream_name
from pyesdb.engine.sqlite.formats import FORMAT

AT_ONCE = 1000
"""Events per call. More would help us and harm UmaDB, whose list of free pages grows by it."""
ROOM = 1000
"""Bytes on the disk that an event may take while a store is filled, everyone's log included."""
_NOTE = "filled.json"
_CREATE = """
import sys, pyesdb
with pyesdb.open(sys.argv[1], config={"max_open_stores": 100}) as db:
    for number in range(*map(int, sys.argv[2:])):
        db.create_store(f"tenant-{number}", idle_close_after=86_400)
"""
Batch = list[tuple[str, int, Sequence[Body]]]
Layout = Callable[[int], Iterator[Batch]]


def many_streams(events: int) -> Iterator[Batch]:
    """Streams of ten events, the first half written together, and the second half apart."""
    streams = events // EVENTS_PER_STREAM
    half, per_batch = streams // 2, AT_ONCE // EVENTS_PER_STREAM
    for start in range(0, half, per_batch):
        yield [
            (stream_name(number), 0, BODIES[number % 990 : number % 990 + EVENTS_PER_STREAM])
            for number in range(start, min(start + per_batch, half))
        ]
    for start in range(half, streams, AT_ONCE):
        for version in range(EVENTS_PER_STREAM):
            yield [
                (stream_name(number), version, [BODIES[number % 1000]])
                for number in range(start, min(start + AT_ONCE, streams))
            ]


def disk_bytes(folder: Path) -> int:
    """What the files below take on the disk."""
    found = (path.stat() for path in folder.rglob("*") if path.is_file() and path.name != _NOTE)
    return sum(status.st_blocks * 512 for status in found)


def _check_room(place: Path, events: int) -> None:
    need, free = events * ROOM, shutil.disk_usage(place).free
    if need > free:
        raise Missing(
            f"a store of {events:,} events needs {need / 1e9:.1f} GB in the scratch directory "
            f"while it is filled, and {free / 1e9:.1f} GB are free: see --scratch"
        )


def filled(
    place: Path, name: str, opener: Callable[[Path], Any], events: int, layout: Layout
) -> tuple[Path, int]:
    """The folder of a store of that name, to be given to `opener`, and its bytes when new."""
    folder = place / f"{name}-{events}"
    note = folder / _NOTE
    if not note.exists():
        place.mkdir(parents=True, exist_ok=True)
        _check_room(place, events)
        folder.mkdir()
        try:
            with opener(folder) as side:
                _fill(side, events, layout)
        except Exception:
            shutil.rmtree(folder)  # a later row may ask for the same store
            raise
        note.write_text(json.dumps(disk_bytes(folder)))
    return folder, json.loads(note.read_text())


def tenants(place: Path, count: int) -> Path:
    """A directory with empty stores that stay open while they are idle.

    The measured tree creates them. A migration would make each store compile its statements again
    during the rounds, which use one of 2,000 stores only a few times.
    """
    place.mkdir(parents=True, exist_ok=True)
    directory = place / f"tenants-{count}-format-{FORMAT}"
    step = os.cpu_count() or 1
    with directory.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # contestants start at the same time
        if directory.exists():
            return directory
        with tempfile.TemporaryDirectory(dir=place) as staging:
            source = Path(pyesdb.__file__).parents[1]
            command = [sys.executable, "-c", _CREATE, data := Path(staging, "data")]
            environment = {**os.environ, "PYTHONPATH": str(source)}
            creators = [
                subprocess.Popen([*command, str(first), str(count), str(step)], env=environment)
                for first in range(step)
            ]
            if {creator.wait() for creator in creators} != {0}:
                raise Missing(f"failed while creating {count:,} stores")
            data.rename(directory)
    return directory


def copy_tenants(place: Path, count: int, folder: Path) -> None:
    """Copy `tenants` to `folder`/data, and write the copy to disk, so that no round pays for it."""
    folder.mkdir(parents=True, exist_ok=True)
    subprocess.run(["cp", "-a", tenants(place, count), folder / "data"], check=True)
    subprocess.run(["sync", "--file-system", folder], check=True)


@contextmanager
def full(opened: AbstractContextManager[Any], events: int) -> Iterator[Any]:
    """What `opened` yields, filled."""
    with opened as side:
        _fill(side, events, many_streams)
        yield side


def _fill(side: Any, events: int, layout: Layout) -> None:
    try:
        for batch in layout(events):
            side.fill(batch)
    except Exception as error:
        raise Missing(f"failed while filling: {type(error).__name__}: {error}") from error


def opener_of(
    place: Path,
    name: str,
    filler: Callable[[Path], Any],
    events: int,
    layout: Layout = many_streams,
    opener: Callable[[Path], Any] | None = None,
) -> Opener:
    """Open a filled store, filling it first if need be, instead of an empty one."""

    def opened(_empty: Path) -> AbstractContextManager[Any]:
        folder, _size = filled(place, name, filler, events, layout)
        return (opener or filler)(folder)

    return opened
