"""Whichever index a selector walks, reads and conditions find the same events as a plain scan."""

from collections.abc import Iterator
from contextlib import closing
from functools import reduce
from operator import and_, or_
from pathlib import Path
from random import Random

import pytest

from pyesdb import RecordedEvent, Selector, select
from pyesdb.engine.machine import append_conditions, indexes
from pyesdb.engine.store.reader import open_file
from pyesdb.engine.store.reading import plan, read
from pyesdb.model import commands as c
from pyesdb.model.calls import queries as q
from pyesdb.model.calls.outcomes import Appended, Refused
from pyesdb.model.events import Origin, Record
from pyesdb.model.selectors import Clause, selects
from pyesdb.model.versions import ANY
from tests.support.machine.lab import Lab, event

pytestmark = [
    pytest.mark.usefixtures("unrecorded"),
    pytest.mark.parametrize(
        "seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 30))]
    ),
]


def skewed(random: Random) -> int:
    """Return a small number. Each number is less than half as common as the previous one."""
    return int(random.expovariate(0.9))


def some_stream(random: Random, category: int) -> str:
    return f"c{category}-{random.choice((0, random.randrange(12)))}"


def some_event(random: Random) -> Record:
    tags = sorted({f"t{skewed(random)}" for _ in range(random.randrange(4))})
    data = b'{"indexed":%d,"other":%d}' % (skewed(random), skewed(random))
    return event(f"T{skewed(random)}", tags=tags, data=data)


def some_selector(random: Random, *, for_condition: bool) -> Selector:
    def number() -> int:
        return random.choice((skewed(random), random.randrange(6)))

    def some_clause() -> Selector:
        streams = [some_stream(random, number()) for _ in range(random.choice((1, 2, 8)))]
        parts = [
            select.tags(f"t{number()}"),
            select.tags(f"t{number()}"),
            select.event_type(f"T{number()}", f"T{number()}"),
            Selector((Clause(streams=tuple(sorted(set(streams)))),)),
        ]
        if not for_condition:
            parts += [
                select.pattern(stream=f"c{number()}-*"),
                select.pattern(stream=random.choice(("c*", "c1-1*", "c0*1", "*-0", "c1-1"))),
                select.pattern(type=f"*{number()}"),
                select.payload({"indexed": number()}),
                select.payload({"other": number()}),
            ]
        return reduce(and_, random.sample(parts, random.randint(1, 3)))

    return reduce(or_, [some_clause() for _ in range(random.choice((1, 1, 3)))])


@pytest.fixture
def filled(tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch) -> Iterator[Lab]:
    """A store with gaps, and with recent and indexed events. Odd seeds make every index long."""
    random = Random(seed)
    monkeypatch.setattr(plan, "_STREAMS_MAX", 3)
    if seed % 2:
        monkeypatch.setattr(indexes, "FEW", 3)
        monkeypatch.setattr(append_conditions, "_NARROW", 3)
        monkeypatch.setattr(append_conditions, "_PAGE", 8)
        monkeypatch.setattr(plan, "_SHORT", 6)
        monkeypatch.setattr(read, "SPAN", 70)
        monkeypatch.setattr(read, "_SKIPPED_ROWS_MAX", 2)
    with closing(Lab(tmp_path / "store.db")) as lab:
        lab.do(c.RaiseMachine, (6, 6, 6, 5, 2)[seed % 5])
        lab.configure(indexed_payload=["indexed"])
        for count in [100, 2, 1] * 4:
            streams = [some_stream(random, skewed(random)) for _ in range(count)]
            lab.send(*[lab.appending((name, ANY, [some_event(random)])) for name in streams])
        lab.do(c.TruncateStream, "c0-0", 20)
        lab.do(c.DeleteStream, "c1-1", ANY)
        lab.do(c.Scavenge, 0, 100)
        yield lab


def run(source: read.Source, query: q.ReadAll | q.ReadStream) -> list[RecordedEvent]:
    reading = read.create_read(source, query)
    events = reading.open()
    while page := reading.next_page():
        events += page
    return events


def scan(events: list[RecordedEvent], selector: Selector) -> list[int]:
    return [e.position for e in events if selects(selector, e.stream, e.type, e.tags, e.data)]


def test_reads_return_the_events_of_a_plain_scan(filled: Lab, seed: int) -> None:
    random, nonempty = Random(seed), 0
    with open_file(filled.path) as reader:
        source = read.OneConnection(reader, Origin("lab", 1))
        events = run(source, q.ReadAll())
        for _ in range(120):
            selector = some_selector(random, for_condition=False)
            after, before = sorted(random.choice(([0, 500], random.sample(range(430), 2))))
            matches = [position for position in scan(events, selector) if after < position < before]
            nonempty += bool(matches)
            for backwards in (False, True):
                limit = random.choice((None, None, 1, 7))
                query = q.ReadAll(after, before, selector, backwards=backwards, limit=limit)
                expected = sorted(matches, reverse=backwards)[:limit]
                assert [e.position for e in run(source, query)] == expected, query
            earlier = run(source, q.ReadStream("c0-0", until=after))
            assert earlier == [e for e in events if e.stream == "c0-0" and e.position <= after]
    assert nonempty > 40


def test_conditions_agree_with_a_plain_scan(filled: Lab, seed: int) -> None:
    random, failed = Random(seed), 0
    with open_file(filled.path) as reader:
        events = run(read.OneConnection(reader, Origin("lab", 1)), q.ReadAll())
    rows = [(e.position, e.stream, e.type, e.tags) for e in events]
    for _ in range(150):
        stream, record = some_stream(random, skewed(random)), some_event(random)
        rows.append((filled.tx.state.position + 1, stream, record[0], record[6]))
        selector = some_selector(random, for_condition=True)
        matches = [position for position, *names in rows if selects(selector, *names, b"")]
        after = random.choice([0, random.randrange(400), *matches[-2:]])
        _, outcome = filled.send(
            filled.appending((stream, ANY, [record])),  # the condition must see this event, too
            filled.appending(("audit", ANY, [event()]), condition=selector, after=after),
        )
        if later := [position for position in matches if position > after]:
            assert isinstance(outcome, Refused), (selector, after)
            assert outcome.fields["position"] in later, (selector, after)
            failed += 1
        else:
            assert isinstance(outcome, Appended), (selector, after)
    assert 30 < failed < 130
