"""The rules of the replicated path, each alone: batches, answers, deadlines, failures, barriers."""

import asyncio
import logging
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest

from pyesdb.engine.log.contract import Batch, LogStatus, State
from pyesdb.engine.machine.state import MACHINE_VERSION
from pyesdb.engine.store.open_files import OpenFiles
from pyesdb.engine.store.reading.progress import head
from pyesdb.engine.store.writing import applier as applier_module
from pyesdb.engine.store.writing import proposer
from pyesdb.engine.store.writing.pending import RemoteCall
from pyesdb.model import commands as c
from pyesdb.model.calls.outcomes import Appended, Done, Refused
from pyesdb.model.errors import (
    Corrupt,
    DatabaseClosed,
    DeadlineExceeded,
    Internal,
    LeaderUnavailable,
    OutcomeUnknown,
    StoreFailed,
    Unavailable,
)
from pyesdb.model.limits import EXPIRES_US
from pyesdb.model.versions import ANY
from tests.support.replicated.members import SECOND, Call, Cluster, Member
from tests.support.replicated.simulated import FaultRates

CALM = FaultRates(0, 0, 0, 0, 0, 0, 0)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    made = Cluster(tmp_path, 1, CALM, members=2)
    made.follow()
    yield made
    made.log.status = LogStatus(State.OPEN)
    made.log.settle()
    made.close()


def appending(number: int, *, size: int = 2, id: int | None = None) -> c.AppendEvents:
    event = ("T", number.to_bytes(16), None, "text/plain", b"x" * size, b"", ())
    return c.append_events((id or number).to_bytes(16), [c.stream_append("s", ANY, [event])])


def batches(cluster: Cluster) -> list[int]:
    """How many commands each entry has."""
    return [len(entry.commands) for entry in cluster.log.entries]


def without_leader(cluster: Cluster, since: float | None = None) -> None:
    cluster.log.status = LogStatus(State.NO_LEADER, time.monotonic() if since is None else since)


# -- batches


def test_calls_from_one_event_loop_iteration_share_a_batch(cluster: Cluster) -> None:
    queue = cluster.members[0].proposer

    async def serve() -> None:
        for numbers in range(1, 6), range(6, 9):
            for number in numbers:
                call = RemoteCall(appending(number), lambda _: None)
                queue.post_on(asyncio.get_running_loop(), call, lambda: 1)
            await asyncio.sleep(0)

    asyncio.run(serve())
    assert [len(flight.calls) for flight in queue._in_flight.batches] == [5, 3]


def test_a_call_in_flight_gets_an_unknown_outcome_when_its_replica_falls_behind_the_log(
    cluster: Cluster,
) -> None:
    queue, call = cluster.members[0].proposer, RemoteCall(appending(1), lambda _: None)
    queue.post(call)
    cluster.log.status = LogStatus(State.BEHIND)
    queue._deliver([])
    assert isinstance(call.error, OutcomeUnknown)


def test_two_batches_are_in_flight_and_the_remaining_calls_share_the_next(cluster: Cluster) -> None:
    member = cluster.members[0]
    calls = [member.post(appending(number)) for number in range(1, 31)]
    assert len(member.proposer._in_flight.batches) == proposer.BATCHES_MAX == 2
    cluster.log.settle()
    assert batches(cluster) == [1] * 2 + [28]
    assert [call.answer.results[0][3] for call in calls] == list(range(1, 31))


@pytest.mark.parametrize(("again", "sizes"), [(14, [1, 7, 6]), (4, [1, 3])])
def test_a_second_batch_waits_for_half_of_the_callers_or_for_the_first_batch(
    cluster: Cluster, again: int, sizes: list[int]
) -> None:
    member = cluster.members[0]
    for number in range(1, 16):
        member.post(appending(number))
    cluster.log.settle()
    calls = [member.post(appending(16 + number)) for number in range(again)]
    cluster.log.settle()
    assert batches(cluster)[3:] == sizes
    assert [call.answer.results[0][3] for call in calls] == list(range(16, 16 + again))


@pytest.mark.parametrize(("again", "sizes"), [(20, [18, 2]), (4, [4])])
def test_a_batch_waits_briefly_to_collect_the_calls_of_many_callers(
    cluster: Cluster, again: int, sizes: list[int]
) -> None:
    member = cluster.members[0]
    first = [member.post(appending(number)) for number in range(1, 23)]
    while first[-1].answer is None:
        cluster.log.step()
    calls = [member.post(appending(23 + number)) for number in range(again)]
    cluster.log.settle()
    assert batches(cluster) == [1, 1, 20, *sizes]
    assert all(isinstance(call.answer, Appended) for call in calls)


