"""The threads of a server or a worker share one heap, so that each can reuse freed memory."""

import platform
import re
import sys
from pathlib import Path

import pytest

import pyesdb
from tests.support.server.serve_command import served
from tests.support.worker.processes import WorkerProcess, wait_for

ARENA_BYTES = 64 << 20

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(
        platform.libc_ver()[0] != "glibc" or sys.maxsize < 2**32, reason="it needs a 64-bit glibc"
    ),
]


@pytest.fixture(autouse=True)
def default_allocator(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("MALLOC_ARENA_MAX", "GLIBC_TUNABLES"):
        monkeypatch.delenv(name, raising=False)


def count_arenas(pid: int) -> int:
    """Each arena but the first reserves ARENA_BYTES, of which the unused part is inaccessible."""
    maps = Path(f"/proc/{pid}/maps").read_text("utf-8")
    reserved = re.findall(r"^(\w+)-(\w+) ---p 0+ 00:00", maps, re.MULTILINE)
    return 1 + sum(int(end, 16) - int(start, 16) > ARENA_BYTES // 2 for start, end in reserved)


@pytest.mark.parametrize(
    ("variables", "arenas"),
    [({}, 1), ({"MALLOC_ARENA_MAX": "2"}, 2), ({"GLIBC_TUNABLES": "glibc.malloc.arena_max=2"}, 2)],
)
def test_a_server_has_one_arena_unless_the_operator_sets_a_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, variables: dict[str, str], arenas: int
) -> None:
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    with served(tmp_path / "data") as (url, process), pyesdb.open(url) as db:
        db.create_store("tenant").append("s", pyesdb.NewEvent("E"))
        assert count_arenas(process.pid) == arenas


def test_a_worker_has_one_arena(tmp_path: Path) -> None:
    with pyesdb.open(tmp_path / "data") as db:
        db.create_store("t-1").append("s", pyesdb.NewEvent("E"))
    target = "tests.support.worker.application:threads"
    worker = WorkerProcess(tmp_path, "worker", target, {"PYESDB_DATA_DIR": "data"})
    try:
        worker.start()
        wait_for((tmp_path / "handled").exists, lambda: worker.log)
        assert count_arenas(worker.process.pid) == 1
    finally:
        worker.kill()
