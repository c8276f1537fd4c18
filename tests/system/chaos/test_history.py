"""The checks notice wrong histories, and accept right ones."""

import pytest

from tests.support.chaos.history import (
    Broken,
    Event,
    Pause,
    Seen,
    Write,
    check_events,
    check_order,
    clip_pauses,
    list_gaps,
)

A = Write("shop", "s", "a", 1, 2, "stored", 0, 1)
B = Write("shop", "s", "b", 3, 4, "stored", 1, 2)
LATE = Write("shop", "s", "late", 1, 2, "unknown")
NOT = Write("shop", "s", "not", 1, 2, "not stored")
OTHER = Write("other", "s", "other", 1, 2, "stored", 0, 1)
FIRST, SECOND = Event(1, "s", 0, "a"), Event(2, "s", 1, "b")


@pytest.mark.parametrize(
    "events",
    [[FIRST, SECOND], [FIRST, SECOND, Event(5, "s", 2, "late")]],
)
def test_correct_events_are_accepted(events: list[Event]) -> None:
    check_events("shop", [A, B, LATE, NOT, OTHER], events)


@pytest.mark.parametrize(
    ("events", "said"),
    [
        ([FIRST], "acknowledged event is lost.*'b'"),
        ([FIRST, SECOND, Event(3, "s", 2, "b")], "there twice"),
        ([FIRST, Event(2, "s", 2, "b")], "follows version 0"),
        ([FIRST, Event(1, "t", 0, "late"), SECOND], "comes after"),
        ([Event(1, "s", 0, "b"), Event(2, "s", 1, "a")], "was acknowledged, and the store has"),
        ([Event(1, "t", 0, "a"), Event(2, "t", 1, "b")], "was acknowledged, and the store has"),
        ([Event(1, "s", 0, "a"), Event(3, "s", 1, "b")], "was acknowledged, and the store has"),
        ([FIRST, SECOND, Event(3, "s", 2, "not")], "told that nothing was stored"),
        ([FIRST, SECOND, Event(3, "s", 2, "new")], "nobody has written"),
        ([FIRST, SECOND, Event(3, "s", 2, "other")], "nobody has written"),
    ],
)
def test_wrong_events_are_noticed(events: list[Event], said: str) -> None:
    with pytest.raises(Broken, match=said):
        check_events("shop", [A, B, LATE, NOT, OTHER], events)


def seen(version: int, begin: float, end: float) -> Seen:
    return Seen("shop", "s", version, begin, end)


@pytest.mark.parametrize(
    "found",
    [
        [],
        [seen(-1, 0, 9)],
        [seen(-1, 0, 1.5), seen(0, 1.4, 3.5), seen(0, 3.6, 3.7), seen(1, 3.6, 3.7)],
        [seen(1, 4.1, 5), seen(2, 4.1, 6), seen(1, 5.5, 6)],  # `late` takes effect at about 5.6
    ],
)
def test_linearizable_histories_are_accepted(found: list[Seen]) -> None:
    check_order([A, B, LATE, NOT], found, [FIRST, SECOND, Event(3, "s", 2, "late")])


@pytest.mark.parametrize(
    "found",
    [
        [seen(-1, 2.1, 9)],  # older than a write that had ended
        [seen(0, 4.1, 4.2)],
        [seen(1, 3.1, 3.2), seen(0, 3.3, 3.4)],  # older than what another had read
        [seen(1, 1, 2.5)],  # a write that had not begun
        [seen(2, 4.5, 5), seen(1, 5.1, 6)],
    ],
)
def test_a_history_that_is_not_linearizable_is_detected(found: list[Seen]) -> None:
    with pytest.raises(Broken, match="began after the end of"):
        check_order([A, B, LATE, NOT], found, [FIRST, SECOND, Event(3, "s", 2, "late")])


def test_writes_that_took_effect_in_the_wrong_order_are_noticed() -> None:
    with pytest.raises(Broken, match="began after the end of"):
        check_order([A, B], [], [Event(1, "s", 0, "b"), Event(2, "s", 1, "a")])


def test_pauses_count_only_while_a_majority_is_healthy() -> None:
    gaps = list_gaps(("a",), [8, 1, 2])
    pauses = clip_pauses(gaps, [(0, 3), (7.5, 10)])
    assert [pause[1:] for pause in pauses] == [(0, 1), (1, 2), (2, 3), (7.5, 8), (8, 10)]


def test_one_stalled_store_is_detected_while_others_continue() -> None:
    waits = [Pause(("a",), 4, 5), Pause(("b",), 4, 20), Pause(("a",), 15, 16)]
    assert clip_pauses(waits, [(8, 30)]) == [Pause(("b",), 8, 20), Pause(("a",), 15, 16)]
    assert clip_pauses(waits, [(21, 30)]) == []
