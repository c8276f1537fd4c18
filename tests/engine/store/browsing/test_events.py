"""Previews, the bounded search, positions by time, and the chain of causes."""

from typing import Any

import pytest
from msgspec.structs import replace

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.engine.store.reading.browsing import causes, previews
from pyesdb.model.calls import browsing as b
from pyesdb.model.durations import to_us
from pyesdb.wire import codec


def found_by(ask: Any, query: b.Previews) -> tuple[list[int], list[b.PreviewPage]]:
    """The positions of all pages of a search, and the pages."""
    pages = [ask(query)]
    while (following := pages[-1].next) is not None:
        pages.append(ask(replace(query, **{"before" if query.backwards else "after": following})))
    return [event.position for page in pages for event in page.events], pages


@pytest.mark.parametrize("hidden", [True, False])
def test_previews_work_through_a_server(hidden: bool) -> None:
    query = b.Previews(hidden=hidden)
    assert codec.decode_query(codec.encode_query(query)) == query


def test_a_preview_has_the_first_bytes_and_the_true_sizes(store: Any, ask: Any) -> None:
    big = NewEvent("Big", b"\xff" * 300_000, metadata={"note": "x" * 300_000}, tags=["a", "b"])
    store.append("s", [NewEvent("Empty", b"", content_type="text/plain"), big])
    large, empty = ask(b.Previews()).events
    event = store.read("s", backwards=True).first()
    assert (large.data, large.data_size) == (b"\xff" * 512, 300_000)
    assert (large.metadata, large.metadata_size) == (b'{"note":"' + b"x" * 503, 300_011)
    same = (
        "position",
        "stream",
        "version",
        "type",
        "id",
        "created",
        "time",
        "content_type",
        "tags",
    )
    assert [getattr(large, name) for name in same] == [getattr(event, name) for name in same]
    assert (empty.data, empty.metadata, empty.content_type) == (b"", b"", "text/plain")
    numbers = {found.type: found.number for found in ask(b.EventTypes()).types}
    assert numbers == {"Empty": empty.type_number, "Big": large.type_number}


def test_a_page_of_large_previews_fits_in_one_answer(store: Any, ask: Any) -> None:
    for _ in range(2):
        store.append("s", [NewEvent("E", bytes(70_000)) for _ in range(35)])
    positions, pages = found_by(ask, b.Previews(limit=100, data_bytes=b.PREVIEW_BYTES_MAX))
    assert positions == [*range(70, 0, -1)]
    assert max(len(codec.encode_answer(page)) for page in pages) < 4 << 20


SELECTORS = [
    None,
    select.event_type("T1"),
    select.tags("t2") & select.event_type("T0"),
    select.stream("s-1") & select.event_type("T2"),
    select.pattern(stream="*-3") | select.tags("t1"),
    select.payload({"n": 7}),
    select.event_type("Unknown"),
]


@pytest.mark.parametrize("is_slow", [False, True])
def test_a_search_finds_the_same_events_as_a_read(
    store: Any, ask: Any, monkeypatch: pytest.MonkeyPatch, request: Any, is_slow: bool
) -> None:
    if is_slow:
        request.getfixturevalue("no_time")
    monkeypatch.setattr(previews, "_SPAN", 7)
    monkeypatch.setattr(previews, "_POSITIONS_MAX", 3)
    for n in range(30):
        store.append(f"s-{n % 4}", NewEvent(f"T{n % 3}", {"n": n % 10}, tags=[f"t{n % 5}"]))
    for selector in SELECTORS:
        wanted = [event.position for event in store.read_all(select=selector, after=2, before=29)]
        query = b.Previews(selector, after=2, before=29, limit=4)
        assert found_by(ask, query)[0] == wanted[::-1], selector
        assert found_by(ask, replace(query, backwards=False))[0] == wanted, selector


@pytest.mark.usefixtures("no_time")
def test_a_search_without_an_index_stops_and_reports_its_progress(store: Any, ask: Any) -> None:
    store.append("s", [NewEvent("E", {"n": n}) for n in range(10)])
    page = ask(b.Previews(select.payload({"n": 0})))
    assert (page.events, page.timed_out, page.next, page.head) == ([], True, 10, 10)


def test_a_full_last_page_has_no_next_page(store: Any, ask: Any) -> None:
    store.append("s", [NewEvent("E")] * 3)
    assert [ask(b.Previews(limit=limit)).next for limit in (2, 3)] == [2, None]


