"""Machine version 4: keys of events, refusals by limits, and files that begin at this version."""

from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

import pyesdb
from pyesdb.engine.machine import event_keys
from pyesdb.engine.machine.state import MACHINE_VERSION
from pyesdb.engine.store.checking.verify import verify_file
from pyesdb.engine.store.offline import fork
from pyesdb.model import commands as c
from pyesdb.model.calls.outcomes import Appended, Outcome, Refused, error_of
from pyesdb.model.calls.validation import admit
from pyesdb.model.versions import ANY, EXISTS, NO_STREAM
from tests.support.machine.lab import SECOND, Lab, event, events, refused, stored
from tests.support.verify.tools import change, told

both_rules = pytest.mark.parametrize("rules", ["cloudevents", "kurrent"])


@pytest.fixture
def new(lab: Lab) -> Lab:
    lab.do(c.RaiseMachine, 4)
    return lab


def keyed(lab: Lab, rules: Any, *ids: int, expected: int = ANY, **fields: Any) -> c.AppendEvents:
    """An append whose metadata differs from that of every other attempt."""
    records = [event(id=id_, metadata=b'{"try":%d}' % lab.made, **fields) for id_ in ids]
    digests = [c.event_key("s", record[1], record[0], record[4]) for record in records]
    return c.with_keys(lab.appending(("s", expected, records)), c.EventKeys(rules, digests))


def send(lab: Lab, rules: str, *ids: int, **fields: Any) -> Outcome:
    return lab.send(keyed(lab, rules, *ids, **fields))[0]


def is_duplicate(outcome: Outcome) -> bool:
    assert isinstance(outcome, Appended)
    return outcome.duplicate


@both_rules
def test_an_event_is_stored_once_also_within_one_entry(new: Lab, rules: str) -> None:
    outcomes = new.send(*(keyed(new, rules, *ids) for ids in ([1, 2], [1], [3, 2], [1, 3])))
    assert list(map(stored, outcomes)) == [(2, 1, 2), (1, 0, 1), (1, 2, 3), (1, 2, 3)]
    assert list(map(is_duplicate, outcomes)) == [False, True, False, True]
    new.close()
    assert verify_file(new.path).ok


@both_rules
def test_other_content_is_not_a_duplicate(new: Lab, rules: str) -> None:
    send(new, rules, 1)
    assert refused(send(new, rules, 2, 1, data=b"7")) == "command_mismatch"
    assert not is_duplicate(send(new, rules, 2))


def test_kurrent_rules_refuse_an_append_that_repeats_only_its_first_events(new: Lab) -> None:
    send(new, "kurrent", 1, 2)
    for expected in ANY, EXISTS, 0:
        assert refused(send(new, "kurrent", 2, 3, expected=expected)) == "wrong_expected_version"
    assert stored(send(new, "cloudevents", 2, 3)) == (1, 2, 3)


def test_a_repeated_event_is_a_duplicate_only_at_its_original_version(new: Lab) -> None:
    send(new, "kurrent", 1, 2)
    assert refused(send(new, "kurrent", 1, expected=0)) == "wrong_expected_version"
    assert stored(send(new, "kurrent", 1, expected=1)) == (1, 2, 3)
    new.now += 1000 * SECOND
    assert is_duplicate(send(new, "kurrent", 1, expected=NO_STREAM))
    assert refused(send(new, "kurrent", 2, expected=0, data=b"7")) == "wrong_expected_version"


@both_rules
def test_a_repeated_append_does_not_restore_an_erased_event(new: Lab, rules: str) -> None:
    send(new, rules, 1)
    new.do(c.DeleteStream, "s", ANY)
    new.do(c.Scavenge, 0, 100)
    assert is_duplicate(send(new, rules, 1))
    assert is_duplicate(send(new, rules, 1, expected=NO_STREAM))
    new.close()
    assert verify_file(new.path).ok


def test_event_keys_expire_after_the_deduplication_window(new: Lab) -> None:
    send(new, "cloudevents", 1, 2)
    new.now += 899 * SECOND
    assert stored(send(new, "cloudevents", 1, 3))[0] == 1
    assert not is_duplicate(send(new, "cloudevents", 1))
    new.append("native", event_keys.PRUNE_EVERY)
    assert new.rows("SELECT position FROM event_key ORDER BY 1") == [(3,), (4,)]


