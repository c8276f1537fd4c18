"""Every option, form and import reads a time as it was meant, or refuses it with the cause."""

import io
import json
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta, timezone
from itertools import count
from uuid import uuid4
from zoneinfo import ZoneInfo

import click
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import pyesdb
from pyesdb.cli import main
from pyesdb.cli.output.text import when
from pyesdb.config.text import parse_expiry, parse_time
from pyesdb.model.formats.timestamps import parse_timestamp
from pyesdb.server.console import formats
from pyesdb.server.console.visit import InputValues
from pyesdb.testing import frozen_clock
from pyesdb.transfer import import_events
from tests.support import spelled_times as times
from tests.support.cli.fixtures import Shell, run_here, shell
from tests.support.transfer.fixtures import shared, store

__all__ = ["shared", "shell", "store"]
BERLIN = ZoneInfo("Europe/Berlin")
IMPORTED = {**times.WITH_ZONE, **times.REFUSED} | dict.fromkeys(times.WITHOUT_ZONE, "zone")
IMPORTED |= dict.fromkeys([*times.FROM_NOW, "3m ago"], "date")
EXPIRIES = times.TYPED | {"14.30": "has no unit"}


def misread(
    read: Callable[[str], object], table: dict[str, datetime | str]
) -> dict[str, datetime | str]:
    """Return the texts of a table for which `read` has another result."""
    results: dict[str, datetime | str] = {}
    for text in table:
        try:
            result = read(text)
            assert isinstance(result, datetime | str)
            results[text] = result
        except (pyesdb.PyesdbError, click.UsageError) as error:
            results[text] = str(error)
    return {text: got for text, got in results.items() if not times.agrees(got, table[text])}


def time_options(command: click.Command, name: str) -> Iterator[tuple[str, click.Parameter]]:
    for option in command.params:
        if option.type.name in ("TIME", "POSITION|TIME", "N|end|TIME", "WHEN"):
            yield f"{name} {option.opts[0]}", option
    if isinstance(command, click.Group):
        context = click.Context(command)
        for word in command.list_commands(context):
            inner = command.get_command(context, word)
            yield from time_options(inner, f"{name} {word}".strip()) if inner else ()


def test_every_time_option_parses_times_correctly() -> None:
    options = dict(time_options(main, ""))
    assert options.keys() >= {
        "access add --expires", "access rotate --expires", "append --time", "backup test --at",
        "read --as-of", "store copy --as-of", "store restore --at",
    }  # fmt: skip
    with frozen_clock(times.NOW):
        for name, option in options.items():
            assert misread(option.type, EXPIRIES if "expires" in name else times.TYPED) == {}, name


def test_every_time_field_of_the_console_parses_times_correctly() -> None:
    with frozen_clock(times.NOW):
        for field in (InputValues.time, InputValues.position_or_time):
            read = lambda text, field=field: field(InputValues({"at": text}, UTC), "at")  # noqa: E731
            assert misread(read, times.TYPED) == {}
        assert misread(lambda text: parse_expiry(text, UTC), EXPIRIES) == {}


def as_csv(text: str) -> str:
    return f"stream;type;time\na;T;{text}\n"


def as_json(**fields: object) -> Callable[[str], str]:
    """The field whose value is None gets the time."""
    return lambda text: json.dumps({k: text if v is None else v for k, v in fields.items()}) + "\n"


FILES = {
    "CSV": as_csv,
    "JSON": as_json(stream="a", type="T", time=None),
    "Marten": as_json(seq_id=1, stream_id="a", type="T", version=1, data={}, timestamp=None),
    "Axon": as_json(
        aggregate_identifier="a", sequence_number=0, payload_type="T", payload="{}", time_stamp=None
    ),
    "KurrentDB": as_json(streamId="a", eventType="T", eventNumber=0, data={}, created=None),
    "Message DB": as_json(stream_name="a", type="T", global_position=1, data={}, time=None),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", FILES)
def test_every_import_format_parses_times_correctly(store: pyesdb.Store, name: str) -> None:
    def read(text: str) -> datetime:
        # each file is its own source, or an equal time would make its row a repeat
        source_id = f"file-{next(numbers)}"
        file = io.BytesIO(FILES[name](text).encode())
        import_events(store, file, source_id=source_id, keep_created=False)
        return list(store.read("a"))[-1].time

    numbers = count()
    assert misread(read, IMPORTED | (times.WITHOUT_ZONE if name == "Message DB" else {})) == {}


def test_the_time_of_a_cloudevent_is_parsed_correctly() -> None:
    def read(text: str) -> object:
        event = {"specversion": "1.0", "id": str(uuid4()), "source": "s", "type": "T"}
        return pyesdb.NewEvent.from_cloudevent(event | {"time": text}).time

    assert misread(read, IMPORTED) == {}


@pytest.mark.slow
def test_times_of_events_on_standard_input_are_parsed_correctly(shell: Shell) -> None:
    def read(text: str) -> datetime | str:
        line = json.dumps({"type": "T", "time": text})
        answer = run_here("append", "a", "-", "--data", str(shell.data), stdin=line)
        return answer.err or list(db.store().read("a"))[-1].time

    with pyesdb.open(shell.data, durability="os") as db:
        assert misread(read, IMPORTED) == {}


def test_a_form_reads_a_time_in_the_users_zone() -> None:
    with frozen_clock(datetime(2024, 1, 30, 23, 30, tzinfo=UTC)):  # the 31st in Berlin
        for text in ("15:30", "2024-01-31 15:30", "31 Jan 2024, 15:30:00 CET"):
            assert parse_time(text, BERLIN) == times.MEANT
        assert parse_time("14:30 UTC", BERLIN) == times.MEANT - timedelta(days=1)


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("2024-03-31 02:30", "02:30 is skipped"),
        ("2024-10-27 02:30", r"02:30 is repeated.*\+0200 or \+0100"),
        ("2024-01-31 15:30 CEST", "not a known time zone"),
        ("0001-01-01", "years 1 to 9999"),
        ("999999999999d ago", "years 1 to 9999"),
    ],
)
def test_an_ambiguous_local_time_is_refused(text: str, cause: str) -> None:
    with pytest.raises(pyesdb.RequestError, match=cause):
        parse_time(text, BERLIN)


@pytest.mark.parametrize("hour", [0, 1])
@pytest.mark.parametrize("zone", ["UTC", "Europe/Berlin", "Asia/Kathmandu", "America/Sao_Paulo"])
def test_a_printed_time_can_be_parsed_again(zone: str, hour: int) -> None:
    moment, own = datetime(2024, 10, 27, hour, 30, tzinfo=UTC), ZoneInfo(zone)
    assert parse_time(when(moment.astimezone(own)), own) == moment
    assert parse_time(formats.moment(moment, own), own) == moment


@settings(max_examples=60, deadline=None)
@given(st.datetimes(), st.integers(-43_200, 57_599), st.sampled_from("T _"))
def test_times_that_python_prints_are_parsed(
    local: datetime, offset_s: int, separator: str
) -> None:
    moment = local.replace(tzinfo=timezone(timedelta(seconds=offset_s)))
    assert parse_timestamp(moment.isoformat(separator)).isoformat() == moment.isoformat()
    assert parse_timestamp(local.isoformat(separator)) == local