def test_previews_of_a_stream_show_only_its_visible_events(store: Any, ask: Any) -> None:
    def versions(**more: Any) -> list[int]:
        return [event.version for event in ask(b.Previews(stream="s", **more)).events]

    for n in range(6):
        store.append("s", NewEvent(f"T{n % 2}"))
        store.append("other", NewEvent("T0"))
    store.truncate_stream("s", before_version=2)
    assert versions() == [5, 4, 3, 2]
    assert versions(first=3, last=4, backwards=False) == [3, 4]
    assert versions(select=select.event_type("T0"), last=99) == [4, 2]
    assert versions(first=6) == versions(last=1) == []
    store.delete_stream("s")
    with pytest.raises(pyesdb.StreamDeleted):
        versions()
    with pytest.raises(pyesdb.StreamNotFound):
        ask(b.Previews(stream="missing"))


def test_times_are_converted_to_positions(store: Any, ask: Any, clock: Any) -> None:
    times = [to_us(clock.now) - 1]
    for count in (2, 0, 3):
        store.append("s", [NewEvent("E")] * count)
        clock.move(minutes=1)
        times.append(to_us(clock.now) - 1)
    assert ask(b.PositionsAt(tuple(times))) == [0, 2, 2, 5]
    page = ask(b.Previews(until_time=times[1]))
    assert ([event.position for event in page.events], page.head) == ([2, 1], 2)


def test_arguments_are_checked(store: Any, ask: Any) -> None:
    store.save_subscription("s", select.everything)
    for query in (
        b.Previews(limit=0),
        b.Previews(limit=b.ROWS_MAX + 1),
        b.Previews(after=-1),
        b.Previews(before=2**63),
        b.Previews(data_bytes=1 << 20),
        b.Previews(first=1),
        b.Previews(stream="s", last=2**63),
        b.PositionsAt((0,) * 101),
        b.Related(2**63),
        b.Related(1, known=(1,) * 100),
        b.EventTypes(limit=-1),
        b.StreamRows(limit=0),
        b.SnapshotRows(after=("s", "x", 2**63)),
        b.SubscriptionStates(limit=0),
        b.DeliveriesOf((2**63,)),
        b.DeliveriesOf((1,) * 1001),
        b.ParkedGroups("s", limit=0),
        b.ParkedPositions("s", after=2**63),
        b.ParkedPreviews("s", data_bytes=-1),
    ):
        with pytest.raises(pyesdb.RequestError):
            ask(query)


# -- the chain of causes


def caused(store: Any, kind: str, cause: Any = None, *, after: int = 0) -> Any:
    store.append("noise", [NewEvent("Noise", metadata={"causation_id": 5})] * after)
    store.append("s", NewEvent(kind) if cause is None else NewEvent(kind).caused_by(cause))
    return store.read("s", backwards=True).first()


def tree(chain: b.Chain) -> list[str]:
    return ["-" * link.depth + link.event.type for link in chain.links]


def test_related_events_include_causes_and_effects_but_no_siblings(store: Any, ask: Any) -> None:
    root = caused(store, "Root")
    cause = caused(store, "Cause", root)
    this = caused(store, "This", cause, after=300)
    caused(store, "Sibling", cause)
    first = caused(store, "First", this)
    caused(store, "Second", this)
    caused(store, "Deep", first)
    chain = ask(b.Related(this.position))
    assert tree(chain) == ["Root", "-Cause", "--This", "---First", "----Deep", "---Second"]
    assert not chain.more
    assert len(ask(b.Related(root.position)).links) == 7
    assert tree(ask(b.Related(256))) == ["Noise"]
    assert ask(b.Related(9999)).links == []


@pytest.mark.parametrize("bound", ["positions", "time"])
def test_a_search_for_causes_is_bounded_and_can_continue(
    store: Any, ask: Any, monkeypatch: pytest.MonkeyPatch, request: Any, bound: str
) -> None:
    if bound == "time":
        request.getfixturevalue("no_time")
    else:
        monkeypatch.setattr(causes, "SPAN", 200)
    this = caused(store, "This", caused(store, "Cause", caused(store, "Root")), after=300)
    caused(store, "Deep", caused(store, "Effect", this), after=300)
    chain = ask(b.Related(this.position))
    assert (tree(chain), chain.more) == (["This", "-Effect"], True)
    while chain.more:
        known = tuple(link.event.position for link in chain.links)
        chain = ask(b.Related(this.position, chain.low, chain.high, known))
    assert tree(chain) == ["Root", "-Cause", "--This", "---Effect", "----Deep"]


def test_related_events_are_marked_as_truncated_if_there_are_too_many_effects(
    store: Any, ask: Any
) -> None:
    root = caused(store, "Root")
    store.append("s", [NewEvent("Effect").caused_by(root) for _ in range(causes.LINKS_MAX + 1)])
    chain = ask(b.Related(1))
    assert (len(chain.links), chain.full, chain.more) == (causes.LINKS_MAX + 1, True, False)
