"""A rendered page leaves its values to reference counting, and not to the garbage collector."""

from __future__ import annotations

import gc
from typing import Any

from pyesdb.model.sql import SqlResult
from tests.support.server.console import browser
from tests.support.server.tools import serving


def test_the_results_of_rendered_pages_are_freed_without_a_collection(database: Any) -> None:
    with serving(database, open_to_all=True) as server, browser(server.port) as user:
        user.client.headers["sec-fetch-site"] = "same-origin"
        gc.collect()
        gc.disable()
        try:
            for _ in range(5):
                assert "1 row" in user.get("/stores/default/sql", sql="SELECT 1 AS kept").text
            results = [each for each in gc.get_objects() if type(each) is SqlResult]
        finally:
            gc.enable()
    # The last request may not have ended yet.
    assert sum(list(result.columns) == ["kept"] for result in results) <= 1
