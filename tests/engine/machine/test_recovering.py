"""`RecoverStream`: scavenges that are partly done, retention, snapshots and deadlines."""

from collections import Counter
from random import Random
from typing import Any

import pytest
from msgspec.structs import replace

import pyesdb
from pyesdb.engine.store.checking.verify import verify_file
from pyesdb.model import commands as c
from pyesdb.model.calls.outcomes import Done, Outcome, Refused
from pyesdb.model.calls.validation import admit
from pyesdb.model.results import RecoveryResult
from pyesdb.model.versions import ANY
from tests.support.machine.lab import SECOND, START, Lab, events, value

LATER = START + 10**6 * SECOND


@pytest.fixture
def new(lab: Lab) -> Lab:
    lab.do(c.RaiseMachine, c.RECOVERS_SINCE)
    return lab


def recover(lab: Lab, stream: str = "s", now: int = LATER) -> Any:
    """The result, or the reason of the refusal."""
    outcome = lab.do(c.RecoverStream, stream, now)
    if isinstance(outcome, Refused):
        return outcome.fields.get("reason", outcome.code)
    return RecoveryResult(stream, *value(outcome)[1:])


def snapshot(lab: Lab, source: str, version: int, **fields: Any) -> Outcome:
    return lab.do(c.RecordSnapshot, source, "s", version, b"{}", "application/json", b"", **fields)


def snapshots(lab: Lab) -> list[tuple[Any, ...]]:
    return lab.rows("SELECT source, version FROM snapshot ORDER BY 1, 2")


@pytest.mark.parametrize(("machine", "skips"), [(5, False), (6, True)])
def test_a_guarded_snapshot_from_before_a_deletion(lab: Lab, machine: int, skips: bool) -> None:
    lab.do(c.RaiseMachine, machine)
    lab.append("s", events(3))
    lab.do(c.TruncateStream, "s", 3)
    assert value(snapshot(lab, "truncated", 2, loaded_at=3))
    lab.do(c.DeleteStream, "s", ANY, False)
    lab.append("s", events(1))
    assert (snapshot(lab, "deleted", 2, loaded_at=3) == Done(0)) is skips
    assert value(snapshot(lab, "unguarded", 2))
    assert value(snapshot(lab, "revived", 3, loaded_at=4))


def claim_all(lab: Lab) -> tuple[int, ...]:
    """Claim the new events for subscription 1, and return their positions."""
    if not lab.rows("SELECT 1 FROM subscription"):
        lab.do(c.SaveSubscription, "sub", (), 0, {})
    cursor, head = lab.rows("SELECT cursor FROM subscription")[0][0], lab.tx.state.position
    positions = tuple(range(cursor + 1, head + 1))
    lab.do(c.Claim, 1, 0, b"a", cursor, head, positions, 1000)
    return positions


def settle(lab: Lab, positions: tuple[int, ...], deferred: set[int]) -> None:
    nacks = tuple(c.Nack(position, "defer", "", LATER) for position in sorted(deferred))
    lab.do(c.Settle, 1, 0, b"a", tuple(sorted({*positions} - deferred)), nacks)


def is_intact(lab: Lab) -> bool:
    lab.close()
    return verify_file(lab.path).ok


def test_a_deletion_from_before_the_upgrade_is_not_undone(lab: Lab) -> None:
    lab.do(c.RaiseMachine, 4)
    lab.append("s", 3)
    lab.do(c.DeleteStream, "s", ANY)
    assert recover(lab) == "unrecorded"
    lab.do(c.RaiseMachine, 5)
    assert recover(lab) == "unrecorded"


def test_a_client_cannot_send_the_recover_stream_command_directly(lab: Lab) -> None:
    with pytest.raises(pyesdb.AccessDenied):
        admit(lab.make(c.RecoverStream, "s"))


def test_one_entry_can_append_to_delete_and_recover_a_stream(new: Lab) -> None:
    command = new.make(c.RecoverStream, "s")
    append, delete = new.appending(("s", ANY, events(2))), new.make(c.DeleteStream, "s", ANY)
    outcome = new.send(append, delete, command)[-1]
    assert outcome == Done([2, 2, 0, 0, 0, 0, False])
    new.do(c.DeleteStream, "s", ANY)
    assert new.send(replace(command, now=LATER)) == [outcome]  # a repetition undoes nothing else
    assert new.stream("s") == (1, 2, 0)


