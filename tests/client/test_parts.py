"""Parts of a backup of which several are on their way."""

from collections.abc import Callable
from math import inf
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.client import backups
from pyesdb.wire import files
from tests.support.server.tools import serving


@pytest.mark.parametrize(("quick_s", "most"), [(inf, backups._WINDOW), (0.0, 1)])
def test_the_parts_in_flight_are_limited_and_their_answers_are_returned_in_order(
    monkeypatch: pytest.MonkeyPatch, quick_s: float, most: int
) -> None:
    monkeypatch.setattr(backups, "_QUICK_S", quick_s)
    sent: list[int] = []
    on_their_way: list[int] = []
    highest = 0

    def begin(number: Any) -> Callable[[], Any]:
        nonlocal highest
        sent.append(number)
        on_their_way.append(number)
        highest = max(highest, len(on_their_way))

        def answer() -> Any:
            on_their_way.remove(number)
            return number

        return answer

    answers = backups._pipeline(begin, range(20))  # type: ignore[arg-type]
    assert next(answers) == 0
    assert sent == [0]
    assert list(answers) == list(range(1, 20))
    assert sent == list(range(20))
    assert highest == most


def test_parts_may_arrive_in_another_order(database: Any, tmp_path: Path) -> None:
    """The server reads large messages on several threads."""
    database.store().append("s", [NewEvent("E", b"x" * 900_000) for _ in range(4)])
    path = tmp_path / "backup"
    database.backup_store("default", path)
    data, size, transfer = path.read_bytes(), files.PART_BYTES, b"t" * 16
    with serving(database, open_to_all=True) as server, pyesdb.open(server.url()) as db:

        def send(number: int) -> int:
            offset = number * size
            part = files.new_part(offset, data[offset : offset + size])
            return db._backend.administer(files.SendPart(transfer, part, len(data)))

        assert [send(number) for number in (0, 2, 2, 1, 0, 3)] == [
            size, size, size, 3 * size, 3 * size, min(4 * size, len(data)),
        ]  # fmt: skip
        assert len(data) <= 4 * size
        restored = db._backend.administer(files.RestoreSent(transfer, "again", "backup"))
        assert db.store(restored).version("s") == 3
