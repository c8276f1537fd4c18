"""Machine version 7: kept effect ids, marked event ids, and decisions on a deleted stream."""

from typing import Any

import pytest
from msgspec.structs import replace

from pyesdb.engine.machine import deduplication, effects
from pyesdb.engine.store.checking.verify import verify_file
from pyesdb.engine.store.offline import fork
from pyesdb.engine.store.reader import open_file
from pyesdb.model import commands as c
from pyesdb.model.calls.outcomes import Appended, Outcome
from pyesdb.model.ids import to_command_id
from pyesdb.model.raw_ids import derive_raw_id, has_mark, with_mark
from pyesdb.model.selectors import EVERYTHING
from pyesdb.model.versions import ANY, NO_STREAM
from pyesdb.server.http.request import derive_id
from tests.support.machine.lab import SECOND, Lab, event, events, refused, stored
from tests.support.verify.tools import change, told

EFFECT = to_command_id("bonus").bytes
YEAR = 365 * 86_400 * SECOND
OLD_CONSUMER = bytes(16)
NEW_CONSUMER = with_mark(bytes(16))


@pytest.fixture
def new(lab: Lab) -> Lab:
    lab.do(c.RaiseMachine, 7)
    return lab


def pay(lab: Lab, *streams: str, id_: bytes = EFFECT, data: bytes = b"{}") -> Outcome:
    """Append an event to each stream, with the id that a client derives from the command id."""
    parts = []
    for stream in streams or ("account",):
        event_id = int.from_bytes(derive_raw_id(id_, stream, 0))
        parts.append((stream, ANY, [event(id=event_id, data=data)]))
    return lab.send(lab.appending(*parts, id=id_, many=len(parts) > 1))[0]


def is_duplicate(outcome: Outcome) -> bool:
    assert isinstance(outcome, Appended), outcome
    return outcome.duplicate


def prune(lab: Lab) -> None:
    """A year passes, and the records of the commands so far are pruned."""
    lab.now += YEAR
    start = lab.now
    while lab.rows("SELECT 1 FROM records WHERE time < ? LIMIT 1", start):
        lab.send(*[lab.make(c.Barrier) for _ in range(deduplication.PRUNE_EVERY)])


def remove(lab: Lab, stream: str) -> None:
    lab.do(c.DeleteStream, stream, ANY)
    lab.do(c.Scavenge, 0, 100)


def count_effects(lab: Lab) -> int:
    return lab.rows("SELECT count(*) FROM effect")[0][0]


def list_problems(lab: Lab) -> str:
    lab.close()
    return "\n".join(told(verify_file(lab.path)))


# -- kept ids


def test_an_effect_is_a_duplicate_after_its_record_was_pruned(new: Lab) -> None:
    first = pay(new)
    new.append("account")
    prune(new)
    new.reopen()
    for data in b"{}", b"[]":
        assert pay(new, data=data) == replace(first, duplicate=True)
    assert list_problems(new) == ""


def test_version_6_forgets_an_effect_but_an_upgrade_keeps_its_records(lab: Lab) -> None:
    lab.do(c.RaiseMachine, 6)
    pay(lab)
    lab.append("account")
    prune(lab)
    assert not is_duplicate(pay(lab))
    lab.append("account")
    lab.now += YEAR
    assert refused(pay(lab, data=b"[]")) == "command_mismatch"
    lab.do(c.RaiseMachine, 7)
    prune(lab)
    assert is_duplicate(pay(lab))


def test_only_version_7_records_the_head_for_a_new_subscription(lab: Lab) -> None:
    lab.append("account")
    for version in 6, 7:
        lab.do(c.RaiseMachine, version)
        lab.do(c.SaveSubscription, f"of-{version}", (), 0, {})
    query = "SELECT key, value FROM meta WHERE key GLOB 'subscription history *'"
    assert lab.rows(query) == [("subscription history 2", 1)]
    lab.do(c.RemoveSubscription, "of-7")
    assert lab.rows(query) == []


def test_other_content_is_refused_only_within_the_window(new: Lab) -> None:
    pay(new)
    new.now += 899 * SECOND
    assert refused(pay(new, data=b"[]")) == "command_mismatch"
    assert is_duplicate(pay(new, data=b"[]"))


