"""How the log of a store takes what a server sends, without a server."""

import asyncio
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from pyesdb import LeaderUnavailable, StoreFailed
from pyesdb.cluster.logs import stream_log
from pyesdb.cluster.nats.connection import LOG_FULL
from pyesdb.engine.log.contract import Batch, NotYetError, State
from pyesdb.engine.log.periods import LogProgress
from pyesdb.model.commands import Entry
from pyesdb.runtime.telemetry.clock import now_us
from tests.support.cluster.answers import to_info
from tests.support.cluster.fake_stream import Server, Store, proposing, run, stored, until
from tests.support.waiting import equals, reaches


@pytest.mark.parametrize("applied", [0, 3])
def test_nothing_is_applied_after_entries_that_the_log_has_lost(applied: int) -> None:
    async def test() -> None:
        server = Server(10, 20, 30)
        store = Store(server)
        store.numbers = [*range(1, applied + 1)]
        store.log.start(applied, applied * 10, store.deliver)
        await until(lambda: equals(store.numbers, [1, 2, 3]) and store.log._confirmed.is_set())
        store.others = {"b": LogProgress(4, 50)}
        server.stored = [*server.stored[:2], stored(3, 40), stored(4, 50)]
        store.log.on_message(server.stored[2])
        store.log.propose(Batch([], now_us() + 60_000_000))
        store.log.on_message(server.stored[3])
        await until(lambda: bool(store.log.status.error) or 4 in store.numbers)
        assert store.numbers == [1, 2, 3]
        assert isinstance(store.log.status.error, StoreFailed)

    run(test)


def test_entries_are_delivered_again_after_an_unexpected_error() -> None:
    async def test() -> None:
        store = Store(Server(10, 20, 30))
        store.errors = [RuntimeError("the loop of a caller is closed")]
        store.log.start(0, 0, store.deliver)
        await until(lambda: equals(store.numbers, [1, 2, 3]))

    run(test)


