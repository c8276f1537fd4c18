"""The records of erasures, and the times that tell a projection of them."""

from typing import Any

import pytest

from pyesdb.engine.machine import erasures
from pyesdb.engine.machine.erasures import EVENT, PERSON, PERSON_STREAM, STREAM, Erasure
from pyesdb.engine.machine.state import DELETED
from pyesdb.engine.store.offline import fork
from pyesdb.model import commands as c
from pyesdb.model.erasures import ErasureTimes, PersonRule, describe_person, find_erasure_times
from pyesdb.model.selectors import select
from pyesdb.model.versions import ANY
from tests.support.machine.lab import Lab, event, events, refused, value

RULE = PersonRule("Issued", "customer", {"data.email": b'""'})
NEVER = ErasureTimes()


@pytest.fixture
def new(lab: Lab) -> Lab:
    lab.do(c.RaiseMachine, 7)
    return lab


def records(lab: Lab, kind: int) -> list[Erasure]:
    return [Erasure(*row) for row in lab.rows("SELECT * FROM erasure WHERE kind = ?", kind)]


def times(lab: Lab, type_: str) -> ErasureTimes:
    return find_erasure_times(erasures.read_times(lab.tx.all), select.event_type(type_))


def erase_person(lab: Lab, *streams: str) -> Any:
    return value(lab.do(c.ErasePerson, streams, describe_person("ada", streams, [RULE])))


def redact(lab: Lab, position: int, path: str, new_value: bytes) -> None:
    value(lab.do(c.RedactEvents, (position,), {path: new_value}, ()))


def test_a_redaction_records_its_paths_and_only_the_newest_values(new: Lab) -> None:
    new.append("invoice", [event("Issued", data=b'{"to":{"ada":1},"email":"a@x"}')])
    created = new.now
    new.append("other", events(1, "Other"))
    redact(new, 1, "data.to.ada", b"2")
    redact(new, 1, "data.email", b'"b@x"')
    redact(new, 1, "data.email", b'""')
    redact(new, 1, "data.to", b"null")
    (record,) = records(new, EVENT)
    assert (record.number, record.created, record.time) == (1, created, new.now)
    assert record.replacements == {"data.email": b'""', "data.to": b"null"}
    assert times(new, "Issued") == ErasureTimes(changed=new.now)
    assert times(new, "Other") == NEVER


def test_each_record_and_each_time_is_later_although_the_clock_stands(new: Lab) -> None:
    new.append("invoice", [event("Issued", data=b'{"a":1}')])
    seen = []
    for number in b"2", b"3":
        new.send(new.make(c.RedactEvents, (1,), {"data.a": number}, ()), at=new.now)
        seen.append((records(new, EVENT)[0].time, times(new, "Issued").changed))
    assert seen == [(new.now, new.now), (new.now + 1, new.now + 1)]


def test_a_tombstone_is_recorded_at_once_and_its_types_at_their_removal(new: Lab) -> None:
    new.append("old", events(2, "Archived"))
    new.append("deleted", events(1, "Deleted"))
    new.do(c.DeleteStream, "deleted", ANY)
    new.do(c.DeleteStream, "old", ANY, tombstone=True)
    (record,) = records(new, STREAM)
    assert (record.number, record.last, bool(record.content)) == (1, 1, True)
    assert times(new, "Archived") == NEVER
    new.do(c.Scavenge, 0, 100)
    assert times(new, "Archived") == ErasureTimes(archived=new.now)
    assert times(new, "Deleted") == NEVER


def test_a_deletion_can_be_made_last_after_its_removal_and_a_revival(new: Lab) -> None:
    new.append("stream", events(2, "Deleted"))
    new.do(c.DeleteStream, "stream", ANY)
    new.do(c.Scavenge, 0, 100)
    new.append("stream", events(2, "Later"))
    new.do(c.TruncateStream, "stream", 3)
    assert value(new.do(c.EraseDeleted, (1,))) == 1
    assert [record.last for record in records(new, STREAM)] == [1]
    assert times(new, "Deleted") == ErasureTimes(archived=new.now)
    new.do(c.Scavenge, 0, 100)
    assert times(new, "Later") == NEVER


def test_a_stream_that_was_recovered_meanwhile_is_not_erased(new: Lab) -> None:
    new.append("stream", 2)
    new.do(c.DeleteStream, "stream", ANY)
    new.do(c.RecoverStream, "stream")
    assert value(new.do(c.EraseDeleted, (1,))) == 0
    assert records(new, STREAM) == []


def test_a_person_s_streams_go_alone_and_for_good(new: Lab) -> None:
    new.append("customer-ada", events(2, "Registered"))
    new.append("mistake", events(1, "Other"))
    new.do(c.DeleteStream, "mistake", ANY)
    assert not erasures.has_person_record(new.tx.all, "ada")
    assert erase_person(new, "customer-ada", "unknown") == 1
    assert new.stream("customer-ada")[0] == DELETED
    assert refused(new.do(c.RecoverStream, "customer-ada")) == "stream_not_recoverable"
    assert value(new.do(c.Scavenge, 0, 100, streams=("customer-ada",)))[0] == 2
    assert times(new, "Registered") == ErasureTimes(changed=new.now)
    assert new.versions("mistake") == [0]
    assert erasures.has_person_record(new.tx.all, "ada")
    assert not erasures.has_person_record(new.tx.all, "bob")
    assert b"ada" not in records(new, PERSON)[0].content


def test_a_person_s_removed_events_are_counted_once(new: Lab) -> None:
    new.append("customer", 2)
    new.append("customer", 3)
    new.do(c.TruncateStream, "customer", 3)
    new.do(c.Scavenge, 0, 100)
    for _ in range(2):
        erase_person(new, "customer")
        new.do(c.Scavenge, 0, 100)
        assert new.meta()[erasures.ERASED_EVENTS] == 5
    new.close()
    fork.truncate_events(new.path, 2)
    assert new.meta()[erasures.ERASED_EVENTS] == 2
    assert [record.last for record in records(new, PERSON_STREAM)] == [1]


def test_the_new_values_of_an_erased_event_go_with_it(new: Lab) -> None:
    new.append("customer", [event(data=b'{"email":"a@x"}')])
    redact(new, 1, "data.email", b'"corrected@x"')
    new.do(c.DeleteStream, "customer", ANY, tombstone=True)
    new.do(c.Scavenge, 0, 100)
    assert records(new, EVENT)[0].replacements == {"data.email": b'""'}


def test_an_older_machine_records_nothing(lab: Lab) -> None:
    lab.do(c.RaiseMachine, 6)
    lab.append("customer", [event(data=b'{"email":"a@x"}')])
    redact(lab, 1, "data.email", b'""')
    value(lab.do(c.DeleteStream, "customer", ANY, tombstone=True))
    assert value(lab.do(c.Scavenge, 0, 100))[0] == 1
    assert erasures.read_last_time(lab.tx.all) == 0
    assert not erasures.has_person_record(lab.tx.all, "ada")
