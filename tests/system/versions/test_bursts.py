"""A burst that fits into its timeouts is no overload, also for a client of the latest release."""

from pathlib import Path

import pytest

import pyesdb
from tests.support.server.tools import serving
from tests.support.versions.fixtures import LATEST, Start

pytestmark = pytest.mark.slow

BURST = """
import asyncio

async def burst(url):
    async with pyesdb.open_async(url, timeout=120) as db:
        store = db.store()
        await store.version("s")
        await asyncio.gather(*[store.append("s", NewEvent("E", n)) for n in range(10_000)])
"""


@pytest.mark.parametrize("version", [LATEST, "today"])
def test_a_burst_of_appends_is_stored_in_order(start: Start, tmp_path: Path, version: str) -> None:
    client = start(version)
    client(BURST)
    with pyesdb.open(tmp_path, durability="os") as db, serving(db, open_to_all=True) as server:
        client(f"asyncio.run(burst({server.url()!r}))")
        assert [int(event.data) for event in db.store().read("s")] == list(range(10_000))
        assert server.app.service.shared.shares.rejections.totals.total() == 0
