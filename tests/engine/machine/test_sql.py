"""Statements use their intended indexes. tests/system/growth checks what operations cost."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from pyesdb.engine.machine.indexes import Index, StreamIndex
from pyesdb.engine.machine.state import MACHINE_VERSION
from pyesdb.engine.sqlite.statements import repeat_rows, statement, texts
from pyesdb.model.commands import RaiseMachine, RecordLog
from pyesdb.model.versions import ANY
from tests.support.machine.lab import Lab, event

PARTS = ("and_", "pick_", "join_")
"""Statements that are pieces of a larger one (store.reading.plan); planned through it, below."""

ONLY_3 = (
    r"\b(recent(_tag|_records)?|event_key|removed_(type|tag)|effect|erasure|erased_streams|deletions"
    r"|stream_(revision|revival|hiding|due|beginning|expiry))\b"
)
"""Columns, tables and views that format 1 does not have."""

ONCE = "cut_"
"""Statements that run once in a draft, on whole tables (store.offline.fork)."""


@pytest.fixture(scope="module")
def planned(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    """The plans of a statement in the newest format, then in format 1 if it has the statement."""
    folder = tmp_path_factory.mktemp("plans")
    old, new = _filled(folder / "1.db", 2), _filled(folder / "new.db", MACHINE_VERSION)

    def plans(text: str) -> list[str]:
        found = _plan(new, text)
        return found if re.search(ONLY_3, text) else found + _plan(old, text)

    yield plans
    for lab in old, new:
        lab.rows("DROP TABLE stream_due")  # no entry has created it, so a replay would lack it
        lab.close()


def _filled(path: Path, machine: int) -> Lab:
    lab = Lab(path)
    lab.do(RaiseMachine, machine)
    lab.do(RecordLog, 1, 0, b"")
    lab.rows(statement("create_stream_due"))
    for number in range(50):
        lab.append(f"s{number}", [event(f"T{number % 3}", tags=["a", f"b{number}"])] * 2, ANY)
    return lab


def _plan(lab: Lab, text: str) -> list[str]:
    found = []
    for part in text.split(";"):
        if part.strip():
            holes = len(set(re.findall(r"\?\d+", part))) or part.count("?")
            assert lab.tx is not None
            cursor = lab.applier.file.connection.cursor()
            cursor.execute(f"EXPLAIN QUERY PLAN {part}", (None,) * holes)
            found += [row[3] for row in cursor.fetchall()]
    return _without_recent(found)


def _without_recent(plan: list[str]) -> list[str]:
    """A plan without the scan and the sorting of all recent events, whose number is bounded."""
    found: list[str] = []
    all_recent = False
    for line in plan:
        if line.endswith("event_recent (recent=?)"):
            all_recent = True
        elif all_recent and "TEMP B-TREE" in line:
            all_recent = False
        else:
            found.append(line.replace(" main.", " "))
    return found


def complete(name: str) -> bool:
    return name not in ("schema", "create_log_records") and not name.startswith(
        (*PARTS, ONCE, "format_")
    )


@pytest.mark.parametrize("name", [name for name in texts() if complete(name)])
def test_every_statement_compiles_in_its_formats(planned: Any, name: str) -> None:
    planned(statement(name))  # raises SQLError


INDEXES = {
    "streams_by_name": "sqlite_autoindex_stream_1",
    "stored_ids": "event_by_stream",
    "type_after": "event_by_type",
    "tag_positions": "USING PRIMARY KEY",
    "has_tag": "USING PRIMARY KEY",
    "count_tag": "USING PRIMARY KEY",
    "stream_positions": "event_by_stream",
    "stream_from": "event_by_stream",
    "stream_to": "event_by_stream",
    "stream_forwards": "event_by_stream",
    "stream_backwards": "event_by_stream",
    "all_forwards": "INTEGER PRIMARY KEY",
    "all_backwards": "INTEGER PRIMARY KEY",
    "shown_forwards": "e USING INTEGER PRIMARY KEY (rowid>? AND rowid<?)",
    "shown_backwards": "e USING INTEGER PRIMARY KEY (rowid>? AND rowid<?)",
    "created_at": "INTEGER PRIMARY KEY",
    "id_at": "INTEGER PRIMARY KEY",
    "count_between": "INTEGER PRIMARY KEY",
    "version_behind": "event_by_stream",
    "event_created": "event_by_stream",
    "records": "PRIMARY KEY",
    "later_record": "PRIMARY KEY",
    "old_records_of_version_8": "PRIMARY KEY (id>? AND (id,digest)<(?,?))",
    "types_of_removed_tag": "PRIMARY KEY (tag=?)",
    "pruned_since_deletion": "pruned_by_stream (stream=? AND last>?)",
    "effects": "PRIMARY KEY (id=?)",
    "effects_at": "effect_by_position (position=?)",
    "drop_old_records": "PRIMARY KEY (id>? AND (id,digest)<(?,?))",
    "outcome": "PRIMARY KEY",
    "streams_to_sweep": "stream_to_sweep",
    "aged_streams": "stream_with_age",
    "deliveries_in_flight": "COVERING INDEX delivery_in_flight (subscription=?)",
    "late_deliveries": "COVERING INDEX delivery_in_flight (subscription=? AND due<?)",
    "due_deliveries": "delivery_due (subscription=? AND due<?)",
    "retried_positions": "delivery_due (subscription=?)",
    "deferred_in_stream": "delivery_behind (subscription=? AND stream=? AND state>?)",
    "parked_deliveries": "delivery_parked (subscription=? AND position>?)",
    "waiting_run": "delivery_behind (subscription=? AND stream=? AND state=?)",
    "next_deferred": "delivery_deferred (subscription=? AND state=?)",
    "subscription_deferred": "delivery_deferred (subscription=? AND state=?)",
    "deferred_until": "delivery_deferred (subscription=? AND state=? AND due<?)",
    "deferred_of_stream": "delivery_behind (subscription=? AND stream=? AND state>?)",
    "owed_positions": "PRIMARY KEY (subscription=?)",
    "newest_snapshot": "sqlite_autoindex_snapshot_1",
    "visible_from": "sqlite_autoindex_stream_1",
    "streams_listed": "sqlite_autoindex_stream_1",
    "streams_matching": "sqlite_autoindex_stream_1",
    "count_by_prefix": "COVERING INDEX sqlite_autoindex_stream_1",
    "any_to_leave_out": "sqlite_autoindex_stream_1",
    "count_of_type": "INDEX event_by_type (type=? AND rowid>? AND rowid<?)",
    "streams_from": "sqlite_autoindex_stream_1 (name>? AND name<?)",
    "snapshots_after": "sqlite_autoindex_snapshot_1 ((stream,source,version)>(?,?,?) AND stream<?)",
    "parked_after": "delivery_parked (subscription=? AND position>?)",
    "deliveries_at": "PRIMARY KEY (subscription=? AND position=?)",
    "count_all_blocked": "delivery_behind (subscription=? AND stream=? AND state=?)",
    "count_blocked": "delivery_behind (subscription=? AND stream=? AND state=? AND position>?)",
}


@pytest.mark.parametrize("name", INDEXES)
def test_each_statement_uses_the_intended_index(planned: Any, name: str) -> None:
    plan = planned(statement(name))
    assert any(INDEXES[name] in line for line in plan), plan


SEVERAL = {
    "streams_queued": "delivery_behind (subscription=? AND stream=? AND state=?)",
    "streams_behind": "delivery_behind (subscription=? AND stream=? AND state<?)",
    "parked_at": "PRIMARY KEY (subscription=? AND position=?)",
    "drop_acked": "PRIMARY KEY (subscription=? AND position=?)",
    "drop_owed": "PRIMARY KEY (subscription=? AND position=?)",
    "give_again": "PRIMARY KEY (subscription=? AND position=?)",
    "give_back": "PRIMARY KEY (subscription=? AND position=?)",
    "give_up_lost": "PRIMARY KEY (subscription=? AND position=?)",
    "replay_deliveries": "PRIMARY KEY (subscription=? AND position=?)",
}
"""Statements that end in several rows, and the index by which each is found."""


@pytest.mark.parametrize("name", SEVERAL)
def test_a_statement_with_repeated_rows_uses_an_index_for_each_row(planned: Any, name: str) -> None:
    plan = planned(repeat_rows(name, 5))
    assert any(SEVERAL[name] in line for line in plan), plan


def test_the_queue_of_a_stream_is_read_with_covering_index_lookups(planned: Any) -> None:
    wanted = "COVERING INDEX delivery_behind (subscription=? AND stream=? AND state=?)"
    assert sum(wanted in line for line in planned(statement("stream_queue"))) == 2 * 3


ORDERED = [
    "deferred_until",
    "due_streams",
    "first_stream_due",
    "end_of_expired",
    "next_to_expire",
    "deferred_of_stream",
    "overdue_deliveries",
    "due_deliveries",
    "late_deliveries",
    "parked_deliveries",
    "waiting_run",
    "stream_from",
    "stream_to",
    "stream_forwards",
    "stream_backwards",
    "all_forwards",
    "all_backwards",
    "shown_forwards",
    "shown_backwards",
    "tag_positions",
    "type_after",
    "later_record",
    "streams_listed",
    "newest_snapshot",
    "stream_positions",
    "ids_backwards",
    "mentions",
    "types_from",
    "streams_from",
    "snapshots_after",
    "parked_after",
    "last_parked_reason",
]


@pytest.mark.parametrize("name", ORDERED)
def test_pages_are_read_in_order_without_sorting(planned: Any, name: str) -> None:
    assert not any("TEMP B-TREE" in line for line in planned(statement(name)))


PICKS = {
    "pick_tag": "USING PRIMARY KEY (tag=? AND position>? AND position<?)",
    "pick_payload": "USING PRIMARY KEY (path=? AND value=? AND position>? AND position<?)",
    "pick_type": "event_by_type (type=? AND rowid>? AND rowid<?)",
    "pick_stream": "event_by_stream (stream=? AND version>? AND version<?)",
    "pick_any_of_prefix": "INTEGER PRIMARY KEY (rowid>? AND rowid<?)",
    "pick_any_of_list": "INTEGER PRIMARY KEY (rowid>? AND rowid<?)",
    "pick_any": "INTEGER PRIMARY KEY (rowid>? AND rowid<?)",
}


@pytest.mark.parametrize("order", ["ASC", "DESC"])
@pytest.mark.parametrize("name", PICKS)
def test_selector_queries_use_an_index_and_need_no_sort(
    planned: Any, name: str, order: str
) -> None:
    walk = StreamIndex if name == "pick_stream" else Index
    filters = " ".join(statement(part) for part in ("and_tag", "and_type"))
    plan = planned(f"{statement(name)} {filters} ORDER BY d.{walk.order} {order} LIMIT 10")
    assert any(PICKS[name] in line for line in plan), plan
    assert not any("TEMP B-TREE" in line for line in plan), plan
