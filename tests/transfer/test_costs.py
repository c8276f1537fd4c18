"""The commits and calls of a transfer do not depend on its streams."""

import io
import sys
from itertools import groupby
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import Append, NewEvent
from pyesdb.transfer import copy_events, export_events, import_events
from tests.support.transfer.fixtures import Two, counted, kept, lines


def test_alternating_streams_share_a_commit(two: Two, tmp_path: Path) -> None:
    a, b = two
    import_events(a, lines(tmp_path / "x", *counted(300)))
    before = b.verify().entries
    copy_events(a, b)
    assert a.verify().entries < 10
    assert b.verify().entries == before + 2  # the mark of a new transfer, and one batch
    assert kept(b) == kept(a)


def test_an_export_asks_nothing_about_single_streams(
    two: Two, monkeypatch: pytest.MonkeyPatch
) -> None:
    a, _ = two
    a.append_many([Append(f"s-{n}", NewEvent("T")) for n in range(100)])
    a.tombstone_stream("s-6")
    a.delete_stream("s-7")
    queries: list[object] = []
    ask = pyesdb.Store._ask
    monkeypatch.setattr(pyesdb.Store, "_ask", lambda *args: queries.append(args) or ask(*args))
    assert export_events(a, io.BytesIO()).events == 98
    assert len(queries) == 2  # the lists of streams and of subscriptions


def test_a_stream_that_is_hidden_during_a_copy_gets_no_hole(two: Two) -> None:
    a, b = two
    for stream, count in ("x", 1), ("y", 5000), ("deleted", 2), ("x", 2):
        a.append(stream, [NewEvent("T") for _ in range(count)])
    a.delete_stream("deleted")

    def hide(*_: int) -> None:
        a.truncate_stream("y", before_version=4999)
        a.truncate_stream("x", before_version=3)

    copy_events(a, b, batch=200, keep_versions=True, on_progress=hide)
    runs = groupby(event.stream for event in b.read_all(hidden=True))
    assert [(name, len(list(run))) for name, run in runs] == [("x", 1), ("y", 5000), ("x", 2)]


@pytest.mark.parametrize(("is_export", "calls_max"), [(False, 70), (True, 58)])
def test_a_row_takes_few_calls(two: Two, tmp_path: Path, is_export: bool, calls_max: int) -> None:
    a, b = two
    file = lines(tmp_path / "x", *counted(2_000))
    if is_export:
        import_events(a, file)
        export_events(a, file, overwrite=True)
    calls = 0

    def count(_frame: Any, event: str, _argument: Any) -> None:
        nonlocal calls
        calls += event == "call"

    sys.setprofile(count)
    try:
        import_events(b, file)
    finally:
        sys.setprofile(None)
    assert calls / 2_000 < calls_max
