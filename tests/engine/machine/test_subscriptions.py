"""Persistent subscriptions in the machine: who was given what, decided in the log."""

from typing import Any

import pytest

from pyesdb import NewerFormat
from pyesdb.model import commands as c
from pyesdb.model.calls.outcomes import Outcome
from pyesdb.model.selectors import Clause, Selector, select
from pyesdb.model.subscriptions import GENERATION
from pyesdb.model.versions import ANY
from tests.support.machine.lab import SECOND, Lab, events, refused, value

A, B, C = b"consumer-a", b"consumer-b", b"consumer-c"
DUE, IN_FLIGHT, PARKED, WAITING = 0, 1, 2, 3


class Desk:
    """A subscription to two streams: positions 1, 3, 5, 7 are of "s", 2, 4, 6, 8 of "t"."""

    def __init__(self, lab: Lab, **settings: Any) -> None:
        self.lab = lab
        for _ in range(4):
            lab.send(lab.appending(("s", ANY, events(1))), lab.appending(("t", ANY, events(1))))
        self.number: int = value(lab.do(c.SaveSubscription, "sub", (), 0, settings))
        self.epoch = 0

    def claiming(
        self,
        consumer: bytes,
        *positions: int,
        cursor: int | None = None,
        to: int | None = None,
        limit: int = 100,
        **more: Any,
    ) -> c.Claim:
        cursor = self.cursor if cursor is None else cursor
        to = max(positions, default=cursor) if to is None else to
        place = self.number, self.epoch, consumer, cursor, to
        return self.lab.make(c.Claim, *place, positions, limit, **more)

    def claim(self, consumer: bytes, *positions: int, **more: Any) -> list[tuple[int, int]]:
        """What is given: (position, attempt)."""
        _, now, _, again, taken, waiting, _ = self.answer(consumer, *positions, **more)
        assert now == self.cursor
        given = [(position, attempt) for position, attempt, _ in again]
        return given + [(position, 1) for position in positions[:taken] if position not in waiting]

    def answer(self, consumer: bytes, *positions: int, **more: Any) -> list[Any]:
        return value(self.lab.send(self.claiming(consumer, *positions, **more))[0])

    def settle(self, consumer: bytes, acks: tuple[int, ...] = (), *nacks: c.Nack) -> int:
        return value(self.lab.do(c.Settle, self.number, self.epoch, consumer, acks, nacks))

    def gone(self, consumer: bytes, *, well: bool) -> int:
        return value(self.lab.do(c.Gone, self.number, consumer, well))

    def tick(self, at: int | None = None) -> int:
        return value(self.lab.send(self.lab.make(c.Tick, self.number), at=at)[0])

    def unpark(
        self, positions: tuple[int, ...] | None = None, *, replay: bool = True, limit: int = 100
    ) -> int:
        return value(self.lab.do(c.Unpark, "sub", replay, positions, 0, limit))[0]

    def update(self, **changes: Any) -> None:
        value(self.lab.do(c.UpdateSubscription, "sub", changes))

    @property
    def cursor(self) -> int:
        return self.lab.rows("SELECT cursor FROM subscription")[0][0]

    def deliveries(self) -> dict[int, tuple[int, int]]:
        """Position -> (state, attempt)."""
        rows = self.lab.rows("SELECT position, state, attempt FROM delivery ORDER BY position")
        return {position: (state, attempt) for position, state, attempt in rows}

    def states(self) -> dict[int, int]:
        return {position: state for position, (state, _) in self.deliveries().items()}


class Steps:
    """How many steps SQLite's machine makes on the write connection of a lab."""

    def __init__(self, lab: Lab) -> None:
        assert lab.tx is not None
        self.count = 0
        lab.applier.file.connection.set_progress_handler(self._step, 10)  # type: ignore[union-attr]

    def _step(self) -> bool:
        self.count += 1
        return False

    def taken(self) -> int:
        return self.count


def retry(position: int, delay: int = 0) -> c.Nack:
    return c.Nack(position, "retry", "why", delay)


