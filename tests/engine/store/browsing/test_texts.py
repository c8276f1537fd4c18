"""The search for words and ids."""

from typing import Any
from uuid import UUID

import pytest

from pyesdb import NewEvent
from pyesdb.model.calls import browsing as b

ID = UUID("0a1b2c3d-4711-4000-8000-00000000beef")


def test_text_search_ignores_case_unicode_form_and_json_escapes(store: Any, ask: Any) -> None:
    escaped = rb'{"name": "M\u00fcller", "url": "a\/b", "path": "C:\\tmp", "sum": 1.10}'
    store.append("s", NewEvent("T", escaped, content_type="application/json", id=ID))
    store.append("s", NewEvent("T", b"\xff\\u scan", metadata={"street": "Straße"}))
    for line, positions in {
        "MÜLLER": [1], "mu\u0308ller": [1], "a/b 1.10": [1], "c:\\tmp": [1], "0A1B2C3D": [1],
        ID.hex: [1], "4711": [], "STRASSE scan": [2], "müller scan": [],
    }.items():  # fmt: skip
        page = ask(b.TextSearch(b.Previews(), tuple(line.split())))
        assert [event.position for event in page.events] == positions, line
    assert (ask(b.PositionOfId(ID)), ask(b.PositionOfId(UUID(int=1)))) == (1, 0)


@pytest.mark.usefixtures("no_time")
def test_a_search_that_runs_out_of_time_continues(store: Any, ask: Any) -> None:
    store.append("s", [NewEvent("T", {"word": "needle"}), NewEvent("T")])
    first = ask(b.TextSearch(b.Previews(), ("needle",)))
    assert (first.events, first.timed_out) == ([], True)
    second = ask(b.TextSearch(b.Previews(before=first.next), ("needle",)))
    assert ([event.position for event in second.events], second.next) == ([1], None)
