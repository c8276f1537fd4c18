"""Several stores on one simulated log."""

import threading
from collections.abc import Sequence
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from pyesdb.engine.log import part_sender, parts
from pyesdb.engine.log.contract import Batch, LogStatus, NotYetError, State
from pyesdb.engine.log.periods import End, LogProgress, LogRecord, Period, PeriodLog
from pyesdb.model import commands as c
from pyesdb.model.calls.outcomes import Appended
from pyesdb.model.errors import NewerFormat, StoreFailed
from pyesdb.model.versions import ANY
from tests.support.replicated.members import FAULTS, START, Member
from tests.support.replicated.simulated import SharedLog, SimulatedCarrier
from tests.support.waiting import until

PERIODS = (1, 0), (1, 500), (2, 0), (3, 7)


class Store:
    """A replica whose file is a list of entries."""

    def __init__(self, node: SimulatedCarrier, incarnation: int = 1, after: int = 0) -> None:
        self.period = incarnation, after
        self.file: list[c.Entry] = []
        self.error: Exception | None = None
        self.notices = 0
        self.start(node)

    def start(self, node: SimulatedCarrier) -> None:
        self.calls: dict[bytes, Batch] = {}
        self.log = node.log(*self.period)
        self.log.start(self.period[1] + len(self.file), 0, self.deliver)

    def deliver(self, entries: Sequence[c.Entry]) -> None:
        self.notices += not entries
        if entries and self.error:
            raise self.error
        self.file += entries
        for entry in entries:
            if batch := self.calls.pop(entry.commands[0].id, None):
                self.log.settle(batch)

    def propose(self, name: bytes, expires: int = 2 * START) -> Batch:
        batch = Batch([c.with_digest(c.Barrier, name)], expires)
        self.calls[name] = batch
        self.log.propose(batch)
        return batch


def messages(stream: SharedLog) -> list[list[Any]]:
    entries: Any = stream.entries
    return [msgspec.msgpack.decode(entry.commands[0])[1] for entry in entries]


def history(stream: SharedLog, period: tuple[int, int]) -> list[c.Entry]:
    batches = [
        (entry.time, c.decode_entry(body).commands)
        for entry, message in zip(stream.entries, messages(stream), strict=True)
        for key, body in message
        if tuple(key) == period
    ]
    return [c.Entry(number, *batch) for number, batch in enumerate(batches, period[1] + 1)]


@pytest.fixture
def stream() -> SharedLog:
    return SharedLog(0, lambda: START, FAULTS[0])


