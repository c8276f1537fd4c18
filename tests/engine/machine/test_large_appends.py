"""A large append binds fewer columns if no event uses them, and stores the same."""

from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pyesdb
from pyesdb import NewEvent
from pyesdb.engine.sqlite.statements import ROWS

EXTRAS: list[dict[str, Any]] = [
    {},
    {"tags": ["a"]},
    {"metadata": {"by": "b"}},
    {"content_type": "application/vnd.order+json"},
    {"time": datetime.fromtimestamp(0, UTC)},
]


def test_an_optional_field_of_one_event_in_a_large_append_is_stored(data_dir: Path) -> None:
    def fields(event: Any) -> tuple[object, ...]:
        return event.id, event.data, event.tags, dict(event.metadata), event.content_type

    with pyesdb.open(data_dir, durability="os") as db:
        store = db.store()
        for number, extra in enumerate(EXTRAS):
            events = [NewEvent("T", n, **(extra if n == ROWS else {})) for n in range(ROWS + 2)]
            store.append(f"s{number}", events)
            found = store.read(f"s{number}").to_list()
            assert list(map(fields, found)) == list(map(fields, events))
            assert found[ROWS].time == extra.get("time", found[0].time)
        assert store.verify().ok
