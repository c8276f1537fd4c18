"""A replica and its proposer make every transition of `TRANSITIONS`, each for its real cause."""

from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import get_args
from unittest.mock import Mock

import pytest

from pyesdb.engine.log.contract import NotYetError
from pyesdb.engine.store.writing.follower import TRANSITIONS, Event, Phase
from pyesdb.model.commands import Entry
from pyesdb.model.errors import Corrupt, DiskFull, PyesdbError
from tests.support.replicated.members import FAULTS, START, Cluster, Member

FULL, DAMAGED = DiskFull("The disk is full."), Corrupt("A page is damaged.")


@pytest.fixture
def member(tmp_path: Path) -> Iterator[Member]:
    cluster = Cluster(tmp_path, 1, FAULTS[0], members=1)
    yield cluster.members[0]
    cluster.close()


def deliver(member: Member, **failures: Callable[[], object] | BaseException) -> None:
    """Deliver entry 1, while the named methods of the applier fail."""
    follower = member.proposer.follower
    with pytest.MonkeyPatch.context() as patch, suppress(NotYetError):
        for name, failure in failures.items():
            patch.setattr(member.applier, name, Mock(side_effect=failure))
        follower.run_exclusively(lambda: follower.apply([Entry(1, START, [])]))


def open_with(member: Member, failure: PyesdbError) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(member.applier, "begin", Mock(side_effect=failure))
        member.proposer.follow()


def fail_during_the_close(member: Member) -> None:
    def close_and_fail(*_: object) -> None:
        member.proposer.follower.change("close")  # as `close` does, before it waits for the file
        assert member.proposer.follower.state.phase == "closed"
        raise DAMAGED

    deliver(member, deliver=close_and_fail)


REACH: dict[Phase, Callable[[Member], object]] = {
    "starting": lambda _: None,
    "following": lambda member: member.proposer.follow(),
    "paused": lambda member: (member.proposer.follow(), deliver(member, begin=FULL)),
    "retrying": lambda member: (member.proposer.follow(), deliver(member, deliver=FULL)),
}
CAUSES: dict[tuple[Phase, Event], tuple[Callable[[Member], object], Phase, PyesdbError | None]] = {
    ("starting", "open failed"): (lambda member: open_with(member, FULL), "starting", FULL),
    ("starting", "opened"): (lambda member: member.proposer.follow(), "following", None),
    ("starting", "write failed"): (lambda member: deliver(member, begin=FULL), "paused", FULL),
    ("starting", "stop"): (lambda member: open_with(member, DAMAGED), "stopped", DAMAGED),
    ("starting", "close"): (Member.close, "closed", None),
    ("following", "write failed"): (lambda member: deliver(member, begin=FULL), "paused", FULL),
    ("following", "stop"): (lambda member: deliver(member, deliver=DAMAGED), "stopped", DAMAGED),
    ("following", "close"): (Member.close, "closed", None),
    ("paused", "opened"): (deliver, "retrying", FULL),
    ("paused", "stop"): (lambda member: deliver(member, begin=DAMAGED), "stopped", DAMAGED),
    ("paused", "close"): (Member.close, "closed", FULL),
    ("retrying", "written"): (deliver, "following", None),
    ("retrying", "write failed"): (lambda member: deliver(member, deliver=FULL), "paused", FULL),
    ("retrying", "stop"): (lambda member: deliver(member, deliver=DAMAGED), "stopped", DAMAGED),
    ("retrying", "close"): (Member.close, "closed", FULL),
    ("closed", "stop"): (fail_during_the_close, "stopped", DAMAGED),
}
"""For each transition: what causes it, the next phase, and the problem that is then reported."""


@pytest.mark.parametrize(("phase", "event"), sorted({*TRANSITIONS, *CAUSES}))
def test_each_transition_leads_to_its_listed_state(
    member: Member, phase: Phase, event: Event
) -> None:
    follower = member.proposer.follower
    cause, target, problem = CAUSES[phase, event]
    if phase != "closed":
        REACH[phase](member)
        assert follower.state.phase == phase
    cause(member)
    assert follower.state.phase == TRANSITIONS[phase, event] == target
    assert member.health.problem is problem
    assert member.health.is_halted == (problem is not None and target != "starting")
    assert member.applied == ([1] if event == "written" else [])


def test_a_stopped_replica_stays_stopped_after_any_event(member: Member) -> None:
    open_with(member, DAMAGED)
    for event in get_args(Event):
        member.proposer.follower.change(event, FULL)
        deliver(member)
        assert member.health.stop_error is DAMAGED
    assert member.applied == []
