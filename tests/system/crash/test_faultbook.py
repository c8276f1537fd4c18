"""Every fault of the book: what the user saw is what is promised, and nothing is lost.

The book is tests/support/crash/faultbook: one small entry for each fault. What is recorded of them
in tests/support/crash/reports/faults.json becomes docs/reference/faults.md, so it must be what
happens.
"""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.crash.faultbook.book import load
from tests.support.crash.faultbook.client import Client, rows, serving
from tools import crash_reports

BOOK = load()
WRITE_IT = "python -m tests.support.crash.faultbook writes the report anew"


@pytest.fixture(scope="module")
def client() -> Iterator[Client]:
    with serving() as found:
        yield found


@pytest.mark.slow
@pytest.mark.parametrize("name", BOOK)
def test_each_fault_has_its_documented_outcome(name: str, client: Client, tmp_path: Path) -> None:
    row = client.row(BOOK[name], tmp_path)
    if "skipped" in row:
        pytest.skip(row["skipped"])
    assert row["lost"] == BOOK[name].lost
    assert row == rows()[name], WRITE_IT


@pytest.mark.slow
def test_the_report_has_every_fault_and_no_other() -> None:
    assert list(rows()) == list(BOOK), WRITE_IT


@pytest.mark.long
def test_the_published_kills_and_power_cuts_were_recorded_with_this_version() -> None:
    assert crash_reports.list_outdated() == [], "python tools/crash_reports.py repeats them"