def park(position: int) -> c.Nack:
    return c.Nack(position, "park", "bad", 0)


A_CLAUSE, OTHER = Clause(types=("A",)), Clause(types=("B",))


def test_saving_a_subscription_again_is_a_no_op_or_a_conflict(lab: Lab) -> None:
    def save(settings: dict[str, Any], *clauses: Clause, **more: Any) -> Outcome:
        return lab.do(c.SaveSubscription, "sub", clauses, 0, settings, **more)

    assert value(save({"window": 5}, A_CLAUSE, OTHER)) == 1
    assert value(save({"window": 5}, OTHER, A_CLAUSE)) == 1
    assert refused(save({"window": 5}, OTHER)) == "subscription_already_exists"
    assert refused(save({"window": 6}, A_CLAUSE, OTHER)) == "subscription_already_exists"
    assert value(save({"window": 6}, exist_ok=True)) == 1
    assert lab.rows("SELECT count(*) FROM subscription") == [(1,)]
    assert value(save({"window": 5}, A_CLAUSE, OTHER)) == 1  # as it was


@pytest.mark.parametrize(
    "settings",
    [
        {"nonsense": 1},
        {"window": 0},
        {"window": 10_001},
        {"max_retries": -1},
        {"ack_timeout": 0},
        {"order": "total"},
        {"epoch": 3},
    ],
    ids=str,
)
def test_unknown_settings_of_a_later_release_are_not_applied(
    lab: Lab, settings: dict[str, Any]
) -> None:
    with pytest.raises(NewerFormat, match="upgrade"):
        lab.do(c.SaveSubscription, "sub", (), 0, settings)
    value(lab.do(c.SaveSubscription, "sub", (), 0, {}))
    end = lab.end()
    with pytest.raises(NewerFormat, match="upgrade"):
        lab.do(c.UpdateSubscription, "sub", settings)
    assert lab.end() == end


def test_parking_whole_streams_is_refused_without_ordering(lab: Lab) -> None:
    settings = {"order": "none", "on_poison": "park_stream"}
    assert refused(lab.do(c.SaveSubscription, "sub", (), 0, settings)) == "invalid_config"
    value(lab.do(c.SaveSubscription, "sub", (), 0, {}))
    assert refused(lab.do(c.UpdateSubscription, "sub", settings)) == "invalid_config"


def test_a_start_at_the_end_means_the_head_when_the_command_is_applied(lab: Lab) -> None:
    saving = lab.make(c.SaveSubscription, "sub", (), c.AT_END, {})
    lab.send(lab.appending(("s", ANY, events(3))), saving)
    assert lab.rows("SELECT cursor FROM subscription") == [(3,)]
    resetting = lab.make(c.ResetSubscription, "sub", c.AT_END)
    lab.send(lab.appending(("s", ANY, events(2))), resetting)
    assert lab.rows("SELECT cursor FROM subscription") == [(5,)]


@pytest.mark.parametrize(
    "command",
    [
        (c.UpdateSubscription, "none", {}),
        (c.RemoveSubscription, "none"),
        (c.ResetSubscription, "none", 0),
        (c.Unpark, "none", True, None, 0, 9),
        (c.Claim, 7, 0, A, 0, 0, (), 9),
        (c.Settle, 7, 0, A),
        (c.Gone, 7, A, True),
        (c.Tick, 7),
    ],
    ids=lambda command: command[0].__name__,
)
def test_commands_for_a_missing_subscription_are_refused(
    lab: Lab, command: tuple[Any, ...]
) -> None:
    wanted = "subscription_not_found" if command[1] == "none" else "subscription_removed"
    assert refused(lab.do(*command)) == wanted


def test_a_subscription_number_is_never_reused(lab: Lab) -> None:
    desk = Desk(lab)
    assert desk.claim(A, 1) == [(1, 1)]
    value(lab.do(c.RemoveSubscription, "sub"))
    again = value(lab.do(c.SaveSubscription, "sub", (), 0, {}))
    assert again != desk.number
    late = lab.do(c.Settle, desk.number, 0, A, (1,))
    assert refused(late) == "subscription_removed"