def test_a_kept_id_is_refused_for_other_streams_and_other_commands(new: Lab) -> None:
    pay(new)
    new.append("other")
    prune(new)
    for streams in ("other",), ("missing",), ("account", "other"):
        assert refused(pay(new, *streams)) == "command_mismatch"
    assert refused(new.do(c.DeleteStream, "account", ANY, id=EFFECT)) == "command_mismatch"


@pytest.mark.parametrize(
    "id_", [bytes.fromhex("01900000000070008000000000000001"), derive_id("a key of HTTP").bytes]
)
def test_other_ids_keep_the_window(new: Lab, id_: bytes) -> None:
    pay(new, id_=id_)
    prune(new)
    assert not is_duplicate(pay(new, id_=id_, data=b"[]"))
    assert not any(has_mark(row[0]) for row in new.rows("SELECT id FROM event"))


def test_an_effect_without_events_keeps_the_window(new: Lab) -> None:
    new.append("account")
    assert refused(new.append("account", 1, NO_STREAM, id=EFFECT)) == "wrong_expected_version"
    new.append("account", 0, id=EFFECT)
    new.now += YEAR
    assert refused(pay(new)) == "command_mismatch"
    prune(new)
    assert not is_duplicate(pay(new))


@pytest.mark.parametrize("streams", ["ab", "ba"])
def test_a_scavenge_deletes_the_id_with_the_last_event(new: Lab, streams: str) -> None:
    pay(new, "a", "b")
    prune(new)
    remove(new, streams[0])
    assert is_duplicate(pay(new, "a", "b"))
    assert list_problems(new) == ""
    new.do(c.DeleteStream, streams[1], ANY)
    assert is_duplicate(pay(new, "a", "b"))
    new.do(c.Scavenge, 0, 100)
    assert count_effects(new) == 0


def test_the_id_of_scavenged_events_is_not_kept(new: Lab) -> None:
    pay(new)
    remove(new, "account")
    prune(new)
    assert count_effects(new) == 0


@pytest.mark.parametrize(("position", "count"), [(1, 0), (2, 0), (3, 1)])
@pytest.mark.parametrize("is_scavenged", [False, True])
def test_a_fork_keeps_only_whole_effects(
    new: Lab, position: int, count: int, *, is_scavenged: bool
) -> None:
    new.append("before")
    pay(new, "a", "b")
    new.append("after")
    prune(new)
    if is_scavenged:
        remove(new, "b")
    new.close()
    fork.truncate_events(new.path, position)
    with open_file(new.path) as reader:
        assert reader.execute("SELECT count(*) FROM effect").fetchall() == [(count,)]
    assert list_problems(new) == ""


@pytest.mark.parametrize("damage", ["position = 2", "position = 9", "outcome = x'c1'"])
def test_verify_finds_a_damaged_effect(new: Lab, damage: str) -> None:
    pay(new)
    new.append("other")
    prune(new)
    new.close()
    change(new.path, f"UPDATE effect SET {damage}")
    assert "it has not appended such an event" in list_problems(new)


def test_a_kept_id_costs_under_100_bytes(new: Lab) -> None:
    """The ids of `to_command_id` are in random order, which fills the pages least."""
    new.send(new.appending(("first", ANY, events(10_000))))
    count = 3000
    ids = [to_command_id(str(number)).bytes for number in range(count)]
    new.send(*[new.appending((f"s{n}", ANY, events(1)), id=id_) for n, id_ in enumerate(ids)])
    prune(new)
    assert count_effects(new) == count
    [(size,)] = new.rows("SELECT sum(pgsize) FROM dbstat WHERE name LIKE 'effect%'")
    assert size / count < 100


# -- marks


def is_next_effect_marked(lab: Lab) -> bool:
    position = stored(pay(lab, id_=to_command_id(str(lab.now)).bytes))[2]
    return has_mark(lab.rows("SELECT id FROM event WHERE position = ?", position)[0][0])


def subscribe(lab: Lab) -> None:
    lab.do(c.SaveSubscription, "sub", (EVERYTHING,), 0, {})


def claim(lab: Lab, kind: Any, consumer: bytes) -> None:
    fields = (0, 0, (), 1) if kind is c.Claim else (1, False)
    epoch = lab.do(c.Claim, 1, -1, consumer, 0, 0, (), 1).value[0]  # type: ignore[union-attr]
    lab.do(kind, 1, epoch, consumer, *fields)