def test_a_recovery_during_a_scavenge_restores_the_remaining_events(new: Lab) -> None:
    new.append("s", 5)
    new.do(c.DeleteStream, "s", ANY)
    new.do(c.Scavenge, 0, 2)
    assert recover(new) == RecoveryResult("s", 3, 2, 2, 0, 0, False)
    assert value(new.do(c.Scavenge, 0, 100))[0] == 0
    assert new.versions("s") == [2, 3, 4]
    assert is_intact(new)


def test_a_recovery_does_not_restore_events_before_a_scavenged_gap(new: Lab) -> None:
    new.append("s", 6)
    settle(new, claim_all(new), deferred={2})
    new.do(c.TruncateStream, "s", 5)
    new.do(c.Scavenge, 0, 100)
    new.do(c.Scavenge, 0, 2)
    assert new.versions("s") == [1, 3, 4, 5]
    assert recover(new) == RecoveryResult("s", 2, 3, 3, 0, 0, False)
    assert is_intact(new)


@pytest.mark.parametrize("is_truncated", [False, True])
def test_a_stream_whose_name_was_erased_cannot_be_recovered(new: Lab, is_truncated: bool) -> None:
    new.append("ada", 2)
    new.do(c.TruncateStream, "ada", 2 if is_truncated else 0)
    new.do(c.DeleteStream, "ada", ANY)
    new.do(c.Scavenge, 0, 100)
    new.do(c.Forget, (1,), (), (), ())
    assert recover(new, "ada") == "scavenged"
    assert not new.rows("SELECT 1 FROM stream WHERE name = 'ada'")
    assert not any(b"ada" in outcome for (outcome,) in new.rows("SELECT outcome FROM command"))


def test_a_stream_without_visible_events_becomes_active_again(new: Lab) -> None:
    new.append("s", 2)
    new.do(c.TruncateStream, "s", 2)
    new.do(c.DeleteStream, "s", ANY)
    assert recover(new) == RecoveryResult("s", 0, 2, 0, 0, 0, False)
    assert new.stream("s") == (0, 2, 0)


def test_a_recovery_applies_max_age_by_the_earlier_of_two_clocks(new: Lab) -> None:
    for name in "s", "t":
        new.append(name, 2)
        new.do(c.DeleteStream, name, ANY)
    new.configure(max_age=100 * SECOND)
    new.now += 1000 * SECOND
    assert recover(new, "t", now=START).events == 2
    assert recover(new) == "retention"
    new.configure()
    assert recover(new).events == 2  # the refusal has kept the record


def test_a_recovery_reports_events_that_the_retention_of_the_store_hides(new: Lab) -> None:
    new.append("s", 2)
    new.now += 1000 * SECOND
    new.append("s", 3)
    for settings, expired in ({"max_age": 100 * SECOND}, 2), ({"max_count": 2}, 1):
        new.do(c.DeleteStream, "s", ANY)
        new.configure(**settings)
        assert recover(new).expired == expired
    assert new.stream("s") == (0, 3, 0)


def test_events_that_retention_has_hidden_stay_hidden(new: Lab) -> None:
    new.append("s", 5)
    new.do(c.TruncateStream, "s", 2)
    for count in 1, None:
        new.do(c.SetStreamMetadata, "s", {"max_count": count})
    assert recover(new) == "retention"


@pytest.mark.parametrize(
    ("first", "kept"),
    [
        (0, [("early", 2), ("full", 5), ("late", 4)]),
        (1, [("early", 2), ("full", 5), ("full", 7), ("late", 4), ("late", 7)]),
    ],
)
def test_snapshots_that_may_lack_the_events_are_dropped(new: Lab, first: int, kept: Any) -> None:
    new.append("s", 8)
    new.do(c.TruncateStream, "s", first)
    snapshot(new, "early", 2)
    snapshot(new, "full", 5)
    new.do(c.TruncateStream, "s", 5)
    for source, version in ("late", 4), ("early", 7), ("full", 7), ("late", 7), ("new", 5):
        snapshot(new, source, version)
    assert recover(new).snapshots_dropped == 7 - len(kept)
    assert snapshots(new) == kept


