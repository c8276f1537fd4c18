"""A closed replica keeps its entries in a file, and applies them when it is opened."""

import errno
import os
from pathlib import Path

import pytest

from pyesdb.engine.log.contract import Batch
from pyesdb.engine.log.periods import End
from pyesdb.engine.store.offline.commit import last_state
from pyesdb.engine.store.writing import follower, waiting
from pyesdb.model import commands as c
from pyesdb.model.calls.outcomes import Appended
from pyesdb.model.errors import DiskFull, StoreStarting, Unavailable
from pyesdb.model.ids import uuid7_bytes
from pyesdb.model.versions import ANY
from tests.support.replicated.members import FAULTS, Cluster


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    monkeypatch.setattr(follower, "_RETRY_MAX_S", 0.0)
    cluster = Cluster(tmp_path, 0, FAULTS[0], members=2)
    cluster.follow()
    cluster.members[1].is_home = False
    cluster.members[1].rest()
    yield cluster
    cluster.close()


@pytest.fixture
def closed(cluster):
    return cluster.members[1]


def new_append(size=2):
    event = ("T", uuid7_bytes(), None, None, b"1" * size, b"", ())
    return c.append_events(uuid7_bytes(), [c.stream_append("s", ANY, [event])])


def append(cluster, count=1, size=2):
    for _ in range(count):
        cluster.now += 1
        cluster.members[0].post(new_append(size))
        cluster.log.settle()


def check_complete(cluster):
    home, other = cluster.members
    cluster.log.settle()
    assert not other.waiting_file.exists()
    assert other.chain() == home.chain()


def test_entries_wait_without_opening_the_replica(cluster, closed):
    append(cluster, 3)
    assert (closed.applied, closed.applier.is_open) == ([], False)
    assert closed.progress_on_disk() == closed.proposer.follower.received == (3, cluster.now, 0)
    closed.proposer.apply_waiting()
    assert closed.applied == [1, 2, 3]
    check_complete(cluster)


def test_a_call_follows_the_waiting_entries(cluster, closed):
    append(cluster, 3)
    call = closed.post(new_append())
    check_complete(cluster)
    assert isinstance(call.answer, Appended)
    assert closed.applied == [1, 2, 3, 4]


def test_the_replica_opens_at_the_limit_of_entries(cluster, closed):
    append(cluster, waiting.ENTRIES_MAX)
    assert closed.applied == []
    append(cluster)
    check_complete(cluster)


def test_the_replica_opens_at_the_limit_of_bytes(cluster, closed):
    append(cluster, 1, waiting.BYTES_MAX // 2)
    assert closed.applied == []
    append(cluster, 1, waiting.BYTES_MAX // 2)
    check_complete(cluster)


@pytest.mark.parametrize(
    "command",
    [
        c.catalog_command(c.Close, ("", 0), 0, ""),
        c.with_digest(c.Cleaned, uuid7_bytes(), 0),
        c.with_digest(c.Forget, uuid7_bytes(), (), (), (), ()),
        c.catalog_command(c.Seal, ("lab", 1), 5, sealed=True, revision=5),
    ],
    ids=lambda command: type(command).__name__,
)
def test_a_command_that_needs_the_node_never_waits(cluster, closed, command):
    append(cluster, 2)
    cluster.log.send(Batch([command], cluster.now + 1))
    check_complete(cluster)
    assert closed.applied == [1, 2, 3]


def test_a_restart_applies_the_entries_without_the_log(cluster, closed):
    append(cluster, 3)
    closed.crash()
    closed.proposer.follow()
    assert closed.applied == [1, 2, 3]


def test_a_restart_continues_the_file_without_opening_the_replica(cluster, closed):
    append(cluster, 3)
    closed.crash()
    closed.start_closed()
    append(cluster, 2)
    assert closed.applied == []
    assert [record.seq for record in waiting.read_records(closed.path)] == [1, 2, 3, 4, 5]


def test_a_file_cut_anywhere_keeps_the_entries_before_the_cut(cluster, closed):
    append(cluster, 3)
    content = closed.waiting_file.read_bytes()
    for size in range(len(content)):
        closed.waiting_file.write_bytes(content[:size])
        assert closed.progress_on_disk().entry == 3 * size // len(content)


def test_any_changed_byte_ends_the_file(cluster, closed):
    append(cluster, 3)
    content = closed.waiting_file.read_bytes()
    for place, byte in enumerate(content):
        closed.waiting_file.write_bytes(content[:place] + bytes([byte ^ 1]) + content[place + 1 :])
        assert closed.progress_on_disk().entry == 3 * place // len(content)


@pytest.mark.parametrize("is_restarted", [False, True])
@pytest.mark.parametrize("kept", [0, 0.5, 0.99])
def test_nothing_is_written_past_a_torn_record(cluster, closed, kept, is_restarted):
    append(cluster, 3)
    os.truncate(closed.waiting_file, int(kept * closed.waiting_file.stat().st_size))
    if is_restarted:
        closed.crash()
        closed.start_closed()
    append(cluster)
    assert closed.progress_on_disk().entry == 4
    closed.proposer.apply_waiting()
    check_complete(cluster)


def test_lost_entries_are_read_from_the_log_again(cluster, closed):
    append(cluster, 3)
    closed.waiting_file.unlink()
    closed.proposer.apply_waiting()
    assert closed.applied == []
    closed.proposer._deliver([cluster.log.entries[2]])  # it began before the loss was noticed
    check_complete(cluster)


def test_a_file_with_a_gap_is_not_continued(cluster, closed):
    append(cluster, 3)
    records = waiting.read_records(closed.path)
    closed.waiting_file.write_bytes(records[2].encode())  # a power cut has set the replica back
    closed.crash()
    closed.proposer.follower.start_closed(last_state(closed.path, None), End(), 0)
    assert closed.health.is_starting
    closed.proposer.follow()
    check_complete(cluster)


def test_a_short_write_applies_the_entries(cluster, closed, monkeypatch):
    append(cluster, 2)
    write = os.write
    monkeypatch.setattr(os, "write", lambda descriptor, content: write(descriptor, content[:9]))
    append(cluster)
    check_complete(cluster)


def test_a_missing_replica_is_noticed_at_the_next_entry(cluster, closed):
    closed.path.unlink()
    append(cluster)
    assert closed.health.is_halted


def test_a_read_fails_while_the_entries_cannot_be_applied(cluster, closed, monkeypatch):
    append(cluster, 3)
    deliver = closed.applier.deliver

    def fill_disk(entry):
        if entry.seq == 2:
            raise DiskFull("The disk is full.")
        return deliver(entry)

    with monkeypatch.context() as patch:
        patch.setattr(closed.applier, "deliver", fill_disk)
        with pytest.raises(StoreStarting, match="disk is full"):
            closed.proposer.apply_waiting()
        call = closed.post(new_append())
        assert isinstance(call.answer, DiskFull)
    assert not closed.applier.is_open
    append(cluster)
    assert closed.progress_on_disk().entry == 4
    closed.proposer.apply_waiting()
    check_complete(cluster)


def test_a_lack_of_descriptors_is_no_missing_file(cluster, closed, monkeypatch):
    append(cluster, 3)

    def refuse(_):
        raise OSError(errno.EMFILE, "Too many open files")

    with monkeypatch.context() as patch:
        patch.setattr(Path, "read_bytes", refuse)
        with pytest.raises(Unavailable):
            closed.proposer.apply_waiting()
    assert closed.progress_on_disk().entry == 3