def test_a_truncated_copy_has_keys_only_for_the_events_that_it_contains(new: Lab) -> None:
    send(new, "cloudevents", 1)
    send(new, "cloudevents", 2)
    new.close()
    fork.truncate_events(new.path, 1)
    assert [is_duplicate(send(new, "cloudevents", id_)) for id_ in (1, 2)] == [True, False]


def test_verify_finds_a_key_without_its_event(new: Lab) -> None:
    send(new, "cloudevents", 1)
    new.close()
    change(new.path, "UPDATE event_key SET position = 2")
    assert "position 2 | there is no such event" in "\n".join(told(verify_file(new.path)))


@pytest.mark.parametrize("digests", [[], [(b"short", bytes(16))], [(bytes(16), bytes(16))] * 2])
def test_malformed_event_keys_are_refused(lab: Lab, digests: Any) -> None:
    with pytest.raises(pyesdb.RequestError, match="two digests"):
        admit(replace(keyed(lab, "kurrent", 1), keys=c.EventKeys("kurrent", digests)))


@pytest.mark.parametrize("setting", ["max_events", "max_bytes", "max_streams", "max_event_bytes"])
@pytest.mark.parametrize("version", [3, 4])
def test_after_a_limit_is_raised_a_retry_succeeds_but_a_log_duplicate_stays_refused(
    lab: Lab, setting: str, version: int
) -> None:
    lab.do(c.RaiseMachine, version)
    lab.append("first")
    lab.configure(**{setting: 1})
    command = lab.appending(("s", ANY, events(1)))
    assert refused(lab.send(command)[0]) == "limit_exceeded"
    [copy] = lab.entries[-1].commands
    lab.configure()
    assert refused(lab.send(copy)[0]) == "limit_exceeded"
    lab.send(command)
    lab.send(command)
    assert lab.versions("s") == ([0] if version == 4 else [])


def test_a_new_store_has_the_schema_of_a_migrated_one(lab: Lab, tmp_path: Path) -> None:
    with pyesdb.open(tmp_path / "data", durability="os") as db:
        db.create_store("shop")
    lab.do(c.RaiseMachine, MACHINE_VERSION)
    with closing(Lab(tmp_path / "data" / "stores" / "shop" / "store.db")) as shop:
        assert (shop.tx.state.seq, shop.meta()["machine"]) == (0, MACHINE_VERSION)
        for text in "SELECT name, sql FROM sqlite_schema ORDER BY 1", "PRAGMA user_version":
            assert shop.rows(text) == lab.rows(text)


@both_rules
def test_a_frozen_store_acknowledges_a_repeated_append(new: Lab, rules: str) -> None:
    send(new, rules, 1)
    new.freeze(True)
    assert is_duplicate(send(new, rules, 1))
    assert refused(send(new, rules, 2, 1)) == "store_frozen"
    assert refused(send(new, rules, 1, data=b"7")) == "store_frozen"


def test_a_command_id_is_bound_to_its_events_but_not_to_their_metadata(new: Lab) -> None:
    first = keyed(new, "cloudevents", 1)
    new.send(first, keyed(new, "cloudevents", 2))
    assert is_duplicate(new.send(replace(keyed(new, "cloudevents", 1), id=first.id))[0])
    for ids in [2], [3], [1, 2], [1, 3], [2, 1]:
        other = replace(keyed(new, "cloudevents", *ids), id=first.id)
        assert refused(new.send(other)[0]) == "command_mismatch"


@pytest.mark.parametrize(("stream", "data"), [("other", b"1"), ("s", b"7")])
def test_the_id_of_a_request_from_before_the_upgrade_is_bound_to_its_stream_and_data(
    new: Lab, stream: str, data: bytes
) -> None:
    older = new.appending((stream, ANY, [event(id=1, data=data)]))
    new.send(older)
    command = keyed(new, "cloudevents", 1, data=b"1")
    assert command.keys
    command = replace(command, keys=replace(command.keys, request=older.id))
    assert refused(new.send(command)[0]) == "command_mismatch"


def test_an_erasure_removes_the_event_id_from_a_refusal(new: Lab) -> None:
    send(new, "cloudevents", 1)
    command = keyed(new, "cloudevents", 1, data=b"7")
    new.send(command)
    new.do(c.Forget, (), (), (), ((command.id, command.digest),))
    [outcome] = new.send(command)
    assert isinstance(outcome, Refused)
    assert not any(outcome.fields.values())
    assert isinstance(error_of(outcome), pyesdb.CommandMismatch)
