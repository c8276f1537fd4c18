"""`pyesdb sql` across stores."""

import pytest

import pyesdb
from tests.support.cli.fixtures import Shell

pytestmark = pytest.mark.slow
COUNT = "SELECT count(*) AS n FROM events"


@pytest.fixture
def tenants(shell: Shell) -> Shell:
    with pyesdb.open(shell.data, durability="os") as db:
        for name, texts in ("t-a", ["{"]), ("t-b", ["1", "2"]), ("t-c", ["3"]), ("other", []):
            store = db.create_store(name, tags=["us" if name == "t-a" else "eu"])
            store.append("s", [pyesdb.NewEvent("E", {"text": text}) for text in texts])
    return shell


def test_each_format_has_a_column_for_the_store(tenants: Shell) -> None:
    words = "sql", COUNT, "--prefix", "t-", "--tag", "eu"
    assert tenants(*words, "--csv").lines == ['"store","n"', '"t-b",2', '"t-c",1']
    assert tenants(*words).out.lower().split() == ["store", "n", "t-b", "2", "t-c", "1"]
    documents = tenants(*words, "--json").documents
    assert [each["rows"] for each in documents] == [[["t-b", 2]], [["t-c", 1]]]


def test_a_store_that_fails_or_is_cut_short_is_named(tenants: Shell) -> None:
    statement = "SELECT json(data->>'text') AS n FROM events"
    answer = tenants("sql", statement, "--prefix", "t-", "--max-rows", "1", "--csv", code=1)
    assert answer.lines[1:] == ['"t-b","1"', '"t-c","3"']
    assert "t-a: The statement failed: malformed JSON" in answer.err
    assert "t-b was cut short after 1 row" in answer.err


def test_a_mistake_is_reported_once(tenants: Shell) -> None:
    assert tenants("sql", "SELEC", "--prefix", "t-", code=2).err.count("syntax error") == 1
    assert "is empty" in tenants("sql", COUNT, "--prefix", "", code=2).err
    assert "either" in tenants("sql", COUNT, "--tag", "eu", "--store", "t-a", code=2).err
    assert "at most 120" in tenants("sql", COUNT, "--tag", "eu", "--cpu-time", "1h", code=2).err
