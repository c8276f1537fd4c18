"""A time without a zone is never guessed."""

import re
import time
from datetime import datetime
from pathlib import Path

import pytest

import pyesdb
from pyesdb import operations
from tests.support.cli.fixtures import Shell

ZONES = {"UTC": (0, 0), "New York": (18_000, 14_400), "London": (0, -3_600)}
SET_BACK = "store restore --store a --at {} --replace"
OTHERS = (
    "read --all --as-of {}",
    "append s E --time {}",
    "tail --after {}",
    "store copy default b --as-of {}",
    "store restore --store a --as b --at {}",
    "sub reset billing --after {}",
    "access add billing --may read --expires {}",
)


@pytest.fixture
def zone(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Put the machine into a time zone."""
    monkeypatch.setattr(time, "timezone", ZONES[request.param][0])
    monkeypatch.setattr(time, "altzone", ZONES[request.param][1])


@pytest.mark.usefixtures("zone")
@pytest.mark.parametrize("zone", ZONES, indirect=True)
def test_a_set_back_always_needs_a_zone(shell: Shell) -> None:
    assert "Write 14:02:00Z for UTC" in shell(*SET_BACK.format("14:02").split(), code=2).err
    answer = shell(*SET_BACK.format("2024-01-31").split(), code=2)
    assert "Write 2024-01-31T00:00:00Z for UTC" in answer.err
    for clear in "14:02:00Z", "2024-01-31T14:02-05:00", "10min ago":
        words = [word.format(clear) for word in SET_BACK.split()]
        assert "DatabaseNotFound" in shell(*words, code=3).err


@pytest.mark.usefixtures("zone")
@pytest.mark.parametrize("zone", ["New York", "London"], indirect=True)
@pytest.mark.parametrize("line", OTHERS)
def test_other_commands_need_a_zone_outside_utc(shell: Shell, line: str) -> None:
    assert "has no time zone" in shell(*line.format("2024-01-31T14:02").split(), code=2).err
    assert not shell.data.exists()


@pytest.mark.usefixtures("zone")
@pytest.mark.parametrize(
    ("zone", "text"),
    [
        ("UTC", "2024-01-31 14:02"),
        ("New York", "2024-01-31 14:02Z"),
        ("New York", "2024-01-31 09:02-05:00"),
    ],
    indirect=["zone"],
)
def test_a_time_with_one_reading_is_accepted(shell: Shell, text: str) -> None:
    shell("append", "s", "E", "--time", text)
    (event,) = shell("read", "s", "--json", "--after", "10min ago", "--as-of", "1").documents
    assert event["time"] == "2024-01-31T14:02:00+00:00"


@pytest.mark.usefixtures("zone")
@pytest.mark.parametrize("zone", ["New York"], indirect=True)
@pytest.mark.parametrize("line", ["read s --as-of", "access add billing --may read --expires"])
def test_an_error_suggests_only_times_that_are_accepted(shell: Shell, line: str) -> None:
    shell("append", "s", "E")
    refusal = shell(*line.split(), "yesterday", code=2).err
    suggestions = re.findall(r"[0-9]+[-:][-:0-9TZ]+", refusal)
    assert suggestions
    for suggestion in suggestions:
        shell("read", "s", "--as-of", suggestion)


def test_python_refuses_a_time_without_a_zone(tmp_path: Path) -> None:
    naive, url = datetime.fromisoformat("2024-01-31T14:02"), (tmp_path / "bucket").as_uri()
    (tmp_path / "bucket").mkdir()
    with pyesdb.open(tmp_path / "data", durability="os") as db:
        db.create_store("a").append("s", pyesdb.NewEvent("E"))
        operations.ship(db, url)
        for call in (
            lambda: operations.restore_store(db, "a", at=naive, replace=True),
            lambda: operations.restore_store(db, "a", at=naive, as_="b", url=url),
            lambda: db.copy_store("a", "b", as_of=naive),
            lambda: db.store("a").read_all(as_of=naive).first(),
        ):
            with pytest.raises(pyesdb.RequestError, match="must have a time zone"):
                call()