def test_only_derived_event_ids_are_marked(new: Lab) -> None:
    derived = [derive_raw_id(EFFECT, stream, number) for stream, number in (("a", 0), ("a", 2))]
    sent = [derived[0], derive_raw_id(EFFECT, None, 0), EFFECT, derived[1]]
    records = [event(id=int.from_bytes(id_)) for id_ in sent]
    parts = ("a", ANY, records[:1]), ("$events", ANY, records[1:2]), ("a", ANY, records[2:])
    new.send(new.appending(*parts, id=EFFECT, many=True))
    stored_ids = [row[0] for row in new.rows("SELECT id FROM event ORDER BY position")]
    assert stored_ids == [with_mark(sent[0]), with_mark(sent[1]), EFFECT, with_mark(sent[3])]
    assert list_problems(new) == ""


@pytest.mark.parametrize("version", [6, 7])
def test_the_last_events_are_recognized_with_and_without_the_mark(lab: Lab, version: int) -> None:
    """An import, for example, brings the events without the record of their command."""
    lab.do(c.RaiseMachine, version)
    event_id = derive_raw_id(EFFECT, "account", 0)
    lab.append(
        "account", [event(id=int.from_bytes(with_mark(event_id) if version == 7 else event_id))]
    )
    lab.do(c.RaiseMachine, 7)
    assert is_duplicate(pay(lab))


@pytest.mark.parametrize("version", [6, 7])
@pytest.mark.parametrize("many", [False, True])
def test_only_the_version_decides_whether_a_marked_event_is_recognized(
    lab: Lab, version: int, *, many: bool
) -> None:
    """A node of 0.6.0 knows no marks, and `many` avoids the fast path."""
    lab.do(c.RaiseMachine, version)
    event_id = derive_raw_id(EFFECT, "account", 0)
    lab.append("account", [event(id=int.from_bytes(with_mark(event_id)))])
    outcome = lab.append("account", [event(id=int.from_bytes(event_id))], many=many)
    assert is_duplicate(outcome) is (version == 7)


@pytest.mark.parametrize("kind", [c.Claim, c.ClaimNew])
def test_no_event_is_marked_while_an_old_consumer_may_run(new: Lab, kind: Any) -> None:
    subscribe(new)
    claim(new, kind, NEW_CONSUMER)
    assert is_next_effect_marked(new)
    for _ in range(2):
        claim(new, kind, OLD_CONSUMER)
        new.now += YEAR
        assert not is_next_effect_marked(new)
        claim(new, kind, NEW_CONSUMER)
        new.now += effects.DEPLOY_US - 10 * SECOND
        assert not is_next_effect_marked(new)
    claim(new, kind, NEW_CONSUMER)
    new.now += 10 * SECOND
    assert is_next_effect_marked(new)


@pytest.mark.parametrize("has_subscription", [False, True])
def test_an_upgraded_store_waits_for_its_consumers(lab: Lab, *, has_subscription: bool) -> None:
    lab.do(c.RaiseMachine, 6)
    assert not is_next_effect_marked(lab)
    if has_subscription:
        subscribe(lab)
        claim(lab, c.Claim, OLD_CONSUMER)
    assert effects.MARKS_FROM not in lab.meta()
    lab.do(c.RaiseMachine, 7)
    assert not is_next_effect_marked(lab)
    lab.now += effects.DEPLOY_US
    assert is_next_effect_marked(lab) is not has_subscription


# -- a deletion during a decision


def test_a_decision_does_not_revive_the_stream_that_it_has_loaded(new: Lab) -> None:
    new.append("s", 2)
    new.do(c.DeleteStream, "s", ANY)
    decision = replace(new.appending(("s", 1, events(1))), is_decision=True)
    assert refused(new.send(decision)[0]) == "wrong_expected_version"
    new.do(c.RecoverStream, "s")
    assert stored(new.send(decision)[0]) == (1, 2, 3)


def test_other_appends_revive_a_stream_by_its_last_version(new: Lab) -> None:
    for stream in "ab":
        new.append(stream)
        new.do(c.DeleteStream, stream, ANY)
    assert stored(new.append("a", 1, 0))[1] == 1
    decision = new.appending(("b", NO_STREAM, events(1)), ("b", 1, events(1)), many=True)
    assert stored(new.send(replace(decision, is_decision=True))[0])[1] == 1
