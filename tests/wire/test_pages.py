"""A read in pages, each a query of its own, as a client of a server reads."""

from pathlib import Path

import pytest

import pyesdb
from pyesdb import select
from pyesdb.embedded.database import open_directory
from pyesdb.model.calls import queries as q
from tests.support.contract.tools import new_events


@pytest.mark.parametrize("limit", [1, 3])
def test_a_small_limit_does_not_reduce_the_events_that_one_page_scans(
    data_dir: Path, limit: int
) -> None:
    """With a selector that no index answers, as without a limit."""
    with pyesdb.open(data_dir, durability="os") as db:
        db.store().append("s", new_events(500))
        db.store().append("s", [pyesdb.NewEvent("T", {"k": "v"}) for _ in range(3)])
    database = open_directory(
        data_dir,
        create=False,
        read_only=True,
        exclusive=False,
        durability="fsync",
        timeout=15.0,
        config=None,
    )
    try:
        store = database.find("default", None, None)
        query = q.ReadAll(select=select.payload({"k": "v"}), limit=limit)
        pages = [store.ask(query)]
        while pages[-1].following is not None:
            pages.append(store.ask(q.ContinueRead(query, pages[-1].following)))
    finally:
        database.close()
    found = [event.position for page in pages for event in page.events]
    assert found == [501, 502, 503][:limit]
    assert len(pages) <= 3