def test_a_claim_moves_the_cursor_only_from_its_current_position(lab: Lab) -> None:
    desk = Desk(lab)
    assert desk.claim(A, 1, 2, to=3) == [(1, 1), (2, 1)]
    assert desk.cursor == 3
    assert desk.claim(B, 3, 4, cursor=0) == []  # selected from an old cursor
    assert desk.claim(B, 7, 8, cursor=6) == []  # or from one that never was
    assert desk.cursor == 3
    assert desk.claim(B, 4) == []  # its stream is in flight with another consumer
    assert desk.states() == {1: IN_FLIGHT, 2: IN_FLIGHT, 4: DUE}
    assert desk.claim(B) == []  # and it stays so


def test_a_claim_that_found_nothing_moves_the_cursor_too(lab: Lab) -> None:
    desk = Desk(lab)
    assert desk.claim(A, to=6) == []
    assert desk.cursor == 6
    assert desk.claim(A, to=1_000) == []
    assert desk.cursor == 8  # never beyond the head


def test_a_cursor_beyond_the_head_is_not_moved_back_by_a_claim(lab: Lab) -> None:
    desk = Desk(lab)
    lab.do(c.ResetSubscription, "sub", 100)
    assert desk.claim(A, to=8, cursor=100) == []
    assert desk.cursor == 100


def test_positions_outside_the_scanned_range_are_not_delivered(lab: Lab) -> None:
    desk = Desk(lab)
    desk.claim(A, 1, 2)
    assert desk.claim(A, 1, 2, 3, 8, 99, to=5) == [(3, 1)]
    assert desk.cursor == 5


def test_the_window_counts_all_consumers(lab: Lab) -> None:
    desk = Desk(lab, window=3, order="none")
    assert len(desk.claim(A, 1, 2)) == 2
    assert desk.claim(B, 3, 4, 5) == [(3, 1)]
    assert desk.cursor == 3
    assert desk.claim(B, 4, 5) == []
    desk.settle(A, (1,))
    assert desk.claim(B, 4, 5) == [(4, 1)]


def test_the_order_of_a_stream_is_kept_across_consumers(lab: Lab) -> None:
    desk = Desk(lab)
    assert desk.claim(A, 1) == [(1, 1)]
    assert desk.claim(B, 2, 3, 4) == [(2, 1), (4, 1)]
    assert desk.states() == {1: IN_FLIGHT, 2: IN_FLIGHT, 3: DUE, 4: IN_FLIGHT}
    assert desk.claim(B) == []
    desk.settle(A, (1,))
    assert desk.claim(B) == [(3, 1)]


def test_only_the_holder_of_a_stream_gets_its_next_events(lab: Lab) -> None:
    desk = Desk(lab)
    desk.claim(A, 1)
    assert desk.claim(B, 3, 5, 7) == []
    assert desk.states() == {1: IN_FLIGHT, 3: DUE, 5: WAITING, 7: WAITING}
    assert desk.claim(A, limit=2) == [(3, 1), (5, 1)]
    assert desk.claim(B) == []
    assert desk.states()[7] == DUE
    desk.settle(A, (1, 3, 5))
    assert desk.claim(B) == [(7, 1)]


def test_events_blocked_by_a_retry_are_claimed_together_with_the_retried_event(lab: Lab) -> None:
    desk = Desk(lab)
    desk.claim(A, 1)
    desk.claim(B, 3, 5, 7)
    desk.settle(A, (), retry(1))
    assert desk.claim(B) == [(1, 2), (3, 1), (5, 1), (7, 1)]


def test_waiting_events_are_claimed_only_up_to_the_next_parked_one(lab: Lab) -> None:
    desk = Desk(lab)
    desk.claim(A, 1, 3, 5, 7)
    desk.settle(A, (), park(5))
    desk.settle(A, (), retry(1))
    assert desk.states() == {1: DUE, 3: WAITING, 5: PARKED, 7: WAITING}
    assert desk.claim(B) == [(1, 2), (3, 1)]
    desk.settle(B, (1, 3))
    assert desk.claim(B) == []
    assert desk.unpark() == 1
    assert desk.claim(B) == [(5, 1), (7, 1)]


