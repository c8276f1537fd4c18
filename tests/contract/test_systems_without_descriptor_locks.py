"""Systems without descriptor locks, though Python has their constants: gVisor, old kernels."""

from pathlib import Path

import pytest

import pyesdb
from pyesdb.engine.sqlite import descriptor_locks
from pyesdb.platform import locks

pytestmark = pytest.mark.not_on(
    "server", reason="it changes or compares files while no server has them open"
)

UNKNOWN = 9999
"""A command that fcntl(2) refuses with EINVAL everywhere."""


@pytest.mark.not_on(
    "windows", reason="it needs forks, modes of files, or another feature that Windows lacks"
)
@pytest.mark.parametrize("command", [UNKNOWN, None], ids=["refused", "without a name"])
def test_a_store_is_opened_used_and_closed(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch, command: int | None
) -> None:
    monkeypatch.setattr(locks, "_OFD_SETLK", command)
    for number in range(2):
        with pyesdb.open(data_dir) as db:
            assert db.store().append("s", pyesdb.NewEvent("T")).version == number
            assert len(db.store().read("s").to_list()) == number + 1
    assert descriptor_locks._files == {}