def test_entries_do_not_pile_up_while_a_store_cannot_apply_them(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(stream_log, "_WAITING_MAX", 2)
    sizes: list[int] = []

    async def test() -> None:
        server = Server(10)
        store = Store(server)

        def deliver(entries: Sequence[Entry]) -> None:
            sizes.append(len(entries))
            if len(sizes) < 20:
                store.log.on_message(stored(len(sizes) + 1, 10))
                server.stored.append(stored(len(sizes) + 1, 10))
                raise NotYetError(0.0)
            store.deliver(entries)

        store.log.start(0, 0, deliver)
        await until(lambda: equals(store.numbers, [*range(1, 21)]))

    run(test)
    assert max(sizes) == 2


def test_a_log_that_is_closed_while_it_starts_stays_closed() -> None:
    async def test() -> None:
        store = Store(Server(10, 20, 30))
        store.log.start(0, 0, store.deliver)
        store.log.close()
        store.log.start(0, 0, store.deliver)
        await store.closed.wait()
        store.log.on_message(stored(1, 10))
        await until(lambda: equals(len(asyncio.all_tasks()), 1))
        assert store.log._deliver is None
        assert store.numbers == []

    run(test)


class Refusing(Server):
    """Takes no batch."""

    def __init__(self, state: State) -> None:
        super().__init__(10)
        self._state = state

    async def request(self, _: str, __: bytes, ___: float) -> bytes:
        if self._state is State.NO_LEADER:
            raise LeaderUnavailable("no leader")
        return b'{"error": {"err_code": %d}}' % LOG_FULL


@pytest.mark.parametrize("state", [State.NO_LEADER, State.FULL])
def test_a_log_reopens_after_an_outage_in_which_all_batches_expired(
    state: State, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def test() -> None:
        log, batch = await proposing(Refusing(state))
        await until(lambda: log.status.state is state)
        log.mark_available()
        assert log.status.state is state  # the batch finds out
        monkeypatch.setattr(stream_log, "now_us", lambda: batch.expires + 1)
        await until(lambda: not log._sending)
        log.mark_available()
        await until(lambda: log.status.state is State.OPEN)

    run(test)


def test_a_log_is_open_again_when_a_batch_was_stored_without_an_acknowledgement() -> None:
    async def test() -> None:
        log, batch = await proposing(Refusing(State.NO_LEADER))
        await until(lambda: log.status.state is State.NO_LEADER)
        log.settle(batch)
        await until(lambda: not log._sending)
        assert log.status.state is State.OPEN

    run(test)


def test_a_batch_that_the_previous_leader_never_answered_is_resent_to_the_new_leader() -> None:
    sent: list[bytes] = []

    class Silent(Server):
        async def request(self, _: str, body: bytes, ___: float) -> bytes:
            sent.append(body)
            return await asyncio.Future[bytes]()

    async def test() -> None:
        log, _ = await proposing(Silent(10))
        await until(lambda: reaches(len(sent), 1))
        log.resend()
        await until(lambda: reaches(len(sent), 2))
        assert sent[0] == sent[1]

    run(test)


@pytest.mark.parametrize("trigger", ["resend", "repeat_open_check"])
def test_an_unanswered_request_is_resent_after_an_election_or_a_partition(trigger: str) -> None:
    asked: list[str] = []

    class Silent(Server):
        async def ask(self, what: str) -> dict[str, Any]:
            asked.append(what)
            return await (super().ask(what) if asked[1:] else asyncio.Future[Any]())

    async def test() -> None:
        store = Store(Silent(10))
        store.log.start(0, 0, store.deliver)
        await until(lambda: equals(len(asked), 1))
        getattr(store.log, trigger)()
        await until(lambda: equals(store.numbers, [1]))
        store.log.repeat_open_check()
        assert store.log._confirmed.is_set()

    run(test)


def test_a_missing_entry_is_read_again_after_an_election() -> None:
    reads: list[int] = []

    class Silent(Server):
        async def read(self, _: str, first: int, **__: float) -> Any:
            reads.append(first)
            return await (super().read(_, first) if reads[1:] else asyncio.Future[Any]())

    async def test() -> None:
        store = Store(Silent(10))
        store.log.start(0, 0, store.deliver)
        await until(lambda: equals(reads, [1]))
        store.log.resend()
        await until(lambda: equals(store.numbers, [1]))

    run(test)


def test_a_replica_that_is_behind_its_log_stays_behind_when_the_log_state_changes() -> None:
    class Shortened(Server):
        async def ask(self, _: str) -> dict[str, Any]:
            return {"state": {"first_seq": 500, "last_seq": 900}}

    async def test() -> None:
        store = Store(Shortened())
        store.log.start(10, 0, store.deliver)
        await until(lambda: store.log.status.state is State.BEHIND)
        store.log.mark_full()
        store.log.mark_available()
        assert store.log.status.state is State.BEHIND

    run(test)


def test_a_replica_that_was_ahead_of_its_log_loses_that_error_when_it_must_be_copied(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Callers would get the error, instead of being told to try again."""

    async def test() -> None:
        store = Store(Server(10))
        store.others = {"b": LogProgress(1, 10)}
        store.log.start(2, 20, store.deliver)
        await until(lambda: store.log.status.state is State.SHORT)
        store.others = {"b": LogProgress(4, 40, 4)}
        await until(lambda: store.log.status.state is State.BEHIND)
        assert store.log.status.error is None

    monkeypatch.setattr(stream_log, "_OLD_ANSWERS_S", -1.0)
    run(test)


def test_one_stale_answer_after_an_outage_does_not_count_as_a_lost_log(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clock = SimpleNamespace(monotonic=lambda: 0.0)
    monkeypatch.setattr(stream_log, "time", clock)
    lasts, errors = [None, 1, 1, 3], []

    class Returning(Server):
        async def ask(self, _: str) -> dict[str, Any]:
            errors.append(store.log.status.error)
            if (last := lasts.pop(0)) is None:
                clock.monotonic = lambda: 3600.0
                raise LeaderUnavailable("no leader")
            return {"state": {"first_seq": 1, "last_seq": last}}

    async def test() -> None:
        store.log.start(2, 20, store.deliver)
        await until(lambda: equals(store.numbers, [3]))

    store = Store(Returning(10, 20, 30))
    run(test)
    assert errors == [None] * 4


class Short(Server):
    """A stream that ends with entry 1, while the answers in `infos` last."""

    def __init__(self, infos: list[dict[str, Any]]) -> None:
        super().__init__(10, 20, 30)
        self.infos = infos
        self.states: list[State] = []
        self.store = Store(self)

    async def ask(self, _: str) -> dict[str, Any]:
        self.states.append(self.store.log.status.state)
        return self.infos.pop(0) if self.infos else await super().ask(_)


@pytest.mark.parametrize(
    ("group", "meanwhile"),
    [
        ({"leader": ""}, State.NO_LEADER),
        ({"leader": "a-1", "replicas": [{"active": 10**10}] * 2}, State.UNCONFIRMED),
        ({"leader": "a-1"}, State.SHORT),
    ],
)
def test_entries_count_as_lost_only_if_the_leader_reports_it_and_they_can_reappear(
    monkeypatch: pytest.MonkeyPatch, group: dict[str, Any], meanwhile: State
) -> None:
    async def test() -> None:
        server.store.log.start(2, 20, server.store.deliver)
        await until(lambda: equals(server.store.numbers, [3]))

    monkeypatch.setattr(stream_log, "_OLD_ANSWERS_S", -1.0)
    server = Short([{"state": {"first_seq": 1, "last_seq": 1}, "cluster": group}] * 2)
    run(test)
    assert server.states[-1] is meanwhile
    assert server.store.log.status[::2] == (State.OPEN, None)


def test_a_shorter_log_with_a_newer_entry_is_marked_as_diverged_at_once() -> None:
    async def test() -> None:
        server.store.log.start(2, 20, server.store.deliver)
        await until(lambda: bool(server.store.log.status.error or server.store.numbers))

    state = {"first_seq": 1, "last_seq": 1}
    server = Short([{"state": state}] * 2)
    server.stored = [stored(1, 1_000_000)]
    server.store.others = {"b": LogProgress(1, 1_000_000)}
    run(test)
    assert (server.store.log.status.state, server.store.numbers) == (State.DIVERGED, [])


@pytest.mark.parametrize(
    ("other", "state"),
    [(LogProgress(9, 90, 4), State.BEHIND), (LogProgress(1, 10), State.UNCONFIRMED)],
)
def test_a_stream_that_has_lost_its_close_entry_is_not_followed(
    monkeypatch: pytest.MonkeyPatch, other: LogProgress, state: State
) -> None:
    async def test() -> None:
        store = Store(Server(10, 20, 30))
        store.others, store.log.check._recorded_end = {"b": other}, lambda: 4
        store.log.start(1, 10, store.deliver)
        await until(lambda: store.log.status.state is state or bool(store.numbers))
        assert store.numbers == []

    monkeypatch.setattr(stream_log, "_OLD_ANSWERS_S", -1.0)
    run(test)


def test_an_election_that_was_missed_is_found_before_entries_are_read() -> None:
    async def test() -> None:
        server = Server(10)
        store = Store(server)
        store.log.start(0, 0, store.deliver)
        await until(lambda: equals(store.numbers, [1]))
        server.stored.append(stored(2, 25))
        store.others = {"b": LogProgress(2, 20)}
        store.log.on_info(to_info(await server.ask("") | {"cluster": {"leader": "a-1"}}))
        await until(lambda: store.log.status.state is State.UNCONFIRMED or 2 in store.numbers)
        assert store.numbers == [1]

    run(test)


def test_a_failed_replica_that_always_answers_first_does_not_stop_the_log() -> None:
    def info(last: int, **group: str) -> dict[str, Any]:
        state, created = {"first_seq": 1, "last_seq": last}, "1970-01-01T00:00Z"
        return {"state": state, "cluster": group, "config": {"num_replicas": 3}, "created": created}

    failed, leader = info(1, leader="a-1"), info(3, leader="b-1", leader_since="2026-02-01T00:00Z")

    class Racing(Server):
        async def ask(self, _: str) -> dict[str, Any]:
            return failed

        async def wait_for_leader(self, *args: Any) -> bytes:
            return next(filter(args[-1], map(msgspec.json.encode, [failed, {"error": 1}, leader])))

    async def test() -> None:
        store = Store(Racing(10, 20, 30))
        store.log.start(2, 20, store.deliver)
        await until(lambda: equals(store.numbers, [3]))

    run(test)


@pytest.mark.parametrize(
    ("elected", "other_time"),
    [("1970-01-01T00:01Z", 10), ("1970-01-01T00:02Z", 65_000_000)],
    ids=["of a replaced stream", "of a former leader"],
)
def test_an_entry_that_only_another_server_has_is_not_applied(
    monkeypatch: pytest.MonkeyPatch, elected: str, other_time: int
) -> None:
    class Replaced(Server):
        async def ask(self, _: str) -> dict[str, Any]:
            group = {"leader": "a-1", "leader_since": elected}
            return await super().ask(_) | {"created": "1970-01-01T00:01Z", "cluster": group}

        async def read(self, *_: Any, **__: float) -> Any:
            return [stored(1, other_time)]

    async def test() -> None:
        entries = list[Entry]()
        Store(Replaced(70_000_000)).log.start(0, 0, entries.extend)
        await until(lambda: bool(entries))
        assert entries[0].time == 70_000_000

    monkeypatch.setattr(stream_log, "_RETRY_MAX_S", 0.0)
    run(test)


def test_a_reminder_notifies_the_store_without_an_entry() -> None:
    async def test() -> None:
        log, sizes = Store(Server(10)).log, list[int]()
        log.start(0, 0, lambda entries: sizes.append(len(entries)))
        await until(lambda: equals(sizes, [1]))
        log.remind(0.001)
        await until(lambda: equals(sizes, [1, 0]))

    run(test)


def test_a_batch_waits_long_for_its_acknowledgement_but_an_election_resends_it() -> None:
    timeouts_s: list[float] = []

    class SlowServer(Server):
        async def request(self, _: str, __: bytes, timeout_s: float) -> bytes:
            timeouts_s.append(timeout_s)
            return await asyncio.Future()

    async def test() -> None:
        log, _ = await proposing(SlowServer(10))
        await until(lambda: reaches(len(timeouts_s), 1))
        log.resend()
        await until(lambda: reaches(len(timeouts_s), 2))

    run(test)
    assert min(timeouts_s) > 5  # the largest batch needs about 2 s at 100 Mbit/s, if it is alone
