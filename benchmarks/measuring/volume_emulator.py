"""Builds and controls the emulated cloud volume. `volume_emulator.c` describes its model."""

import mmap
import shutil
import struct
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from benchmarks.measuring.sides import Missing
from benchmarks.measuring.work import EVENT_BYTES

LATENCY_S, IOS_PER_S, BYTES_PER_S = 0.002, 3000, 125_000_000
DESCRIPTION = f"{LATENCY_S * 1000:g} ms a sync, {IOS_PER_S:,} I/Os a second"
UNAVAILABLE = "the emulator needs Linux and a C compiler named cc"
PROBE_S = 0.3
"""The latency during `verify`. No append takes so long by chance twice in a row."""
_SOURCE = Path(__file__).with_suffix(".c")
_THREE_NUMBERS = struct.Struct("3q")
"""Each half of `struct control`: the limits, and then the counts."""


class NotEmulated(Exception):
    """A server's appends bypass the emulator, so it would measure the real disk."""


class Counts(NamedTuple):
    """What a process has asked of its volume."""

    syncs: int
    ios: int
    bytes: int


def build(folder: Path, source: Path = _SOURCE) -> Path:
    """Compile a library for LD_PRELOAD into `folder`, and return its path. Raises Missing."""
    compiler = shutil.which("cc")
    library = folder.resolve() / f"{source.stem}.so"
    if sys.platform != "linux" or compiler is None:
        raise Missing(UNAVAILABLE)
    command = [compiler, "-O2", "-shared", "-fPIC", "-o", library, source, "-ldl", "-lpthread"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise Missing(f"the emulator does not compile: {' '.join(done.stderr.split())[:300]}")
    return library


class Volume:
    """The volume of one process, for the files below `folder`. At first it delays nothing."""

    def __init__(self, library: Path, folder: Path, control: Path) -> None:
        control.write_bytes(bytes(2 * _THREE_NUMBERS.size))
        with control.open("r+b") as file:
            self._control = mmap.mmap(file.fileno(), 0)
        self.prefix = [
            "env",
            f"LD_PRELOAD={library}",
            f"VOLUME_FOLDER={folder.resolve()}",
            f"VOLUME_CONTROL={control.resolve()}",
        ]
        """The command that runs a program on this volume."""
        self.set_latency(0)

    def set_latency(self, seconds: float) -> None:
        """With 0, the volume has no limits either, and only counts."""
        self._control[8:24] = struct.pack("2q", IOS_PER_S, BYTES_PER_S)
        self._control[:8] = struct.pack("q", round(seconds * 1e6))

    def counts(self) -> Counts:
        """The counts since the process started."""
        return Counts(*_THREE_NUMBERS.unpack_from(self._control, _THREE_NUMBERS.size))

    def verify(self, who: str, append: Callable[[], object]) -> None:
        """Raise NotEmulated unless each `append` writes to the volume and waits for its sync."""
        self.set_latency(PROBE_S)
        try:
            for _ in range(2):
                before, start = self.counts(), time.perf_counter()
                append()
                seconds, after = time.perf_counter() - start, self.counts()
                syncs, written = after.syncs - before.syncs, after.bytes - before.bytes
                if seconds < PROBE_S or not syncs or written < EVENT_BYTES:
                    raise NotEmulated(
                        f"The emulated volume does not act on {who}: at {PROBE_S:g} s a sync, an "
                        f"append took {seconds:.3f} s, with {syncs} syncs and {written} bytes. "
                        "The run has no result. Check that the server writes and syncs through "
                        "the functions that volume_emulator.c replaces."
                    )
        finally:
            self.set_latency(0)

    def close(self) -> None:
        """Release the control file."""
        self._control.close()