def test_without_ordering_no_event_waits_for_another(lab: Lab) -> None:
    desk = Desk(lab, order="none")
    desk.claim(A, 1)
    assert desk.claim(B, 2, 3) == [(2, 1), (3, 1)]
    desk.settle(A, (), retry(1))
    assert desk.states() == {1: DUE, 2: IN_FLIGHT, 3: IN_FLIGHT}


def test_a_claim_first_applies_its_consumers_acks_and_nacks(lab: Lab) -> None:
    desk = Desk(lab, window=2)
    desk.claim(A, 1, 2)
    assert desk.claim(A, 3) == []
    answer = desk.answer(A, 3, 4, acks=(1, 9), nacks=(retry(2, 9 * SECOND),))
    assert answer[2] == 2  # counted
    assert desk.states() == {2: DUE, 3: IN_FLIGHT, 4: WAITING}


def test_an_ack_counts_only_from_the_holder_of_the_event(lab: Lab) -> None:
    desk = Desk(lab)
    desk.claim(A, 1, 2)
    assert desk.settle(B, (1, 2)) == 0
    assert desk.settle(A, (1, 9)) == 1
    assert desk.settle(A, (1,)) == 0
    assert desk.settle(B, (), retry(2), c.Nack(2, "skip", "", 0)) == 0
    assert desk.states() == {2: IN_FLIGHT}


def test_several_nacks_for_one_stream_each_count_an_attempt(lab: Lab) -> None:
    desk = Desk(lab)
    desk.claim(A, 1, 3, 5)
    assert desk.settle(A, (), retry(1), retry(3)) == 2
    assert desk.deliveries() == {1: (DUE, 1), 3: (WAITING, 1), 5: (WAITING, 0)}
    assert desk.claim(B) == [(1, 2), (3, 2), (5, 1)]


def test_undelivered_events_are_returned_without_an_attempt(lab: Lab) -> None:
    desk = Desk(lab, max_retries=0)
    desk.claim(A, 1, 2, 3)
    given_back = [c.Nack(position, "return", "", 0) for position in (2, 3)]
    assert desk.settle(A, (1,), *given_back) == 3
    assert desk.states() == {2: DUE, 3: DUE}
    assert desk.claim(B) == [(2, 1), (3, 1)]


def test_a_retry_counts_an_attempt_and_blocks_later_events_until_its_delay_ends(lab: Lab) -> None:
    desk = Desk(lab)
    desk.claim(A, 1, 2, 3, 5)
    desk.settle(A, (), retry(1, 10 * SECOND))
    assert desk.states() == {1: DUE, 2: IN_FLIGHT, 3: WAITING, 5: WAITING}
    assert desk.claim(B) == []
    lab.now += 10 * SECOND
    assert desk.settle(A, (3,)) == 0  # it was taken back
    assert desk.claim(B, limit=1) == [(1, 2)]
    assert desk.claim(A) == []
    desk.settle(B, (1,))
    assert desk.claim(A) == [(3, 1), (5, 1)]


def test_skip_unblocks_the_stream(lab: Lab) -> None:
    desk = Desk(lab)
    desk.claim(A, 1)
    desk.claim(B, 3)
    assert desk.settle(A, (), c.Nack(1, "skip", "", 0)) == 1
    assert desk.claim(B) == [(3, 1)]


@pytest.mark.parametrize("max_retries", [0, 1, 3])
def test_a_failing_event_is_parked_after_max_retries(lab: Lab, max_retries: int) -> None:
    desk = Desk(lab, max_retries=max_retries)
    attempts = []
    desk.claim(A, 1, 3)
    for _ in range(10):
        if desk.deliveries()[1][0] == PARKED:
            break
        attempts.append(desk.deliveries()[1][1])
        desk.settle(A, (), retry(1))
        desk.claim(A)
    assert attempts == list(range(1, max_retries + 2))
    assert desk.states() == {1: PARKED, 3: WAITING}  # what follows waits, other streams flow
    assert desk.claim(B, 4) == [(4, 1)]
    assert desk.claim(B, 5) == []