def test_a_batch_is_limited_to_half_a_megabyte_and_a_larger_command_is_sent_alone(
    cluster: Cluster,
) -> None:
    member = cluster.members[0]
    sizes = [1] * 2 + [200_000] * 5 + [900_000] + [10] * 3
    for number, size in enumerate(sizes, 1):
        member.post(appending(number, size=size))
    cluster.log.settle()
    assert batches(cluster) == [1] * 2 + [2, 2, 1, 1, 3]


def test_a_batch_is_limited_to_a_thousand_commands(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(proposer, "BATCH_BYTES_MAX", 8 << 20)
    for number in range(1, 1510):
        cluster.members[0].post(appending(number))
    cluster.log.settle()
    assert batches(cluster) == [1] * 2 + [1000, 507]


# -- answers


def test_a_call_is_answered_by_its_entry_even_if_another_node_proposed_it(cluster: Cluster) -> None:
    first, second = cluster.members
    without_leader(cluster)
    lost = first.post(appending(1))
    first.log.unsettled.clear()
    cluster.log._sent.clear()  # it never arrives; the client tries another node
    again = second.post(appending(1))
    cluster.log.status = LogStatus(State.OPEN)
    cluster.log.settle()
    assert isinstance(lost.answer, Appended)
    assert isinstance(again.answer, Appended)
    assert len(cluster.log.entries) == 1


def repeated_on_a_lagging_node(cluster: Cluster, *, frozen: bool) -> tuple[Call, Call]:
    """Post a command, and post it again on a node that has not applied it yet."""
    first, second = cluster.members
    second.log.deliver, deliver = None, second.log.deliver
    first.applier.control = applier_module.Control(7, {}, frozen=frozen)
    original = first.post(appending(1))
    cluster.log.settle()
    first.applier.control = applier_module.Control(8, {}, frozen=False)
    first.post(appending(2))
    cluster.log.settle()
    cluster.now += SECOND
    repeated = second.post(appending(1))
    second.log.deliver = deliver
    cluster.log.settle()
    return original, repeated


def test_a_lagging_node_reports_a_repeated_append_as_a_duplicate(cluster: Cluster) -> None:
    original, repeated = repeated_on_a_lagging_node(cluster, frozen=False)
    assert not original.answer.duplicate
    assert repeated.answer == Appended(original.answer.results, duplicate=True)


def test_a_lagging_node_does_not_refuse_an_append_that_it_then_stores(cluster: Cluster) -> None:
    original, repeated = repeated_on_a_lagging_node(cluster, frozen=True)
    assert original.answer.code == "store_frozen"
    assert len(cluster.members[1].events()) == 2
    assert isinstance(repeated.answer, Appended)


def repeated_and_overtaken(cluster: Cluster) -> tuple[Call, Call]:
    """Post a command twice on one node, and let the second batch become an entry first."""
    overtaken = cluster.members[0].post(appending(1))
    cluster.now += SECOND
    faster = cluster.members[0].post(appending(1))
    cluster.log._sent.reverse()
    cluster.log.settle()
    return overtaken, faster


def test_of_two_identical_calls_the_one_that_is_applied_first_is_not_the_duplicate(
    cluster: Cluster,
) -> None:
    overtaken, faster = repeated_and_overtaken(cluster)
    assert not faster.answer.duplicate
    assert overtaken.answer == Appended(faster.answer.results, duplicate=True)


def test_two_identical_calls_both_get_the_refusal_if_their_batches_are_reordered(
    cluster: Cluster,
) -> None:
    cluster.members[0].applier.control = applier_module.Control(7, {}, frozen=True)
    assert [call.answer.code for call in repeated_and_overtaken(cluster)] == ["store_frozen"] * 2


@pytest.mark.parametrize("frozen", [False, True])
def test_an_entry_answers_every_call_that_has_the_same_command_and_expiry(
    cluster: Cluster, frozen: bool
) -> None:
    """Two batches get the same expiry while the clock of the log is ahead of the node's clock."""
    member = cluster.members[0]
    member.applier.control = applier_module.Control(7, {}, frozen=frozen)
    calls = [member.post(appending(1)) for _ in range(2)]
    first, second = cluster.log._sent
    assert first.expires == second.expires
    del member.log.unsettled[first]
    cluster.log._sent.remove(first)  # it is lost, and an answer stops it from being sent again
    cluster.log.settle()
    assert batches(cluster) == [2]  # the settings, and the command
    if frozen:
        assert [call.answer.code for call in calls] == ["store_frozen"] * 2
    else:
        assert [call.answer.duplicate for call in calls] == [False, True]


def test_a_call_is_answered_only_after_its_own_node_has_applied_the_entry(cluster: Cluster) -> None:
    first, second = cluster.members
    first.log.deliver, deliver = None, first.log.deliver
    call = first.post(appending(1))
    cluster.log.settle()
    assert second.applied == [1]
    assert call.answers == []
    first.log.deliver = deliver
    cluster.log.settle()
    assert isinstance(call.answer, Appended)


def test_the_same_command_id_with_other_content_is_a_mismatch(cluster: Cluster) -> None:
    member = cluster.members[0]
    calls = [member.post(appending(number, id=1)) for number in (1, 2, 1)]
    cluster.log.settle()
    assert isinstance(calls[0].answer, Appended)
    assert isinstance(calls[1].answer, Refused)
    assert calls[1].answer.code == "command_mismatch"
    assert calls[2].answer.duplicate


def test_settings_of_the_catalog_come_first_in_a_batch(cluster: Cluster) -> None:
    member = cluster.members[0]
    member.applier.control = applier_module.Control(7, {"max_event_bytes": 10}, frozen=False)
    call = member.post(appending(1, size=1000))
    cluster.log.settle()
    assert isinstance(cluster.log.entries[0].commands[0], c.Configure)
    assert call.answer.code == "limit_exceeded"


def test_pending_settings_are_sent_even_while_the_file_is_closed(cluster: Cluster) -> None:
    """A batch that waits for the next period gets them, even if its file has closed meanwhile."""
    member = cluster.members[0]
    applier = member.applier
    applier.control = applier_module.Control(7, {"max_event_bytes": 10}, frozen=False)
    while_open = applier.required_commands()
    assert [type(command) for command in while_open] == [c.Configure]
    assert member.proposer.run_if_idle(applier.close)
    assert not applier.known.is_loaded
    assert applier.required_commands() == while_open
    member.post(appending(1))
    cluster.log.settle()
    assert member.proposer.run_if_idle(applier.close)
    assert applier.required_commands() == []


# -- deadlines


def submit(member: Member, number: int, timeout_s: float, *, on_loop: bool) -> Any:
    """A call that waits for its answer."""
    command = appending(number)
    if not on_loop:
        return member.proposer.submit(command, timeout_s)

    async def main() -> Any:
        loop = asyncio.get_running_loop()
        return await member.proposer.submit_async(command, timeout_s, loop)

    return asyncio.run(main())


@pytest.mark.parametrize("on_loop", [False, True], ids=["sync", "async"])
def test_at_the_deadline_a_queued_call_is_not_stored_and_a_sent_call_is_unknown(
    cluster: Cluster, on_loop: bool
) -> None:
    member = cluster.members[0]
    without_leader(cluster)
    with pytest.raises(OutcomeUnknown, match="It is unknown"):
        submit(member, 1, 0.01, on_loop=on_loop)
    with pytest.raises(DeadlineExceeded, match="nothing was stored"):
        submit(member, 2, 0.01, on_loop=on_loop)
    cluster.log.status = LogStatus(State.OPEN)
    cluster.log.settle()
    assert [event for _, event in member.events()] == [(1).to_bytes(16)]


@pytest.mark.parametrize("on_loop", [False, True], ids=["sync", "async"])
def test_a_call_in_flight_gets_its_answer_shortly_after_the_deadline(
    cluster: Cluster, on_loop: bool
) -> None:
    """Otherwise each call that begins just before its deadline would end in doubt."""
    cluster.log.run()
    assert isinstance(submit(cluster.members[0], 1, 0.0, on_loop=on_loop), Appended)


def test_an_unknown_outcome_is_resolved_after_two_minutes_of_log_time(cluster: Cluster) -> None:
    member = cluster.members[0]
    without_leader(cluster)
    call = member.post(appending(1))
    cluster.now += EXPIRES_US + SECOND
    for _ in range(10):
        cluster.log.step()
    assert call.answers == []  # the log may still have it
    cluster.log._sent.clear()
    cluster.log.status = LogStatus(State.OPEN)
    cluster.log.settle()  # the member sends a barrier by itself
    assert isinstance(call.answer, DeadlineExceeded)
    assert member.events() == []
    assert member.proposer._in_flight.batches == []


def test_calls_are_refused_at_once_during_a_long_outage(cluster: Cluster) -> None:
    without_leader(cluster, since=time.monotonic() - 60)
    with pytest.raises(LeaderUnavailable):
        cluster.members[0].proposer.submit(appending(1), 60)


def test_a_full_log_refuses_calls(cluster: Cluster) -> None:
    cluster.log.status = LogStatus(State.FULL)
    with pytest.raises(Unavailable, match="full"):
        cluster.members[0].proposer.submit(appending(1), 60)


def test_a_call_to_a_deleted_log_raises_internal(cluster: Cluster) -> None:
    cluster.log.status = LogStatus(State.GONE)
    with pytest.raises(Internal):
        cluster.members[0].proposer.submit(appending(1), 60)


# -- failures


def test_an_entry_that_cannot_be_applied_stops_the_store_on_this_node_only(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    first, second = cluster.members
    before = first.post(appending(1))
    cluster.log.settle()
    real = applier_module.apply

    def defect(tx: Any, entry: c.Entry) -> Any:
        if entry.seq == 2 and tx is first.applier.known.tx:
            raise ZeroDivisionError("a defect")
        return real(tx, entry)

    with monkeypatch.context() as patch, caplog.at_level(logging.ERROR):
        patch.setattr(applier_module, "apply", defect)
        calls = [first.post(appending(number)) for number in (2, 3)]
        cluster.log.settle()
        with pytest.raises(StoreFailed, match=r"Entry 2 .*ZeroDivisionError: a defect"):
            first.proposer.submit(appending(4), 60)
    assert isinstance(before.answer, Appended)
    assert [type(call.answer) for call in calls] == [OutcomeUnknown] * 2
    assert "in defect" in caplog.text  # the traceback
    assert first.chain()[0] == 1
    assert second.chain()[0] == 3
    first.crash()  # a new process, without the defect, goes on at entry 2
    first.proposer.follow()
    cluster.log.settle()
    assert first.chain() == second.chain()


def test_a_store_reports_its_failure_even_if_no_call_is_waiting(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second = cluster.members

    def defect(tx: Any, entry: c.Entry) -> Any:
        raise ZeroDivisionError("a defect")

    errors: list[BaseException] = []
    second.proposer.on_error = errors.append
    monkeypatch.setattr(applier_module, "apply", defect)
    first.post(appending(1))
    cluster.log.settle()
    assert StoreFailed in map(type, errors)


@pytest.mark.parametrize("damaged", [True, False])
def test_a_copy_is_requested_if_damage_is_found_while_applying_an_entry(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, damaged: bool
) -> None:
    first, second = cluster.members

    def stop(tx: Any, entry: c.Entry) -> Any:
        raise Corrupt("a page") if damaged else ZeroDivisionError("a defect: the others have it")

    assert not first.health.needs_copy
    monkeypatch.setattr(applier_module, "apply", stop)
    call = first.post(appending(1))
    cluster.log.settle()
    assert isinstance(call.answer, OutcomeUnknown)
    assert [member.health.needs_copy for member in (first, second)] == [damaged] * 2


def test_a_copy_is_requested_if_damage_is_found_while_opening(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second = cluster.members
    first.post(appending(1))
    cluster.log.settle()
    first.crash()

    def damaged() -> None:
        raise Corrupt("a page")

    monkeypatch.setattr(first.applier, "begin", damaged)
    first.proposer.follow()
    assert [member.health.needs_copy for member in (first, second)] == [True, False]
    with pytest.raises(Corrupt):
        first.proposer.submit(appending(2), 60)


@pytest.mark.parametrize("stored", [False, True], ids=["lost", "stored"])
def test_after_a_failed_commit_the_file_is_opened_again(cluster: Cluster, stored: bool) -> None:
    first, second = cluster.members
    first.post(appending(1))
    cluster.log.settle()
    first.fail_a_commit(stored=stored)
    calls = [first.post(appending(number)) for number in (2, 3)]
    cluster.log.settle()
    assert [call.answer.results[0][3] for call in calls] == [2, 3]
    assert not any(call.answer.duplicate for call in calls)
    assert first.chain() == second.chain()


@pytest.mark.parametrize("place", ["propose", "_drop_withdrawn"])
def test_an_interrupt_while_a_batch_is_sent_loses_no_call(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, place: str
) -> None:
    member = cluster.members[0]
    without_leader(cluster)
    probe = member.post(appending(1))
    others = [member.post(appending(number)) for number in (2, 3)]  # they stay queued
    owner = member.log if place == "propose" else member.proposer
    real = getattr(owner, place)

    def interrupted(*_: Any) -> None:
        monkeypatch.setattr(owner, place, real)
        raise KeyboardInterrupt

    cluster.log._status = LogStatus(State.OPEN)
    monkeypatch.setattr(owner, place, interrupted)
    with pytest.raises(KeyboardInterrupt):
        member.proposer.submit(appending(4), 60)
    cluster.log.settle()
    assert all(isinstance(call.answer, Appended) for call in (probe, *others))
    assert not any(call.answer.duplicate for call in (probe, *others))


def test_close_leaves_no_call_without_an_answer(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    member = cluster.members[0]
    without_leader(cluster)
    calls = [member.post(appending(number)) for number in (1, 2)]
    member.close()
    assert [type(call.answer) for call in calls] == [OutcomeUnknown, DatabaseClosed]
    with pytest.raises(DatabaseClosed):
        member.proposer.submit(appending(3), 60)


# -- barriers, and the file alone


def test_one_barrier_serves_all_reads_that_came_before_it_was_sent(cluster: Cluster) -> None:
    member = cluster.members[0]
    without_leader(cluster)
    member.post(appending(1))
    commands = [member.proposer.barrier() for _ in range(3)]
    reads = [member.post(command) for command in commands]
    write = member.post(appending(2))
    cluster.log.status = LogStatus(State.OPEN)
    cluster.log.settle()
    assert [call.answer for call in reads] == [Done()] * 3
    assert isinstance(write.answer, Appended)
    proposed = [command for entry in cluster.log.entries for command in entry.commands]
    assert sum(isinstance(command, c.Barrier) for command in proposed) == 1
    assert member.proposer.barrier().id != commands[0].id


def test_a_barrier_waits_briefly_to_collect_the_reads_of_many_callers(cluster: Cluster) -> None:
    member = cluster.members[0]
    first = [member.post(member.proposer.barrier()) for _ in range(22)]
    while first[-1].answer is None:
        cluster.log.step()
    before = len(cluster.log.entries)
    reads = [member.post(member.proposer.barrier()) for _ in range(18)]
    assert [len(sent.calls) for sent in member.proposer._in_flight.batches] == [18]
    cluster.log.settle()
    assert len(cluster.log.entries) == before + 1
    assert [call.answer for call in reads] == [Done()] * 18


def test_a_group_of_reads_counts_as_many_callers(cluster: Cluster) -> None:
    proposer = cluster.members[0].proposer

    def post_group(size: int) -> Call:
        call = Call(proposer.barrier())
        call.posted.callers = size
        proposer.post(call.posted)
        return call

    first = post_group(30)
    while first.answer is None:
        cluster.log.step()
    for _ in range(3):
        post_group(10)
    assert [len(sent.calls) for sent in proposer._in_flight.batches] == [3]


def test_an_action_has_exclusive_use_of_the_file_while_nothing_is_in_flight(
    cluster: Cluster,
) -> None:
    member = cluster.members[0]
    cluster.log.run()
    began, go_on = threading.Event(), threading.Event()

    def action() -> None:
        began.set()
        assert go_on.wait(60)

    with ThreadPoolExecutor(2) as pool:
        alone = pool.submit(member.proposer.run_if_idle, action)
        assert began.wait(60)
        cluster.members[1].proposer.submit(appending(1), 60)
        own = pool.submit(member.proposer.submit, appending(2), 60)
        while member.log.delivering is None:
            time.sleep(0.001)
        assert member.applied == []
        go_on.set()
        assert alone.result(60)
        assert isinstance(own.result(60), Appended)
    assert member.applied == [1, 2]


def test_a_replica_lends_its_connection_but_stays_open_while_a_call_is_in_flight(
    cluster: Cluster,
) -> None:
    member = cluster.members[0]
    files = OpenFiles(member.proposer, member.applier, Mock(open_count=0), None)
    member.applier.min_machine_version = MACHINE_VERSION  # a file of format 1 is never lent
    member.post(appending(1))
    cluster.log.settle()
    member.post(appending(2))
    assert files.lend(head) == [1]
    assert not files.close_if_idle()
    cluster.log.settle()
    assert files.lend(head) == [2]


def test_a_duplicate_that_arrives_much_later_changes_nothing(cluster: Cluster) -> None:
    member = cluster.members[0]
    call = member.post(appending(1))
    cluster.log.settle()
    late = msgspec.structs.replace(call.command)
    cluster.now += 10 * EXPIRES_US
    cluster.log.send(Batch([late], late.expires))
    cluster.log.settle()
    assert len(member.events()) == 1
    assert isinstance(call, Call)
