"""A page of columns has the same events as a page of rows."""

import random
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.embedded.database import open_directory
from pyesdb.engine.store.reading import columns as joining
from pyesdb.model.calls import queries as q
from pyesdb.model.errors import RequestError
from pyesdb.model.events import ANSWER_BYTES, Origin
from pyesdb.wire import codec
from tests.support.server.tools import serving

STREAMS = ["long", "a,b", 'quote"\\', "0s,1s", "名前😀", "$events"]
TYPES = ["Plain", "with,comma", "Ünï😀", "16s"]
DATA = [b"", b"\0", b"\0a\0\0", b"\xff\xfe\x80", b"\xf0\x9f", b",", b"\xef\xbb\xbf", b"x" * 3000]
MB = 1 << 20


def generated(rng: random.Random) -> NewEvent:
    more: dict[str, Any] = {}
    if rng.random() < 0.3:
        more["metadata"] = {"k,\0": rng.choice(["", "é\0", 2**70])}
    if rng.random() < 0.5:
        more["tags"] = rng.sample(["t", "u,v", "ü"], rng.randint(1, 2))
    if rng.random() < 0.2:
        more["time"] = datetime(1970, 1, 1, tzinfo=UTC) + timedelta(days=rng.randint(-1, 1) * 9999)
    if rng.random() < 0.3:
        return NewEvent(rng.choice(TYPES), {"n": rng.randrange(2)}, **more)
    kind = rng.choice([None, 'text/plain; a="b,\\c"'])
    data = rng.choice([*DATA, rng.randbytes(20)])
    return NewEvent(rng.choice(TYPES), data, content_type=kind, **more)


