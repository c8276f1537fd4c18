"""Whatever a file system calls it when there is no room: nothing is stored, the store goes on."""

import errno
from collections.abc import Callable
from pathlib import Path
from typing import Any

import apsw
import pytest

import pyesdb
from pyesdb import NewEvent
from tests.support.contract.tools import output_of
from tests.support.crash.faults import applier_of, put_fault


def failing(store: Any, system_errno: int, kind: int, statement: str) -> Any:
    """The first `statement` fails, as SQLite tells of a write that the system refused."""
    left = [None]

    def fault(text: str, run: Callable[[], Any]) -> Any:
        if not text.startswith(statement) or not left:
            return run()
        left.clear()
        applier_of(store).file.connection.system_errno = system_errno
        applier_of(store).file.connection._real.execute("ROLLBACK")
        error = apsw.IOError("disk I/O error")
        error.extendedresult = kind
        raise error

    return fault


@pytest.mark.parametrize("number", [errno.EDQUOT, errno.EFBIG, errno.ENOSPC])
def test_errors_for_lack_of_space_raise_disk_full(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    with pyesdb.open(data_dir, durability="os") as db:
        store = db.store()
        store.append("s", NewEvent("A"))
        put_fault(monkeypatch, store, failing(store, number, apsw.SQLITE_IOERR_WRITE, "COMMIT"))
        with pytest.raises(pyesdb.DiskFull, match="nothing was stored"):
            store.append("s", NewEvent("B"))
        assert store.append("s", NewEvent("C")).version == 1
        assert [event.type for event in store.read("s")] == ["A", "C"]


LIMITED = """
import resource, signal, sys, pyesdb
with pyesdb.open(sys.argv[1]) as db:
    store = db.store()
    store.append("s", pyesdb.NewEvent("A"))
    resource.setrlimit(resource.RLIMIT_FSIZE, (100_000, resource.RLIM_INFINITY))
    stored = 1
    try:
        for _ in range(100):
            store.append("s", pyesdb.NewEvent("B", b"x" * 10_000))
            stored += 1
    except pyesdb.DiskFull as error:
        assert "ulimit" in str(error), error
    resource.setrlimit(resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
    assert store.append("s", pyesdb.NewEvent("C")).version == stored < 100
    print(store.verify().ok)
"""


@pytest.mark.slow
def test_a_file_size_limit_counts_as_a_full_disk(data_dir: Path) -> None:
    assert output_of(LIMITED, str(data_dir)) == "True"


COPIED = """
import resource, sys, pyesdb
with pyesdb.open(sys.argv[1]) as db:
    db.store().append("s", [pyesdb.NewEvent("A", b"x" * 10_000) for _ in range(50)])
    for limit in (1000, 100_000):
        resource.setrlimit(resource.RLIMIT_FSIZE, (limit, resource.RLIM_INFINITY))
        try:
            db.backup_store("default", sys.argv[1] + "/backup")
        except pyesdb.DiskFull as error:
            print(error.code)
"""


@pytest.mark.slow
def test_a_backup_over_the_file_size_limit_raises_disk_full(data_dir: Path) -> None:
    assert output_of(COPIED, str(data_dir)).split() == ["disk_full"] * 2