def test_parking_only_the_event_lets_its_stream_continue(lab: Lab) -> None:
    desk = Desk(lab, on_poison="park_event")
    desk.claim(A, 1)
    desk.claim(B, 3)
    desk.settle(A, (), park(1))
    assert desk.states() == {1: PARKED, 3: DUE}
    assert desk.claim(B, 5) == [(3, 1), (5, 1)]
    desk.settle(B, (3, 5))
    assert desk.claim(A, 7) == [(7, 1)]
    assert desk.unpark() == 1
    assert desk.claim(B) == []  # an event of its stream is elsewhere
    assert desk.claim(A) == [(1, 1)]


def test_an_attempt_is_counted_for_a_lost_consumer_but_not_for_a_closed_one(lab: Lab) -> None:
    desk = Desk(lab)
    desk.claim(A, 1)
    assert desk.gone(A, well=False) == 1
    assert desk.claim(B) == [(1, 2)]
    assert desk.gone(B, well=True) == 1
    assert desk.claim(A) == [(1, 2)]
    assert desk.gone(B, well=False) == 0


def test_an_event_that_always_kills_its_consumer_is_parked(lab: Lab) -> None:
    desk = Desk(lab, max_retries=2)
    desk.claim(A, 1)
    for _ in range(3):
        desk.gone(A, well=False)
        desk.claim(A)
    assert desk.states() == {1: PARKED}
    assert lab.rows("SELECT attempt, reason FROM delivery") == [(3, "the consumer was lost")]


def test_an_event_of_a_lost_consumer_is_redelivered_alone(lab: Lab) -> None:
    desk = Desk(lab)
    desk.claim(A, 1, 2, 4)
    assert desk.gone(A, well=False) == 3
    assert desk.claim(B, 5, 6) == [(1, 2)]
    answer = desk.answer(B, 5, 6)
    assert (answer[3], answer[4], answer[6]) == ([], 0, True)  # settle first what you hold
    assert desk.claim(A, 5, 6) == [(2, 2)]  # another one may go on meanwhile
    desk.settle(B, (1,))
    desk.settle(A, (2,))
    assert desk.claim(A) == [(4, 2)]
    desk.settle(A, (4,))
    assert desk.claim(A, 5, 6) == [(5, 1), (6, 1)]


def test_events_of_a_lost_consumer_are_redelivered_together_on_request(lab: Lab) -> None:
    desk = Desk(lab)
    desk.claim(A, 1, 2, 3)
    desk.gone(A, well=False)
    assert desk.claim(B, 4, together=True) == [(1, 2), (2, 2), (3, 2), (4, 1)]


@pytest.mark.parametrize("max_retries", [0, 2])
def test_only_the_event_that_kills_its_consumer_is_parked_from_a_batch(
    lab: Lab, max_retries: int
) -> None:
    desk = Desk(lab, max_retries=max_retries)
    desk.claim(A, 1, 2, 3, 4)  # 2 kills whoever handles it
    handled: list[int] = []
    given = [(1, 1), (2, 1), (3, 1), (4, 1)]
    for _ in range(20):
        died = False
        for position, _ in given:
            if position == 2:
                desk.gone(A, well=False)
                died = True
                break
            handled.append(position)
        if not died:
            desk.settle(A, tuple(position for position, _ in given))
        given = desk.claim(A, *(range(desk.cursor + 1, 9)))
    assert desk.states() == {2: PARKED, 4: WAITING, 6: WAITING, 8: WAITING}
    assert [p for p in dict.fromkeys(handled) if p % 2] == [1, 3, 5, 7]


