"""`pyesdb stream`, `snapshot`, `audit`, selections, completion."""

import pytest

from tests.support.cli.fixtures import Shell


@pytest.fixture
def filled(shell: Shell) -> Shell:
    for number in range(4):
        shell(
            "append", f"order-{number % 2}", "Placed", f'{{"n": {number}}}', "--tag", f"n:{number}"
        )
    return shell


def test_a_recovery_reports_the_events_that_it_could_not_recover(filled: Shell) -> None:
    filled("stream", "delete", "order-0")
    filled("stream", "metadata", "order-0", "--max-count", "1", "--missing-ok")
    answer = filled("stream", "recover", "order-0")
    assert answer.out == "Recovered 1 event. The stream begins at version 1.\n"
    assert answer.err == "warning: The stream's retention hides 1 older event.\n"
    assert "Raise the limit" in filled("stream", "recover", "order-0", code=4).err
    filled("stream", "metadata", "order-0", "--max-count", "2")
    assert filled("stream", "recover", "order-0").out.startswith("Recovered 1 event.")
    assert "no deletion or truncation" in filled("stream", "recover", "order-0", code=4).err


def test_a_stream_can_be_truncated_deleted_and_tombstoned(filled: Shell) -> None:
    (info,) = filled("stream", "truncate", "order-0", "--before", "1", "--json").documents
    assert (info["first_version"], info["count"]) == (1, 1)
    (info,) = filled("stream", "metadata", "order-0", "--max-age", "30d", "--json").documents
    assert info["max_age"] == 30 * 86400
    (info,) = filled("stream", "metadata", "order-0", "--max-age", "none", "--json").documents
    assert info["max_age"] is None
    filled("stream", "metadata", "order-0", code=2)
    filled("stream", "delete", "order-0", "--expected", "7", code=4)
    assert filled("stream", "delete", "order-0", "--json").documents[0]["state"] == "deleted"
    filled("append", "order-0", "Placed")
    filled("stream", "tombstone", "order-0", "--yes")
    filled("append", "order-0", "Placed", code=3)
    filled("stream", "info", "nothing", code=3)


@pytest.mark.slow
def test_options_for_revisions_missing_streams_and_hidden_events_work(filled: Shell) -> None:
    change = "stream", "metadata", "new", "--max-count", "1", "--json"
    filled(*change, code=3)
    assert filled(*change, "--missing-ok").documents[0]["revision"] == 1
    filled(*change, "--missing-ok", "--expected-revision", "0", code=4)
    filled("stream", "tombstone", "never", "--yes", "--missing-ok")
    filled("append", "never", "Placed", code=3)
    filled("stream", "delete", "order-0")
    found = filled("read", "--all", "--no-hidden", "--json").documents
    assert [event["position"] for event in found] == [2, 4]
    assert filled("read", "--all", "--json").documents == found
    stored = filled("read", "--all", "--hidden", "--json").documents
    assert [event["position"] for event in stored] == [1, 2, 3, 4]
    filled("read", "order-1", "--no-hidden", code=2)
    filled("read", "order-1", "--hidden", code=2)


def test_snapshots_are_recorded_from_stdin_shown_and_deleted(filled: Shell) -> None:
    filled("snapshot", "record", "cart", "order-1", "1", "-", stdin='{"total": 3}')
    filled("snapshot", "record", "cart", "order-1", "1", '{"total": 4}', code=4)
    filled("snapshot", "record", "cart", "order-1", "1", "{", code=2)
    (found,) = filled("snapshot", "show", "cart", "order-1", "--json").documents
    assert found["data"] == {"total": 3}
    filled("snapshot", "delete", "cart", "order-1")
    filled("snapshot", "show", "cart", "order-1", code=3)


@pytest.mark.parametrize(
    ("words", "numbers"),
    [
        (["--stream", "order-0"], [0, 2]),
        (["--stream", "order-0", "--stream", "order-1", "--tag", "n:3"], [3]),
        (["--prefix", "order-"], [0, 1, 2, 3]),
        (["--prefix", "invoice-"], []),
        (["--payload", "n=2"], [2]),
        (["--payload", "n=2", "--stream", "order-1"], []),
        (["--type", "Placed", "--after", "3"], [3]),
    ],
)
def test_selector_options_select_the_matching_events(
    filled: Shell, words: list[str], numbers: list[int]
) -> None:
    found = filled("read", "--all", "--json", *words).documents
    assert [event["data"]["n"] for event in found] == numbers


def test_a_malformed_selector_option_is_refused(filled: Shell) -> None:
    assert "PATH=VALUE" in filled("read", "--all", "--payload", "n", code=2).err


def test_the_audit_names_the_actor_and_the_action(filled: Shell) -> None:
    filled("store", "create", "acme")
    lines = filled("audit", "--store", "acme").lines
    assert lines[0].split() == ["POSITION", "WHEN", "WHO", "WHAT", "OF", "WITH"]
    assert [line.split()[4] for line in lines[1:]] == ["StoreCreated", "StoreReady"]
    assert len(filled("audit", "--limit", "1", "--json").documents) == 1
