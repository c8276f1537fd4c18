"""Machine version 8: the tags of removed events, undoing expiry, and a store's origin."""

from typing import Any

import pytest
from msgspec.structs import replace

from pyesdb.engine.machine.apply import apply
from pyesdb.engine.machine.deduplication import load_outcomes
from pyesdb.engine.machine.effects import ORIGIN, keep_effect
from pyesdb.engine.machine.forgetting import quotes_text
from pyesdb.engine.machine.removed_types import may_select_removed
from pyesdb.engine.machine.tick_counts import count_freed
from pyesdb.engine.store.offline import commit, fork
from pyesdb.model import commands as c
from pyesdb.model.calls.outcomes import Appended, Decided, Refused, decode_outcome
from pyesdb.model.ids import to_command_id
from pyesdb.model.limits import POSITION_MAX
from pyesdb.model.raw_ids import derive_raw_id, has_mark, with_mark
from pyesdb.model.results import RecoveryResult
from pyesdb.model.selectors import EVERYTHING
from pyesdb.model.versions import ANY
from tests.support.machine.lab import SECOND, Lab, event, events, refused, stored, value


@pytest.fixture
def new(lab: Lab) -> Lab:
    lab.do(c.RaiseMachine, 8)
    return lab


def remove(lab: Lab, stream: str = "s") -> None:
    lab.do(c.TruncateStream, stream, 100)
    lab.do(c.Scavenge, 0, 100)


def has_lost_events(lab: Lab) -> bool:
    return may_select_removed(lab.tx.all, [EVERYTHING], POSITION_MAX)


def limit(lab: Lab, max_count: int | None) -> None:
    lab.do(c.SetStreamMetadata, "s", {"max_count": max_count})


def recover(lab: Lab) -> Any:
    """The result, or the reason of the refusal."""
    outcome = lab.do(c.RecoverStream, "s", lab.now + SECOND)
    if isinstance(outcome, Refused):
        return outcome.fields["reason"]
    return RecoveryResult("s", *value(outcome)[1:])


def snapshot(lab: Lab, source: str, version: int) -> None:
    lab.do(c.RecordSnapshot, source, "s", version, b"{}", "application/json", b"")


def test_version_7_records_neither_removed_tags_nor_expiry(lab: Lab) -> None:
    lab.do(c.RaiseMachine, 7)
    lab.append("gone", events(2, tags=["a"]))
    remove(lab, "gone")
    lab.append("s", 2)
    limit(lab, 1)
    limit(lab, None)
    for version in 7, 8:
        lab.do(c.RaiseMachine, version)
        assert not has_lost_events(lab)
        assert recover(lab) == "unrecorded"


def test_a_pair_of_tag_and_type_has_one_row_with_its_lowest_position(new: Lab) -> None:
    new.append("s", [event("Other")])
    new.append("t", events(2, tags=["a"]))
    new.append("s", events(2, tags=["a"]))
    new.append("u", events(2, tags=["a"]))
    for stream in "s", "t", "u":
        remove(new, stream)
    assert new.rows("SELECT position FROM removed_tag ORDER BY 1") == [(1,), (2,), (2,)]


def test_the_events_of_a_system_stream_leave_no_record(new: Lab) -> None:
    for stream, is_recorded in ("$schedule:bill", False), ("$events", True):
        new.append(stream, 1)
        remove(new, stream)
        assert has_lost_events(new) is is_recorded


@pytest.mark.parametrize("is_expired_first", [False, True])
def test_undoing_expiry_reveals_no_truncated_event(new: Lab, is_expired_first: bool) -> None:
    new.append("s", 5)
    limit(new, 1 if is_expired_first else None)
    new.do(c.TruncateStream, "s", 2)
    limit(new, 1)
    limit(new, None)
    assert recover(new) == RecoveryResult("s", 2, 2, 0, 0, 0, False)


def test_undoing_expiry_reveals_no_deleted_event(new: Lab) -> None:
    new.append("s", 2)
    limit(new, 1)
    new.do(c.DeleteStream, "s", ANY)
    new.append("s", 3)
    limit(new, None)
    assert recover(new) == RecoveryResult("s", 2, 2, 0, 0, 0, False)
    assert recover(new) == "written"


