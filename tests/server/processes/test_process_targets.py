"""The fixtures with three processes really reach the other processes, directly or forwarded."""

import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb.wire.processes import find_owner
from tests.support.contract.faces import SyncFace
from tests.support.contract.processes import PROCESSES, ForwardedFace, ProcessesFace, new_store_id
from tests.support.options import chosen
from tests.support.server.tools import serving

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="several processes need Linux"),
]


def children_of(pid: int) -> list[int]:
    return [*map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split())]


def open_files(pid: int) -> set[str]:
    names: set[str] = set()
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            names.add(os.readlink(descriptor))
    return names


def has_store(pid: int, store_id: str) -> bool:
    return any(f"/stores/{store_id}/" in name for name in open_files(pid))


def has_client(pid: int) -> bool:
    rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()]
    return bool(open_files(pid) & {f"socket:[{row[9]}]" for row in rows if row[3] == "01"})


@pytest.mark.parametrize(("kind", "is_direct"), [(ProcessesFace, True), (ForwardedFace, False)])
def test_the_stores_of_the_contract_belong_to_the_other_processes(
    data_dir: Path, kind: Any, is_direct: bool
) -> None:
    face = kind(SyncFace())
    with face.open(data_dir) as db:
        children = children_of(face.serving[data_dir.resolve()].server.pid)
        stores = db.store(), db.create_store(face.own_store_id)
        for child, store in zip(children, stores, strict=True):
            store.append("s", pyesdb.NewEvent("E"))
            assert (has_store(child, store.id), has_client(child)) == (True, is_direct)
    assert [find_owner(new_store_id(owner), PROCESSES) for owner in (1, 2, 1)] == [1, 2, 1]


def test_the_option_gives_a_server_in_this_process_its_siblings(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(chosen, "processes", PROCESSES)
    earlier = children_of(os.getpid())
    with pyesdb.open(data_dir) as db, serving(db, open_to_all=True) as server:
        children = [pid for pid in children_of(os.getpid()) if pid not in earlier]
        with pyesdb.open(server.url()) as client:
            client.create_store("tenant").append("s", pyesdb.NewEvent("E"))
            assert [has_store(pid, "tenant") for pid in children] == [False, True]
        assert db.store("tenant").version("s") == 0