def test_a_state_loaded_before_the_recovery_is_not_stored_as_a_snapshot(new: Lab) -> None:
    new.append("s", 3)
    new.do(c.TruncateStream, "s", 2)
    recover(new)
    new.append("s", 2)
    snapshot(new, "before", 3, loaded_at=3)
    snapshot(new, "after", 4, loaded_at=4)
    assert snapshots(new) == [("after", 4)]


@pytest.mark.parametrize("before_version", [2, 3])
def test_a_recovery_during_a_decision_leaves_no_wrong_snapshot(before_version: int) -> None:
    counter = pyesdb.Decider(initial=int, evolve=lambda count, _: count + 1, complete=False)

    def decide(_: int) -> pyesdb.NewEvent:
        store.recover_stream("s")
        return pyesdb.NewEvent("E")

    with pyesdb.open(":memory:") as db:
        store = db.store()
        store.append("s", [pyesdb.NewEvent("E") for _ in range(3)])
        store.truncate_stream("s", before_version=before_version)
        store.handle(counter, "s", decide, snapshot_every=1)
        assert store.state(counter, "s").state == 4


@pytest.mark.parametrize("is_in_flight", [False, True])
def test_the_result_reports_the_snapshots_and_deferred_events_that_the_deletion_dropped(
    new: Lab, is_in_flight: bool
) -> None:
    new.append("s", 2)
    snapshot(new, "sum", 1)
    positions = claim_all(new)
    if not is_in_flight:
        settle(new, positions, deferred={1})
    new.do(c.DeleteStream, "s", ANY)
    if is_in_flight:
        settle(new, positions, deferred={1})
    assert recover(new) == RecoveryResult("s", 2, 0, 0, 0, 1, True)
    assert (snapshots(new), new.rows("SELECT * FROM delivery")) == ([], [])


def test_a_deferred_event_stays_deferred_after_a_truncation_and_its_recovery(new: Lab) -> None:
    new.append("s", 2)
    settle(new, claim_all(new), deferred={1})
    new.do(c.TruncateStream, "s", 2)
    assert not recover(new).deadlines_cancelled
    assert new.rows("SELECT position, due FROM delivery") == [(1, LATER)]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_a_recovery_restores_all_unscavenged_events(new: Lab, seed: int) -> None:  # noqa: PLR0912
    """Compare with a model, between random scavenge steps, deadlines and redactions."""
    random, seen = Random(seed), Counter[str]()
    first, last, is_deleted = 0, -1, False
    undo: tuple[int, bool] | None = None  # the previous `first`, and whether it was a deletion
    for step in range(400):
        match random.choice("aadttssssrrx") if step else "a":
            case "a":
                count = random.randint(1, 6)
                new.append("s", events(count, data=b'{"name":"ada"}'))
                positions = claim_all(new)
                settle(new, positions, {p for p in positions if random.random() < 0.15})
                last, is_deleted = last + count, False
            case "d" if not is_deleted:
                new.do(c.DeleteStream, "s", ANY)
                undo, first, is_deleted = (first, True), last + 1, True
            case "t" if first <= last:
                before = random.randint(first + 1, last + 1)
                new.do(c.TruncateStream, "s", before)
                undo, first = (first, False), before
            case "s":
                new.do(c.Scavenge, 0, random.randint(1, 8))
            case "x":
                positions = (random.randint(1, last + 1),)
                new.do(c.RedactEvents, positions, {"data.name": b"null"}, ())
            case "r":
                rows, stored = new.rows("SELECT * FROM event"), new.versions("s")
                result, start = recover(new), first
                while undo and start > undo[0] and start - 1 in stored:
                    start -= 1
                if undo is None:
                    assert result == "unrecorded"
                elif undo[1] and not is_deleted:
                    assert result == "written"
                elif start == first > undo[0]:
                    assert result == "scavenged"
                else:
                    counts = result.events, result.first_version, result.reclaimed
                    assert counts == (first - start, start, start - undo[0])
                    result = "partly" if result.reclaimed else "wholly"
                    undo, first, is_deleted = None, start, False
                seen[result] += 1
                assert new.rows("SELECT * FROM event") == rows
            case _:
                pass
        assert new.stream("s")[:2] == (is_deleted, first)
        assert [version for version in new.versions("s") if version >= first] == [
            *range(first, last + 1)
        ]
    assert len(seen) == 5, seen
    assert is_intact(new)
