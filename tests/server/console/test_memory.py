"""A rendered page leaves its values to reference counting, and not to the garbage collector."""

import gc
from typing import Any

import pytest

import pyesdb
from pyesdb.model.sql import SqlResult
from pyesdb.server.console.panel import EventPanel
from tests.support.server.console import browser
from tests.support.server.tools import serving

pytestmark = pytest.mark.slow


def count_objects(kind: type) -> int:
    return sum(type(each) is kind for each in gc.get_objects())


@pytest.mark.parametrize(
    ("path", "kind"),
    [
        ("/sql?sql=SELECT+type+FROM+events", SqlResult),
        ("/event?position=1", EventPanel),
        ("?event=1", EventPanel),
    ],
    ids=["sql", "event", "list"],
)
def test_the_values_of_rendered_pages_are_freed_without_a_collection(
    database: Any, path: str, kind: type
) -> None:
    with serving(database, open_to_all=True) as server, browser(server.port) as user:
        with pyesdb.open(server.url()) as db:
            db.store().append("s", pyesdb.NewEvent("OrderPlaced"))
        user.client.headers["sec-fetch-site"] = "same-origin"
        gc.collect()
        gc.disable()
        try:
            before = count_objects(kind)
            for _ in range(5):
                assert "OrderPlaced" in user.get(f"/stores/default{path}").text
            assert count_objects(kind) <= before + 2  # the last requests may not have ended yet
        finally:
            gc.enable()
