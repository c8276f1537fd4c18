"""The emulated volume keeps its limits, and a server that bypasses it fails the run."""

import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from benchmarks.measuring import volume_emulator
from benchmarks.measuring.volume_emulator import IOS_PER_S, LATENCY_S, NotEmulated, Volume
from benchmarks.rows.tenants import volume
from tests.support.benchmarks.plans import tiny

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(
        sys.platform != "linux" or not shutil.which("cc"), reason=volume_emulator.UNAVAILABLE
    ),
]
WRITER = """
import os, sys
fd = os.open(sys.argv[1], os.O_RDWR)
for line in sys.stdin:
    exec(line)
    print(flush=True)
"""
APPEND = "os.pwrite(fd, bytes(256), 0); os.fdatasync(fd)"
Run = Callable[[str], None]
Start = Callable[[str], tuple[Volume, Run]]


@pytest.fixture(scope="module")
def library(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return volume_emulator.build(tmp_path_factory.mktemp("emulator"))


@pytest.fixture
def start(library: Path, tmp_path: Path) -> Iterator[Start]:
    """Starts a process that runs statements on a file. Only the folder "on" is on its volume."""
    with ExitStack() as stack:

        def started(folder: str) -> tuple[Volume, Run]:
            (file := tmp_path / folder / "file").parent.mkdir()
            file.write_bytes(bytes(1 << 21))
            disk = stack.enter_context(closing(Volume(library, tmp_path / "on", tmp_path / "c")))
            command, pipe = [*disk.prefix, sys.executable, "-c", WRITER, file], subprocess.PIPE
            child = stack.enter_context(
                subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True)
            )

            def run(statement: str) -> None:
                assert child.stdout is not None
                print(statement, file=child.stdin, flush=True)
                assert child.stdout.readline()

            run("pass")
            return disk, run

        yield started


@pytest.mark.parametrize(
    ("offsets", "ios", "blocks"),
    [("0, 100, 4096", 1, 2), ("0, 8192", 2, 2), ("*range(0, 65 * 4096, 4096)", 2, 65),
     ("1 << 21", 2, 4)],
    ids=["adjacent", "apart", "above 256 KiB", "growing, with the journal"],
)  # fmt: skip
def test_adjacent_dirty_blocks_count_as_one_io(
    start: Start, offsets: str, ios: int, blocks: int
) -> None:
    disk, run = start("on")
    run(f"[os.pwrite(fd, b'x', at) for at in [{offsets}]]; os.fsync(fd)")
    assert disk.counts() == (1, ios, blocks * 4096)


@pytest.mark.parametrize(
    ("statement", "least_s"),
    [
        (f"for _ in range(50): {APPEND}", 50 * LATENCY_S),
        ("[os.pwrite(fd, b'x', n * 8192) for n in range(256)]; os.fsync(fd)", 190 / IOS_PER_S),
    ],
    ids=["latency", "I/Os after a burst of 60"],
)
def test_syncs_are_delayed_by_the_limits_of_the_volume(
    start: Start, statement: str, least_s: float
) -> None:
    disk, run = start("on")
    disk.set_latency(LATENCY_S)
    began = time.perf_counter()
    run(statement)
    assert time.perf_counter() - began >= least_s


def test_the_volume_check_passes_if_an_append_syncs_through_the_volume(start: Start) -> None:
    disk, run = start("on")
    disk.verify("the writer", lambda: run(APPEND))
    assert disk.counts().syncs == 2


@pytest.mark.parametrize(
    ("folder", "statement"),
    [
        ("off", APPEND),
        ("on", "os.pwrite(fd, bytes(256), 0)"),
        ("on", "import mmap, time; mmap.mmap(fd, 0)[0] = 1; os.fsync(fd); time.sleep(0.3)"),
    ],
    ids=["another folder", "no sync", "a write through mmap"],
)
def test_the_volume_check_fails_if_an_append_bypasses_the_volume(
    start: Start, folder: str, statement: str
) -> None:
    disk, run = start(folder)
    with pytest.raises(NotEmulated, match="does not act on the writer"):
        disk.verify("the writer", lambda: run(statement))


@pytest.mark.long
@pytest.mark.usefixtures("unrecorded")
def test_a_library_that_does_not_load_fails_the_row(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(volume_emulator, "build", lambda folder: folder / "absent.so")
    with pytest.raises(NotEmulated, match="does not act on pyesdb"):
        volume.Comparison(tiny(tmp_path), volume.ONE).run()


@pytest.mark.long
@pytest.mark.usefixtures("unrecorded")
def test_without_a_compiler_only_the_real_disk_is_measured(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    which = shutil.which
    monkeypatch.setattr(shutil, "which", lambda name: None if name == "cc" else which(name))
    real, emulated = volume.Comparison(tiny(tmp_path), volume.ONE).run()
    assert real.samples[volume.OURS]
    assert emulated.samples == {}
    assert emulated.absent[volume.OURS] == volume_emulator.UNAVAILABLE