@pytest.mark.parametrize("seed", range(12))
def test_each_period_gets_exactly_its_own_parts_of_the_shared_stream(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    random = Random(seed)
    monkeypatch.setattr(parts, "CACHED_BYTES", 1000)
    monkeypatch.setattr(part_sender, "PARTS_MAX", random.choice([1, 3, 1000]))
    monkeypatch.setattr(part_sender, "FLIGHTS_MAX", random.choice([1, 1, 4]))
    stream = SharedLog(seed, lambda: START + random.randrange(1000), FAULTS[seed % 3])
    nodes = [SimulatedCarrier(stream) for _ in range(3)]
    stores = [[Store(node, *period) for period in PERIODS] for node in nodes]
    for _ in range(150):
        number = random.randrange(3)
        store = random.choice(stores[number])
        store.propose(random.randbytes(16))
        match random.randrange(30):
            case 0:  # a power cut
                nodes[number].close()
                nodes[number] = SimulatedCarrier(stream)
                for store in stores[number]:
                    del store.file[random.randint(0, len(store.file)) :]
                    store.start(nodes[number])
            case 1:
                nodes[number].logs.hold()
                nodes[number].confirm()
            case 2 | 3:
                store.error = None if store.error else NotYetError(1.0)
            case steps:
                for _ in range(steps % 5):
                    stream.step()
    replicas = [store for node in stores for store in node]
    for store in replicas:
        store.error = None
    stream.settle()
    for store in replicas:
        assert store.file == history(stream, store.period)
        assert not store.calls


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_the_replicas_of_each_store_end_with_equal_files(tmp_path: Path, seed: int) -> None:
    random, stream = Random(seed), SharedLog(seed, lambda: START, FAULTS[seed])
    nodes = [SimulatedCarrier(stream) for _ in range(3)]

    def join(store: int, node: int) -> Member:
        source: Any = SimpleNamespace(member=lambda: nodes[node].log(store))
        return Member(source, tmp_path / f"{store}-{node}.db", lambda: START)

    stores = [[join(store, node) for node in range(3)] for store in range(3)]
    for _ in range(200):
        member, id_ = random.choice(random.choice(stores)), random.randbytes(16)
        append = c.stream_append("s", ANY, [("E", id_, None, None, b"1", b"", ())])
        member.post(c.append_events(id_, [append], None, None, many=False))
        if random.random() < 0.05:
            member.crash()
            member.proposer.follow()
        for _ in range(random.randrange(4)):
            stream.step()
    stream.settle()
    for members in stores:
        ids = [id_ for _, id_ in members[0].events()]
        for member in members:
            assert member.chain() == members[0].chain()
            assert all(isinstance(call.answer, Appended) for call in member.calls)
            assert all(ids.count(call.command.id) == 1 for call in member.calls)
            member.close()


@pytest.mark.parametrize("error", [NotYetError(1.0), OSError()])
def test_a_stuck_store_delays_no_other_and_buffers_no_entries(
    stream: SharedLog, monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    monkeypatch.setattr(parts, "CACHED_BYTES", 0)
    node = SimulatedCarrier(stream)
    stuck, other = Store(node, 1), Store(node, 2)
    stuck.error = error
    for number in range(4):
        stuck.propose(b"%d" % number)
        other.propose(b"%d" % number)
        for _ in range(10):
            stream.step()
    assert (len(stuck.file), len(other.file)) == (0, 4)
    assert len(node.logs.index._newest_cache.batches) == 1
    stuck.error = None
    stream.settle()
    assert node.fetches
    assert stuck.file == history(stream, stuck.period)


def test_small_batches_share_a_message_and_a_large_batch_gets_its_own(stream: SharedLog) -> None:
    node = SimulatedCarrier(stream)
    for number, size in enumerate([1, 1, 1, part_sender.MESSAGE_BYTES, 1, 1]):
        Store(node, number).propose(bytes(size))
    stream.settle()
    assert list(map(len, messages(stream))) == [3, 1, 2]


@pytest.mark.parametrize(("gather_s", "sizes"), [(0.02, [10, 10]), (0.0, [10, 1, 9])])
def test_a_message_waits_briefly_for_the_next_batches_of_recent_callers(
    stream: SharedLog, monkeypatch: pytest.MonkeyPatch, gather_s: float, sizes: list[int]
) -> None:
    monkeypatch.setattr(part_sender, "GATHER_S", gather_s)
    node = SimulatedCarrier(stream)
    stores = [Store(node, number) for number in range(10)]
    for store in stores:
        store.propose(b"first")
    while not node.logs.index.messages:
        stream.step()
    stores[0].propose(b"second")
    stream.step()
    for store in stores[1:]:
        store.propose(b"second")
    stream.settle()
    assert list(map(len, messages(stream))) == sizes


def test_no_batch_is_sent_after_it_is_settled_or_expired_or_closed(stream: SharedLog) -> None:
    node = SimulatedCarrier(stream)
    settled, expired, closed, sent = stores = [Store(node, number) for number in range(4)]
    settled.log.settle(settled.propose(b"settled"))
    expired.propose(b"expired", START - 1)
    closed.propose(b"closed")
    closed.log.close()
    sent.log.propose(sent.propose(b"proposed twice"))
    stream.settle()
    assert [len(history(stream, store.period)) for store in stores] == [0, 0, 0, 1]
    assert [store.notices for store in stores] == [0, 1, 0, 0]


def test_a_batch_moves_to_the_next_period_in_the_same_stream(stream: SharedLog) -> None:
    node = SimulatedCarrier(stream)
    ended, begun = Store(node, 1, 0), Store(node, 1, 5)
    begun.log.propose(ended.propose(b"late"))
    ended.log.close()
    stream.settle()
    assert [entry.seq for entry in begun.file] == [6]


def test_no_part_is_applied_after_the_first_close_entry_of_its_period(stream: SharedLog) -> None:
    node, file, periods = SimulatedCarrier(stream), list[c.Entry](), [Period("m", 0)]
    source: Any = SimpleNamespace(
        record=lambda: LogRecord(1, tuple(periods), None),
        follow=lambda period: node.log(1, period.after),
        open=lambda _, after, on_done: periods.append(Period("m", after)) or on_done(None),
        is_abandoned=lambda _: False,
        is_sealed=lambda: False,
        chain=lambda _: b"",
        end=End,
        due=list,
        call_later=node.call_later,
    )
    log = PeriodLog(source)
    log.start(0, 0, file.extend)
    log.end_period()
    log.propose(Batch([c.with_digest(c.Barrier, b"late")], 2 * START))
    stream.settle()
    assert len(history(stream, (1, 0))) == 2
    assert file == [history(stream, (1, 0))[0], *history(stream, (1, 1))]
    assert len(file) == 2


def test_a_store_is_notified_of_outages_and_of_its_last_reminder(stream: SharedLog) -> None:
    store = Store(SimulatedCarrier(stream))
    for count, state in enumerate([State.NO_LEADER, State.FULL, State.OPEN], 1):
        stream.status = LogStatus(state, 1.0)
        stream.settle()
        assert (store.log.status.state, store.notices) == (state, count)
    store.log.remind(1.0)
    store.log.remind(1.0)
    stream.settle()
    assert store.notices == 4


def test_a_store_can_restart_its_log_during_a_delivery(stream: SharedLog) -> None:
    store = Store(SimulatedCarrier(stream))
    store.log.start(0, 0, lambda _: store.log.start(1, START, store.deliver))
    writer = Store(SimulatedCarrier(stream))
    for name in b"a", b"b", b"c":
        writer.propose(name)
    stream.settle()
    assert store.file == writer.file[1:]


def test_a_confirmation_from_before_a_restart_does_not_release_the_log(stream: SharedLog) -> None:
    store = Store(SimulatedCarrier(stream))
    store.log.start(3, START, store.deliver)
    store.log.decide(LogProgress(), State.OPEN)
    assert store.log.is_held


@pytest.mark.parametrize(("body", "kind"), [(b"", StoreFailed), (b"\x01", NewerFormat)])
def test_a_malformed_part_stops_only_its_store(stream: SharedLog, body: bytes, kind: type) -> None:
    node = SimulatedCarrier(stream)
    failed, other = Store(node, 1), Store(node, 2)
    valid = c.encode_entry(c.Entry(0, 0, [c.with_digest(c.Barrier, b"valid")]))
    batches = [((1, 0), valid), ((1, 0), body), ((1, 0), valid), ((2, 0), valid)]
    message: Any = parts.encode_message(0, batches)
    stream.send(Batch([message], START))
    stream.settle()
    assert (len(failed.file), len(other.file), failed.notices) == (1, 1, 1)
    assert isinstance(failed.log.status.error, kind)
    assert other.log.status.error is None


def test_close_waits_for_the_delivery_in_progress(stream: SharedLog) -> None:
    store, events = Store(SimulatedCarrier(stream)), list[str]()
    closing = threading.Thread(target=lambda: store.log.close() or events.append("closed"))

    def deliver(_: Sequence[c.Entry]) -> None:
        closing.start()
        until(lambda: store.log.is_held)
        store.log.close()
        events.append("delivered")

    store.log.start(0, 0, deliver)
    store.propose(b"a")
    stream.settle()
    closing.join()
    assert events == ["delivered", "closed"]


class Reader:
    """A store's `PeriodLog` in the shared stream, with the answers to its barriers."""

    def __init__(self, node: SimulatedCarrier) -> None:
        self.file: list[c.Entry] = []
        self.answers: list[object] = []
        self.record = LogRecord(1, (Period("m", 0),), None)
        self.source: Any = SimpleNamespace(
            record=lambda: self.record,
            follow=lambda period: node.log(1, period.after),
            is_abandoned=lambda _: False,
            is_sealed=lambda: False,
            chain=lambda _: b"",
            end=End,
            due=list,
            call_later=node.call_later,
        )
        self.log = PeriodLog(self.source)
        self.log.start(0, 0, self.file.extend)

    def read(self, *commands: c.Command) -> None:
        def answer(value: object) -> None:
            self.answers.append(value)
            self.log.settle(batch)

        barrier = c.with_digest(c.Barrier, b"read")
        batch = Batch([*commands, barrier], 2 * START, answer, lambda: answer("sealed"))
        self.log.propose(batch)


def test_the_barriers_of_all_stores_share_a_message_without_a_part(stream: SharedLog) -> None:
    node = SimulatedCarrier(stream)
    readers = [Reader(node), Reader(SimulatedCarrier(stream))]
    other, answers = Store(node, 2), list[int]()
    readers[0].read()
    other.log.propose(Batch([c.with_digest(c.Barrier, b"read")], 2 * START, answers.append))
    stream.settle()
    assert messages(stream) == [[]]
    assert (readers[0].answers, answers) == ([0], [0])
    assert readers[0].file == readers[1].file == other.file == []


def test_a_barrier_is_answered_after_the_entries_before_its_message(stream: SharedLog) -> None:
    store, answers = Store(SimulatedCarrier(stream)), list[int]()
    store.error = NotYetError(1.0)
    store.propose(b"earlier")
    while not stream.entries:
        stream.step()
    store.log.propose(Batch([c.with_digest(c.Barrier, b"read")], 2 * START, answers.append))
    for _ in range(50):
        stream.step()
    assert (len(stream.entries), answers) == (2, [])
    store.error = None
    stream.settle()
    assert (len(store.file), answers) == (1, [1])


def test_a_message_in_flight_answers_no_later_barrier(stream: SharedLog) -> None:
    node = SimulatedCarrier(stream)
    reader = Reader(node)
    reader.read()
    while not node.logs.sender._flights:
        stream.step()
    assert not node.logs.index.messages
    reader.read()
    stream.settle()
    assert (messages(stream), reader.answers) == ([[], []], [0, 0])


def test_a_held_log_repeats_its_barrier(stream: SharedLog, monkeypatch: pytest.MonkeyPatch) -> None:
    node = SimulatedCarrier(stream)
    reader = Reader(node)
    reader.read()
    while not node.logs.sender._flights:
        stream.step()
    node.logs.hold()
    with monkeypatch.context() as patch:
        patch.setattr(node.logs, "list_unconfirmed", dict)
        stream.settle()
    assert (len(stream.entries), reader.answers) == (1, [])
    node.confirm()
    stream.settle()
    assert (len(stream.entries), reader.answers) == (2, [0])


def test_a_barrier_after_a_close_is_answered_in_the_next_period(stream: SharedLog) -> None:
    writer, reader = Reader(SimulatedCarrier(stream)), Reader(SimulatedCarrier(stream))
    writer.log.end_period()
    reader.read()
    stream.settle()
    assert (len(reader.file), reader.answers) == (1, [])
    Store(SimulatedCarrier(stream), 1, 1).propose(b"in the next period")
    stream.settle()
    reader.record = LogRecord(2, (Period("m", 0), Period("m", 1)), None)
    reader.log.advance()
    stream.settle()
    assert reader.answers == [2]


@pytest.mark.parametrize(("state", "answers"), [("is_sealed", ["sealed"]), ("is_abandoned", [])])
def test_a_barrier_confirms_no_sealed_store_and_no_abandoned_period(
    stream: SharedLog, state: str, answers: list[str]
) -> None:
    reader = Reader(SimulatedCarrier(stream))
    reader.read()
    setattr(reader.source, state, lambda *_: True)
    stream.settle()
    assert (messages(stream), reader.answers) == ([[]], answers)


def test_a_barrier_with_another_command_is_an_entry(stream: SharedLog) -> None:
    reader = Reader(SimulatedCarrier(stream))
    reader.read(c.with_digest(c.Tidy, b"claim"))
    stream.settle()
    assert (len(reader.file), reader.answers) == (1, [])