def test_leases_expire_by_the_log_clock(lab: Lab) -> None:
    desk = Desk(lab, ack_timeout=30 * SECOND)
    desk.claim(A, 1, 2, 3)
    given = lab.now
    assert desk.tick(given + 30 * SECOND - 1) == 0
    assert desk.tick(given + 30 * SECOND) == 3
    assert desk.states() == {1: DUE, 2: DUE, 3: WAITING}
    assert desk.claim(B) == [(1, 2)]


def lost(lab: Lab, *claims: tuple[bytes, int], **settings: Any) -> Desk:
    """A subscription whose consumers claimed these events, one after the other, each too long."""
    desk = Desk(lab, ack_timeout=30 * SECOND, **settings)
    for consumer, position in claims:
        desk.claim(consumer, *([position] if position > desk.cursor else []))
        lab.now += 31 * SECOND
        desk.tick()
    return desk


def test_a_late_ack_settles_an_event_that_no_consumer_holds(lab: Lab) -> None:
    desk = Desk(lab, ack_timeout=30 * SECOND)
    desk.claim(A, 1, 2, 3)
    assert desk.tick(lab.now + 31 * SECOND) == 3
    before = desk.deliveries()
    assert before == {1: (DUE, 1), 2: (DUE, 1), 3: (WAITING, 1)}
    assert desk.settle(B, (1,)) == 0  # it never had it
    assert (
        desk.settle(A, (), retry(1, 5), c.Nack(1, "park", "", 0)) == 0
    )  # a late nack says nothing
    assert desk.deliveries() == before
    assert desk.settle(A, (1,)) == 0  # it was in nobody's hands
    assert desk.states() == {2: DUE, 3: DUE}


@pytest.mark.parametrize("who", [A, B])
@pytest.mark.parametrize("with_claim", [False, True])
def test_a_late_ack_settles_a_parked_event(lab: Lab, who: bytes, with_claim: bool) -> None:
    desk = lost(lab, (A, 1), (B, 1), max_retries=1)
    desk.claim(C, 3)
    assert desk.states() == {1: PARKED, 3: WAITING}
    if with_claim:
        assert desk.claim(who, acks=(1,)) == [(3, 1)]
    else:
        desk.settle(who, (1,))
        assert desk.states() == {3: DUE}


ENDS: dict[str, Any] = {
    "ack": lambda desk: desk.settle(B, (1,)),
    "nack": lambda desk: desk.settle(B, (), retry(1)),
    "park": lambda desk: desk.settle(B, (), park(1)),
    "return": lambda desk: desk.settle(B, (), c.Nack(1, "return", "", 0)),
    "left": lambda desk: desk.gone(B, well=True),
    "lost": lambda desk: desk.gone(B, well=False),
    "late": lambda desk: desk.tick(desk.lab.now + 31 * SECOND),
}


@pytest.mark.parametrize("end", ENDS)
def test_after_a_late_ack_the_stream_waits_until_the_new_holder_is_done(lab: Lab, end: str) -> None:
    desk = lost(lab, (A, 1), max_retries=1)
    assert desk.claim(B) == [(1, 2)]
    desk.settle(A, (1,))
    desk.settle(A, (1,))  # rather said twice
    desk.claim(C, 3)
    assert desk.states() == {1: IN_FLIGHT, 3: DUE}
    assert desk.claim(C) == []  # the next of its stream waits
    ENDS[end](desk)
    assert desk.states() == {3: DUE}
    assert desk.claim(C) == [(3, 1)]


def test_events_after_an_expired_lease_are_released_without_counting_an_attempt(lab: Lab) -> None:
    desk = Desk(lab, ack_timeout=30 * SECOND)
    desk.claim(A, 1)
    lab.now += 20 * SECOND
    desk.claim(A, 3)
    assert desk.tick(lab.now + 10 * SECOND) == 1
    assert desk.deliveries() == {1: (DUE, 1), 3: (WAITING, 0)}


