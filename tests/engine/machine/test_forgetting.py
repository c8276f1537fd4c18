"""Forget: names that nothing uses go; numbers and tombstones stay, in every order of commands."""

from typing import Any

import pytest

from pyesdb.model import commands as c
from pyesdb.model.versions import ANY
from tests.support.machine.lab import Lab, event, refused, stored, value


def forget(lab: Lab) -> c.Forget:
    """All that there is: what is in use must stay."""
    ids = [
        tuple(row[0] for row in lab.rows(f"SELECT id FROM {t}")) for t in ("stream", "type", "tag")
    ]
    return lab.make(c.Forget, *ids, ())


@pytest.fixture
def gone(lab: Lab) -> Lab:
    """A stream of which nothing is left, and one that is in use."""
    lab.append("kept", [event("T", tags=["both"])])
    lab.append("gone", [event("Mine", tags=["both", "mine"])] * 3)
    lab.do(c.DeleteStream, "gone", ANY)
    assert value(lab.do(c.Scavenge, 0, 100))[0] == 3
    return lab


def names(lab: Lab) -> set[str]:
    tables = ("stream", "type", "tag")
    return {name for t in tables for (name,) in lab.rows(f"SELECT name FROM {t}") if name >= " "}


def test_only_unused_names_are_erased(gone: Lab) -> None:
    assert value(gone.send(forget(gone))[0]) == 3
    assert names(gone) == {"kept", "T", "both"}
    assert value(gone.send(forget(gone))[0]) == 0


@pytest.mark.parametrize("known", ["in one entry", "remembered", "reopened"])
def test_a_stream_whose_name_was_erased_continues_its_versions(gone: Lab, known: str) -> None:
    back: Any = gone.appending(("gone", ANY, [event("Mine", tags=["mine"])]))
    if known == "in one entry":
        outcome = gone.send(forget(gone), back)[1]
    else:
        gone.send(forget(gone))
        if known == "reopened":
            gone.reopen()
        outcome = gone.send(back)[0]
    assert stored(outcome)[1:] == (3, 5)
    assert names(gone) == {"kept", "T", "both", "gone", "Mine", "mine"}
    assert gone.rows("SELECT count(*) FROM stream") == [(2,)]


def test_ids_are_never_reused(gone: Lab) -> None:
    """Readers in every process remember the names of ids."""
    before = gone.rows("SELECT max(id) FROM type UNION ALL SELECT max(id) FROM tag")
    gone.send(forget(gone))
    gone.reopen()
    gone.append("new", [event("New", tags=["new"])])
    after = gone.rows("SELECT max(id) FROM type UNION ALL SELECT max(id) FROM tag")
    assert [new for (new,) in after] == [old + 1 for (old,) in before]


def test_a_tombstone_still_applies_after_its_name_is_erased(gone: Lab) -> None:
    gone.do(c.DeleteStream, "gone", ANY, True)
    assert refused(gone.send(forget(gone), gone.appending(("gone", ANY, [event()])))[1]) == (
        "stream_tombstoned"
    )
    gone.reopen()
    assert refused(gone.append("gone")) == "stream_tombstoned"


@pytest.mark.usefixtures("unrecorded")  # a row that no entry has made
def test_a_stream_that_an_older_version_recreated_keeps_its_tombstone(gone: Lab) -> None:
    """It looks for names only, and does not find an erased one."""
    gone.do(c.DeleteStream, "gone", ANY, True)
    gone.send(forget(gone))
    gone.rows(
        "INSERT INTO stream (id, name, created, touched, state, first, swept) "
        "VALUES (9, 'gone', 1, 1, 1, 0, 0)"
    )
    gone.reopen()
    gone.send(forget(gone))
    assert refused(gone.append("gone")) == "stream_tombstoned"
