"""`admit`: nothing that it accepts makes the machine raise, and what it refuses has a typed error.

That it accepts what the public classes make is checked on every command of the contract tests
(tests/support/machine/replay.py).
"""

from collections.abc import Iterator
from pathlib import Path
from typing import Any, get_args

import msgspec
import pytest

import pyesdb
from pyesdb import select
from pyesdb.engine.machine import apply
from pyesdb.model import commands as c
from pyesdb.model import limits
from pyesdb.model.calls.validation import admit
from pyesdb.model.durations import to_datetime
from pyesdb.model.events import Record
from pyesdb.model.selectors import Clause
from pyesdb.model.ticks import ScheduledTick, replace_tick, to_series
from pyesdb.model.versions import ANY
from tests.support.machine.lab import START, Lab, event, events
from tests.support.machine.replay import NODE

ID = b"\1" * 16
EXPIRES = START + 10**9
TAGGED = select.tags("x") & select.event_type("T") & select.stream("s")


FULL: Record = ("T", ID, 5, "text/plain", b"data", b'{"a":1}', ("x", "y"))


def append(*appends: c.StreamAppend, **more: Any) -> c.AppendEvents:
    return c.append_events(ID, appends or [c.stream_append("s", ANY, [event("T", id=1)])], **more)


def samples() -> list[c.Command]:
    """A good command of each kind that a client may send."""
    nacks = (c.Nack(2, "retry", "why", 5),)
    made = [
        append(condition=c.Condition(TAGGED.clauses, 1), tracking=("feed", 7)),
        append(c.stream_append("s", 0, events(2)), c.stream_append("t", ANY, events(1)), many=True),
        append(c.stream_append("s", ANY, [FULL])),
        c.with_digest(c.DeleteStream, ID, "s", ANY, tombstone=True),
        append(*[c.stream_append("n", v, events(1)) for v in (4, 5)], many=True, begins=("n",)),
        c.with_digest(c.DeleteStream, ID, "n", ANY, tombstone=True, missing_ok=True),
        c.with_digest(c.SetStreamMetadata, ID, "s", {}, 1, 0, missing_ok=True),
        c.with_digest(c.UpdateSubscription, ID, "sub", {}, b"{}"),
        c.with_digest(c.TruncateStream, ID, "s", 1),
        c.with_digest(
            c.SetStreamMetadata, ID, "s", {"max_age": 9, "max_count": 3, "custom": b"{}"}
        ),
        c.with_digest(c.RecordSnapshot, ID, "source", "s", 0, b"data", "text/plain", b"{}"),
        c.with_digest(c.DeleteSnapshot, ID, "source", "s", 0),
        c.with_digest(c.SaveSubscription, ID, "new", TAGGED.clauses, 1, {"window": 5}),
        c.with_digest(c.UpdateSubscription, ID, "sub", {"max_retries": 5}),
        c.with_digest(c.WidenSubscription, ID, "sub", TAGGED.clauses),
        msgspec.structs.replace(append(c.stream_append("s", ANY, [FULL])), context=[b'{"a":1}']),
        c.with_digest(c.QueueSkipped, ID, 1, (1, 2), True),
        c.with_digest(c.RetireSubscription, ID, "sub"),
        c.with_digest(c.RemoveSubscription, ID, "sub"),
        c.with_digest(c.ResetSubscription, ID, "sub", 2),
        c.with_digest(c.Claim, ID, 1, 0, ID, 0, 3, (1, 2), 10, True, (1,), nacks),
        c.with_digest(c.Settle, ID, 1, 0, ID, (1,), nacks),
        c.with_digest(c.Gone, ID, 1, ID, well=True),
        c.with_digest(c.Tick, ID, 1),
        c.with_digest(c.Unpark, ID, "sub", True, (1, 2), 0, 10),
        c.with_digest(c.Barrier, ID),
        replace_tick("$schedule:sub", -1, 1, ScheduledTick(to_datetime(START), to_series("sub"))),
    ]
    return [msgspec.structs.replace(command, expires=EXPIRES) for command in made]


def test_the_samples_cover_every_kind_of_command() -> None:
    kinds = {type(command) for command in samples()}
    assert kinds | {*NODE, c.Adopt} == set(get_args(c.Command))
    for command in samples():
        admit(command)


ODD: dict[type, list[Any]] = {
    int: [-(2**63), -4, -1, 0, 1, 2**31, limits.POSITION_MAX, 2**63 - 1, 2**63, 2**64 - 1],
    str: [
        "",
        "a",
        "$system",
        "$events",
        "\0",
        "\ud800",
        "ü" * 300,
        "x" * 600,
        "*",
        "\x1a" + "0" * 32,
    ],
    bytes: [b"", b"x", b"\0" * 16, b"\xff" * 16, b"{", b"[1]", b"{}", b"\xff" * 17],
    bool: [True, False],
    type(None): [None],
    msgspec.UnsetType: [],
}


def changed(value: Any) -> Iterator[Any]:
    """The value with one part of it replaced by each odd value of the same type."""
    if isinstance(value, msgspec.Struct):
        for name in value.__struct_fields__:
            for part in changed(getattr(value, name)):
                yield msgspec.structs.replace(value, **{name: part})
    elif isinstance(value, (tuple, list)):
        yield type(value)()
        yield type(value)([*value, *value])
        for index, part in enumerate(value):
            for odd in changed(part):
                yield type(value)([*value[:index], odd, *value[index + 1 :]])
    elif isinstance(value, dict):
        yield {**value, "odd": 1}
        for key, part in value.items():
            for odd in changed(part):
                yield {**value, key: odd}
    else:
        yield from ODD[type(value)]