def test_parked_events_are_replayed_or_discarded(lab: Lab) -> None:
    desk = Desk(lab)
    desk.claim(A, 1, 2, 3)
    desk.settle(A, (), park(1), park(2))
    assert desk.states() == {1: PARKED, 2: PARKED, 3: WAITING}
    assert desk.unpark((2,), replay=False) == 1
    assert desk.unpark((1, 99)) == 1
    assert desk.claim(B) == [(1, 1), (3, 1)]  # from attempt 1
    assert desk.unpark() == 0


def test_discarding_unblocks_the_stream(lab: Lab) -> None:
    desk = Desk(lab)
    desk.claim(A, 1, 3)
    desk.settle(A, (), park(1))
    assert desk.unpark(replay=False) == 1
    assert desk.states() == {3: DUE}


def test_parked_events_are_unparked_step_by_step(lab: Lab) -> None:
    desk = Desk(lab)
    desk.claim(A, 1, 2, 3)
    desk.settle(A, (), park(1), park(2), park(3))
    assert value(lab.do(c.Unpark, "sub", True, None, 0, 2)) == [2, 2]
    assert desk.states() == {1: DUE, 2: DUE, 3: PARKED}
    assert value(lab.do(c.Unpark, "sub", True, None, 2, 2)) == [1, None]
    assert desk.claim(B) == [(1, 1), (2, 1), (3, 1)]


def test_replayed_events_of_one_stream_are_not_given_to_two_consumers(lab: Lab) -> None:
    desk = Desk(lab, on_poison="park_event", window=1)
    for position in (1, 3):
        desk.claim(A, position)
        desk.settle(A, (), park(position))
    assert desk.unpark() == 2
    assert desk.claim(A) == [(1, 1)]
    desk.update(window=9)
    assert desk.claim(B) == []
    desk.settle(A, (1,))
    assert desk.claim(B) == [(3, 1)]


def test_a_reset_drops_all_deliveries_and_starts_again(lab: Lab) -> None:
    desk = Desk(lab)
    desk.claim(A, 1, 2, 3)
    desk.settle(A, (), park(1))
    value(lab.do(c.ResetSubscription, "sub", 2))
    assert desk.deliveries() == {}
    old = desk.answer(B, 3)
    assert old == [1, 2, 0, [], 0, [], False]
    desk.epoch = 1
    assert desk.claim(A, 3) == [(3, 1)]
    desk.epoch = 0
    assert desk.settle(A, (3,)) == 0  # of before the reset
    assert desk.states() == {3: IN_FLIGHT}
    value(lab.do(c.RemoveSubscription, "sub"))
    assert lab.rows("SELECT count(*) FROM delivery") == [(0,)]


def test_a_new_ack_timeout_applies_to_events_in_flight(lab: Lab) -> None:
    desk = Desk(lab, ack_timeout=30 * SECOND)
    desk.claim(A, 1)
    given = lab.now
    desk.update(ack_timeout=60 * SECOND)
    assert desk.tick(given + 59 * SECOND) == 0
    desk.update(ack_timeout=10 * SECOND)
    assert desk.tick() == 1


def test_the_order_setting_can_change_while_events_wait(lab: Lab) -> None:
    desk = Desk(lab)
    desk.claim(A, 1)
    desk.claim(B, 3, 5)
    desk.update(order="none")
    assert desk.claim(B) == [(3, 1), (5, 1)]
    desk.settle(B, (), retry(3), retry(5))
    desk.update(order="stream")
    assert desk.states() == {1: IN_FLIGHT, 3: DUE, 5: WAITING}
    assert desk.claim(B) == []
    desk.settle(A, (1,))
    assert desk.claim(B) == [(3, 2), (5, 2)]


def test_switching_to_park_event_unblocks_parked_streams(lab: Lab) -> None:
    desk = Desk(lab)
    desk.claim(A, 1, 3)
    desk.settle(A, (), park(1))
    assert desk.claim(B) == []
    desk.update(on_poison="park_event")
    assert desk.claim(B) == [(3, 1)]


