"""An event that an earlier version took, called JSON and none, goes everywhere with the others."""

from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.transfer import copy_events, export_events, import_events


@pytest.mark.parametrize("way", ["jsonl", "cloudevents", "copy"])
def test_malformed_events_are_transferred_unchanged(
    two: tuple[pyesdb.Store, pyesdb.Store], tmp_path: Path, way: Any
) -> None:
    a, b = two
    odd = [b"", b'{"price": NaN}', b"\xff"]
    types = ["application/json", "application/vnd.shop+json"]
    a.append("s", [NewEvent._as_stored("T", data, kind) for data in odd for kind in types])
    a.append("s", NewEvent("T", {"n": 1}))
    if way == "copy":
        copy_events(a, b)
    else:
        export_events(a, tmp_path / "a", format=way)
        import_events(b, tmp_path / "a")
    assert [(e.data, e.content_type) for e in b.read("s")] == [
        (e.data, e.content_type) for e in a.read("s")
    ]