@pytest.fixture(scope="module")
def database(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    """The backend of a directory with generated events, some hidden and some removed."""
    path, rng = tmp_path_factory.mktemp("columns") / "data", random.Random(1)
    with pyesdb.open(path, durability="os") as db:
        store = db.store()
        for turn in range(60):
            stream = rng.choice(STREAMS) if turn % 2 else "long"
            events = [generated(rng) for _ in range(rng.randint(1, 40))]
            store.append(None if stream == "$events" else stream, events)
            if turn == 20:
                store.append("gone", [NewEvent("Gone", b"")] * 150)
        store.delete_stream("gone")
        store.truncate_stream("long", before_version=30)
        store.scavenge()
        store.truncate_stream("long", before_version=50)
    found = opened(path)
    yield found
    found.close()


def opened(path: Any) -> Any:
    options: Any = {"create": False, "read_only": True, "exclusive": False, "config": None}
    return open_directory(path, durability="fsync", timeout=15.0, **options)


def ask(store: Any, query: Any, joined: list[Any]) -> Any:
    """The answer as a client gets it. Answers with columns are added to `joined`."""
    answer = store.ask(codec.decode_query(codec.encode_query(query)))
    if isinstance(answer, q.ColumnPage):
        joined.append(answer)
    data = codec.encode_answer(answer)
    assert len(data) <= ANSWER_BYTES + 1000
    return codec.decode_answer(query, data, Origin(store.store_id, store.incarnation))


def read(store: Any, query: Any, joined: list[Any] | None) -> tuple[Any, ...]:
    """The events of a whole read, its version and its head. Without `joined`, ask for rows."""
    seen = [] if joined is None else joined
    page = ask(store, query, seen)
    events = page.events
    while page.following is not None:
        page = ask(store, q.ContinueRead(query, page.following, joined is not None), seen)
        events += page.events
    assert joined is not None or not seen
    return events, page.version, page.head


READS = [
    q.ReadAll(),
    q.ReadAll(after=17, before=900),
    q.ReadAll(limit=333),
    q.ReadAll(until=700),
    q.ReadAll(select=select.tags("t")),
    q.ReadAll(select=select.event_type("16s", "Ünï😀"), limit=200),
    q.ReadAll(select=select.stream("long") | select.tags("ü")),
    q.ReadStream("long"),
    q.ReadStream("long", first=70, last=400),
    q.ReadStream("long", limit=150),
    q.ReadStream("long", until=800),
]


@pytest.mark.parametrize("backwards", [False, True])
def test_columns_have_the_same_events_as_rows(database: Any, backwards: bool) -> None:
    store = database.find("default", None, None)
    for forwards in READS:
        query, joined = replace(forwards, backwards=backwards), []
        assert read(store, query, joined) == read(store, query, None), query
        assert joined, query


@pytest.mark.parametrize(
    "query", [q.ReadAll(select=select.payload({"n": 1})), q.ReadAll(hidden=False)]
)
def test_a_read_that_filters_events_gets_rows_instead_of_columns(database: Any, query: Any) -> None:
    store = database.find("default", None, None)
    assert read(store, query, []) == read(store, query, None)


@pytest.mark.slow
def test_a_long_gap_of_scavenged_events_is_skipped_in_one_page(data_dir: Any) -> None:
    with pyesdb.open(data_dir, durability="os") as db:
        for stream in ("kept", *["gone"] * 20, "kept"):
            db.store().append(stream, [NewEvent("E", b"") for _ in range(1000)])
        db.store().delete_stream("gone")
        db.store().scavenge()
    database, joined = opened(data_dir), []
    try:
        store = database.find("default", None, None)
        assert read(store, q.ReadAll(), joined) == read(store, q.ReadAll(), None)
    finally:
        database.close()
    assert 0 < len(joined) <= 3


def test_rows_are_sent_instead_of_columns_if_sqlite_returns_another_order(
    database: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, text, joined = database.find("default", None, None), joining._join_statement, []
    shuffled = "FROM (SELECT * FROM page ORDER BY created % 7, type LIMIT 9999)"
    monkeypatch.setattr(
        joining, "_join_statement", lambda name: text(name).replace("FROM page", shuffled)
    )
    assert read(store, q.ReadAll(), joined) == read(store, q.ReadAll(), None)
    assert not joined


@pytest.mark.slow
@pytest.mark.parametrize("sizes", [[MB - 100] * 6, [60_000] * 150, [3_000] * 3000])
def test_large_events_after_small_ones_are_read_correctly(data_dir: Any, sizes: list[int]) -> None:
    with pyesdb.open(data_dir, durability="os") as db:
        db.store().append("s", [NewEvent("E", b"")] * 400)
        for size in sizes:  # each column fits into an answer, but all together do not
            db.store().append(
                "s", NewEvent("E", bytes(size // 2), metadata={"": "m" * (size // 2)})
            )
        db.store().append("s", [NewEvent("E", b"")] * 1000)
    database, joined = opened(data_dir), []
    try:
        store = database.find("default", None, None)
        for query in (q.ReadAll(), q.ReadStream("s", backwards=True)):
            assert read(store, query, joined) == read(store, query, None)
    finally:
        database.close()
    assert joined


def test_sqlite_stops_building_columns_at_a_large_event(data_dir: Any) -> None:
    """Otherwise it would read thousands of large events for a page that cannot be sent."""
    with pyesdb.open(data_dir, durability="os") as db:
        db.store().append("s", [NewEvent("E", bytes(size)) for size in [1] * 200 + [70_000]])
    database, joined = opened(data_dir), []
    try:
        assert len(read(database.find("default", None, None), q.ReadAll(), joined)[0]) == 201
    finally:
        database.close()
    assert not joined


def test_a_malformed_page_raises_a_typed_error(database: Any) -> None:
    store, joined, query = database.find("default", None, None), [], q.ReadAll(limit=128)
    read(store, query, joined)
    good = joined[0].events
    for name, value in msgspec.structs.asdict(good).items():
        wrong: list[Any] = [{}, "text"]
        if isinstance(value, bytes):
            wrong += [b"", b"\xff", value + b",1"]
        if name.endswith("_sizes"):
            wrong += [b"0x" + value, b"9" * 30 + value, b"-" + value, value.replace(b",", b"", 1)]
        for bad in wrong:
            data = codec.encode_answer(replace(joined[0], events=replace(good, **{name: bad})))
            with pytest.raises(RequestError, match=r"[Mm]alformed"):
                codec.decode_answer(query, data, Origin("default", 1))


@pytest.mark.slow
def test_a_client_asks_for_columns(data_dir: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    rng, pages, build = random.Random(2), [], codec.events_of
    monkeypatch.setattr(codec, "events_of", lambda *a: pages.append(a) or build(*a))
    with pyesdb.open(data_dir, durability="os") as local:
        for _ in range(5):
            local.store().append("s", [generated(rng) for _ in range(1000)])
        wanted = local.store().read_all().to_list()
        with serving(local, open_to_all=True) as server, pyesdb.open(server.url()) as db:
            assert db.store().read_all().to_list() == wanted
            assert len(pages) >= 3