def test_scavenged_events_are_skipped(lab: Lab) -> None:
    desk = Desk(lab)
    value(lab.do(c.ResetSubscription, "sub", 8))
    lab.do(c.TruncateStream, "s", 2)
    lab.do(c.Scavenge, 0, 10)
    value(lab.do(c.ResetSubscription, "sub", 0))
    desk.epoch = 2
    assert desk.claim(A, 1, 2, 3, 4, 5) == [(2, 1), (4, 1), (5, 1)]


def test_a_claim_sent_twice_gives_the_same_answer_and_counts_once(lab: Lab) -> None:
    desk = Desk(lab)
    claim = desk.claiming(A, 1, 2)
    assert lab.send(claim)[0] == lab.send(claim)[0]
    assert desk.deliveries() == {1: (IN_FLIGHT, 1), 2: (IN_FLIGHT, 1)}


@pytest.mark.parametrize("positions", [(1, 1), (2, 1), tuple(range(1, 1002))], ids=len)
def test_claims_with_invalid_positions_are_refused(lab: Lab, positions: tuple[int, ...]) -> None:
    desk = Desk(lab)
    refused(lab.send(desk.claiming(A, *positions))[0])
    assert desk.deliveries() == {}


def test_the_cost_of_claims_and_acks_does_not_grow_with_waiting_events(lab: Lab) -> None:
    """Neither statements nor the rows that they step through."""
    costs = []
    for waiting in (10, 500):
        made = Lab(lab.path.with_name(f"{waiting}.db"))
        made.append("poison", waiting)
        made.append("flow", 40)
        number = value(made.do(c.SaveSubscription, "sub", (), 0, {}))
        first = tuple(range(1, waiting + 1))
        value(made.do(c.Claim, number, 0, A, 0, 1, (1,), 1))
        value(made.do(c.Settle, number, 0, A, (), (park(1),)))
        value(made.do(c.Claim, number, 0, A, 1, waiting, first[1:], 100))
        steps = Steps(made)
        flow = tuple(range(waiting + 1, waiting + 41))
        answer = value(made.do(c.Claim, number, 0, A, waiting, waiting + 40, flow, 100))
        assert answer[4:6] == [40, []]
        assert value(made.do(c.Settle, number, 0, A, flow)) == 40
        costs.append(steps.taken())
        made.close()
    assert costs[1] < costs[0] * 1.2


def test_a_claim_for_a_replaced_subscription_applies_acks_but_delivers_nothing(lab: Lab) -> None:
    desk = Desk(lab)
    desk.claim(A, 1, 2)
    replacing = lab.make(c.SaveSubscription, "new", (), 0, {}, replaces=("sub",))
    value(lab.send(replacing)[0])
    assert desk.claim(A, 4, to=8, acks=(1,)) == []
    assert (desk.cursor, desk.deliveries()) == (2, {2: (IN_FLIGHT, 1)})
    assert desk.gone(A, well=True) == 1


def test_a_selector_can_only_be_widened_by_event_types_and_that_invalidates_old_claims(
    lab: Lab,
) -> None:
    def widen(selector: Selector) -> Outcome:
        return lab.do(c.WidenSubscription, "sub", selector.clauses)

    def claim(number: int) -> list[int]:
        value(lab.do(c.Claim, number, 0, A, 0, 1, (1,), 1))
        return [row[0] for row in lab.rows("SELECT position FROM delivery")]

    lab.do(c.RaiseMachine, c.CLAIMS_NEW_SINCE)
    lab.append("s", 1)
    tagged, both = select.tags("t"), select.event_type("Old", "New")
    assert refused(widen(both)) == "subscription_not_found"
    number = value(lab.do(c.SaveSubscription, "sub", select.event_type("Old").clauses, 0, {}))
    for other in (select.event_type("New"), both & tagged, both | tagged, select.everything):
        assert refused(widen(other)) == "subscription_already_exists"
    assert value(widen(both)) == value(widen(both)) == 0
    assert refused(widen(select.event_type("Old"))) == "subscription_already_exists"
    assert (claim(number), claim(number + GENERATION)) == ([], [1])