def whole(command: c.Command) -> c.Command | None:
    """The command with the sizes and digests of its content, as it arrives from another process;
    None if it cannot be sent.
    """
    try:
        if isinstance(command, c.AppendEvents):
            parts = tuple(c.stream_append(p.stream, p.expected, p.events) for p in command.appends)
            command = msgspec.structs.replace(command, appends=parts)
        command = msgspec.structs.replace(command, digest=c.recompute_digest(command))
        return c.decode_entry(c.encode_entry(c.Entry(1, 1, [command]))).commands[0]
    except UnicodeEncodeError, OverflowError, pyesdb.NewerFormat:
        return None


@pytest.mark.usefixtures("unrecorded")
def test_no_admitted_command_makes_the_machine_raise(lab: Lab) -> None:
    lab.do(c.RaiseMachine, 3)
    lab.append("s", [event("T", tags=["x"]), event("U")])
    lab.do(c.SaveSubscription, "sub", (), 0, {})
    admitted = refused = 0
    for sample in samples():
        for odd in changed(sample):
            command = whole(odd)
            if command is None:
                continue
            try:
                admit(command)
            except pyesdb.RequestError:
                refused += 1
                continue
            admitted += 1
            assert c.encoded_size(command) <= c.weight(command)[1]
            seq = lab.applier.begin()[0]
            apply(lab.tx, c.Entry(seq + 1, START, [command]))
            lab.applier.rollback()
    assert admitted > 200
    assert refused > 600


def test_sizes_and_digests_of_a_client_are_not_trusted() -> None:
    good = append()
    part = good.appends[0]
    lies = [
        msgspec.structs.replace(good, digest=ID),
        msgspec.structs.replace(good, appends=(msgspec.structs.replace(part, size=1),)),
        msgspec.structs.replace(good, appends=(msgspec.structs.replace(part, digest=ID),)),
        msgspec.structs.replace(good, appends=(msgspec.structs.replace(part, events=[event()]),)),
        msgspec.structs.replace(c.with_digest(c.TruncateStream, ID, "s", 1), before=2),
    ]
    for lie in lies:
        with pytest.raises(pyesdb.RequestError, match=r"digest|size"):
            admit(lie)


@pytest.mark.parametrize("kind", [*NODE, c.Adopt])
def test_internal_commands_are_refused_from_clients(kind: type[Any]) -> None:
    wanted = kind.__struct_fields__[3:]
    command = kind(ID, ID, EXPIRES, *[0 for _ in wanted])
    with pytest.raises(pyesdb.AccessDenied, match=kind.__name__):
        admit(command)


def test_a_time_that_sqlite_cannot_store_is_refused() -> None:
    for time in (2**63, 2**63 - 1, -(2**63)):
        record = (*event()[:2], time, *event()[3:])
        with pytest.raises(pyesdb.InvalidEvent, match="time"):
            admit(append(c.stream_append("s", ANY, [record])))


def test_the_size_of_a_command_counts_names_and_conditions() -> None:
    names = [f"{n:05}{'x' * 500}" for n in range(2200)]
    large = pyesdb.Query([pyesdb.QueryItem(tags=[name]) for name in names[:999]])
    assert append(condition=c.Condition(large.clauses, 0)).condition is not None  # 0.5 MB
    streams = tuple(sorted(names))
    with pytest.raises(pyesdb.LimitExceeded, match="selector_bytes = 1,048,576") as caught:
        append(condition=c.Condition((Clause(streams=streams),), 0))
    assert caught.value.setting == "selector_bytes"
    with pytest.raises(pyesdb.LimitExceeded, match="selector_bytes"):
        c.with_digest(c.SaveSubscription, ID, "sub", (Clause(streams=streams),), 0, {})
    many = [f"{n:05}{'x' * 500}" for n in range(10_000)]
    with pytest.raises(pyesdb.LimitExceeded, match="split the call") as caught:
        append(*[c.stream_append(name, ANY, events(1)) for name in many], many=True)
    assert caught.value.setting == "command_bytes"


def test_an_entry_of_a_later_release_raises_newer_format(lab: Lab) -> None:
    commands = samples()[:4]
    entry = msgspec.msgpack.decode(c.encode_entry(c.Entry(1, 1, commands)))
    later = [
        lambda e: e[2][3].update(command="of_the_future"),
        lambda e: e[2][3].update(of_the_future=1),
        lambda e: e[2][0]["appends"][0].append("of the future"),
        lambda e: e[2][0]["condition"][0][0].update(of_the_future=1),
        lambda e: e.append("of the future"),
    ]
    assert c.decode_entry(msgspec.msgpack.encode(entry)).commands == commands
    for change in later:
        newer = msgspec.msgpack.decode(msgspec.msgpack.encode(entry))
        change(newer)
        with pytest.raises(pyesdb.NewerFormat, match="upgrade"):
            c.decode_entry(msgspec.msgpack.encode(newer))


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[Lab]:
    made = Lab(tmp_path / "store.db")
    yield made
    made.close()


@pytest.mark.parametrize("context", [[], [b"{}", b"{}"], [b"[1]"], [b'{"a":']])
def test_a_context_must_be_one_object_for_each_event(context: list[bytes]) -> None:
    command = append(c.stream_append("s", ANY, [FULL]))
    with pytest.raises(pyesdb.RequestError):
        admit(msgspec.structs.replace(command, context=context))