@pytest.mark.parametrize(("max_count", "kept"), [(None, 3), (4, 4)])
def test_a_partial_snapshot_is_dropped_only_if_it_can_be_rebuilt(
    new: Lab, max_count: int | None, kept: int
) -> None:
    new.append("s", 4)
    snapshot(new, "early", 0)
    snapshot(new, "full", 2)
    limit(new, 2)
    new.append("s", 1)
    for source in "full", "partial":
        snapshot(new, source, 4)
    limit(new, max_count)
    assert recover(new).snapshots_dropped == 4 - kept
    rows = new.rows("SELECT source, version FROM snapshot ORDER BY 1, 2")
    assert rows == [("early", 0), ("full", 2), ("full", 4), ("partial", 4)][:kept]


@pytest.mark.usefixtures("unrecorded")  # a fork rewrites the state of an earlier chain
def test_a_fork_drops_the_expiry_of_a_later_stream(new: Lab) -> None:
    new.append("first", 1)
    new.append("s", 3)
    limit(new, 1)
    new.close()
    fork.truncate_events(new.path, 1)
    assert new.rows("SELECT * FROM stream_expiry") == []


@pytest.mark.usefixtures("unrecorded")  # no entry has set the origin
@pytest.mark.parametrize("origin", [0, 5])
@pytest.mark.parametrize("expected", [ANY, 0])
def test_an_effect_has_the_origin_in_its_id_and_stays_a_duplicate(
    new: Lab, origin: int, expected: int
) -> None:
    new.rows("INSERT INTO meta VALUES (?, ?)", ORIGIN, origin)
    new.reopen()
    command_id = to_command_id("sign-up").bytes
    sent = derive_raw_id(command_id, "s", 0)
    effect = [event(id=int.from_bytes(sent))]
    new.append("s", 1)
    new.append("s", effect, id=command_id)
    [(stored,)] = new.rows("SELECT id FROM event WHERE version = 1")
    assert has_mark(stored)
    assert (stored == with_mark(sent)) is (origin == 0)
    new.append("s", effect, expected)  # with another command id, so the event's id decides
    assert new.versions("s") == [0, 1]


def test_a_target_is_recorded_only_as_long_as_its_command(new: Lab) -> None:
    effect_id = to_command_id("bill").bytes
    new.append("s")
    new.send(replace(new.appending(("s", ANY, events(1)), id=effect_id), target=7))
    [(_, recorded)] = load_outcomes(new.tx, [effect_id])[effect_id]
    outcome = decode_outcome(recorded)
    assert isinstance(outcome, Decided)
    assert outcome.target == 7
    assert not quotes_text(recorded)
    keep_effect(new.tx, effect_id, recorded)
    [(kept,)] = new.rows("SELECT outcome FROM effect")
    assert decode_outcome(kept) == Appended(outcome.results)


@pytest.fixture
def set_back(new: Lab) -> Lab:
    """A store with one event, whose next event must follow position 9."""
    new.append("s", [event(id=1)])
    new.close()
    commit.continue_after(new.path, None, 9, 8)
    return new


def test_only_a_stored_event_leaves_the_gap_of_a_set_back(set_back: Lab) -> None:
    assert refused(set_back.append("s", 1, 7)) == "wrong_expected_version"
    assert stored(set_back.append("s", [event(id=1)])) == (1, 0, 1)
    set_back.append("s", 0, tracking=("source", 1))
    assert set_back.tx.state.position == 1
    appends = [set_back.appending(("s", ANY, events(1))) for _ in range(2)]
    assert [stored(outcome) for outcome in set_back.send(*appends)] == [(1, 1, 10), (1, 2, 11)]
    assert set_back.tx.allows_fast_path


def test_an_entry_that_is_rolled_back_leaves_no_gap(set_back: Lab) -> None:
    seq, clock = set_back.applier.begin()
    command = replace(set_back.appending(("s", ANY, events(2))), expires=clock + SECOND)
    assert stored(apply(set_back.tx, c.Entry(seq + 1, clock, [command]))[0]) == (2, 2, 11)
    set_back.applier.rollback()
    assert set_back.tx.state.position == 1
    assert stored(set_back.append("s")) == (1, 1, 10)
    assert count_freed(set_back.tx.all) == 8
