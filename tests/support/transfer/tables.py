"""Random tables of events, their dumps, and a user who runs only the suggested command."""

import csv
import io
import json
import shlex
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from random import Random
from typing import Any
from uuid import UUID

import pyesdb
from tests.support.cli.fixtures import run_here

Rows = list[dict[str, Any]]
TEXTS = ["plain", "Zoë", 'a "quote"', "a,b;c", "tab\there", "two\nlines", "App\\Event", "-1.50"]
START = datetime(2021, 3, 4, tzinfo=UTC)


def create_table(random: Random, count: int) -> Rows:
    """Return rows with values of the types int, str, bytes and dict, or None."""
    tenants = random.choice([[], ["acme"], ["acme", "b", "c7"]])
    extras = random.sample(["user_id", "correlation_id", "amount", "note"], random.randrange(4))
    payload = random.choice(["json", "json as text", "json as bytes", "text", "bytes", None])
    event_id = random.choice(["uuid", "text", None])
    has_kinds, has_versions, has_times = (random.random() < 0.7 for _ in range(3))
    versions: dict[object, int] = {}
    table: Rows = []
    for n in range(1, count + 1):
        row: dict[str, Any] = {"id": n}
        if tenants:
            row["tenant_id"] = random.choice(tenants)
        if has_kinds:
            row["aggregate_type"] = random.choice(["Order", "Customer"])
        row["aggregate_id"] = random.randrange(3)
        stream = tuple(row.values())[1:]
        if has_versions:
            row["version"] = versions[stream] = versions.get(stream, 0) + 1
        row["event_type"] = random.choice(["Placed", "App\\Events\\Paid"])
        if event_id:
            row["event_id"] = str(UUID(int=n)) if event_id == "uuid" else f"evt_{n}"
        if payload:
            row["payload"] = _create_payload(payload, random.choice(TEXTS))
        if has_times:
            row["created_at"] = f"{START + timedelta(seconds=n // 3):%Y-%m-%d %H:%M:%S}"
        table.append(row | {name: random.choice([*TEXTS, None, None]) for name in extras})
    return table


def _create_payload(kind: str, text: str) -> object:
    document = {"text": text}
    return {
        "json": document,
        "json as text": json.dumps(document),
        "json as bytes": json.dumps(document).encode(),
        "text": text,
        "bytes": b"\xff" + text.encode(),
    }[kind]


def _to_text(value: object) -> str:
    if isinstance(value, bytes):
        return "\\x" + value.hex()
    return json.dumps(value) if isinstance(value, dict) else str(value)


def _to_csv(table: Rows) -> str:
    writer = csv.writer(text := io.StringIO())
    writer.writerow(table[0])
    writer.writerows(["" if v is None else _to_text(v) for v in row.values()] for row in table)
    return text.getvalue()


def _to_escaped(table: Rows) -> str:
    escapes = str.maketrans({"\\": "\\\\", "\t": "\\t", "\n": "\\n"})
    lines = ["\t".join(table[0])]
    for row in table:
        fields = ("\\N" if v is None else _to_text(v).translate(escapes) for v in row.values())
        lines.append("\t".join(fields))
    return "\n".join(lines) + "\n"


def _to_json(table: Rows) -> str:
    rows = [{name: v for name, v in row.items() if v is not None} for row in table]
    return json.dumps(rows, default=_to_text)


DUMPS: dict[str, Callable[[Rows], str]] = {"CSV": _to_csv, "text": _to_escaped, "JSON": _to_json}


def find_command(file: Path, data: Path, *, is_escaped: bool) -> list[str]:
    """Make a first attempt, and return the command that it suggests."""
    error = json.loads(run_here("import", str(file), "--create", "--data", str(data), "--json").err)
    words = shlex.split(error["command"])[1:]
    if "--no-escaped" in error["message"]:
        words = [word for word in words if word != "--escaped"]
        words.append("--escaped" if is_escaped else "--no-escaped")
    return words


def run_import(words: list[str]) -> None:
    """Run a command after its dry run, which must predict it."""
    dry, real = run_here(*words, "--dry-run"), run_here(*words)
    assert real.code == 0, real.err
    prediction = json.loads(dry.out) | {"dry_run": False, "first_events": []}
    assert (prediction, dry.err) == (json.loads(real.out), real.err), (dry.err, real.err)


def check_values(data: Path, table: Rows) -> None:
    """Check that each row is one event with all its values. Versions only confirm the order."""
    with pyesdb.open(data, read_only=True) as db:
        events = [(id_, event) for id_ in db.list_stores() for event in db.store(id_).read_all()]
    events.sort(key=lambda pair: int(pair[1].metadata["id"]))
    assert len(events) == len(table)
    for row, (store_id, event) in zip(table, events, strict=True):
        values = {
            "tenant_id": store_id.removeprefix("tenant-"),
            "aggregate_type": event.stream.partition("-")[0],
            "aggregate_id": event.stream.rpartition("-")[2],
            "event_type": event.type,
            "event_id": event.id,
            "created_at": f"{event.created:%Y-%m-%d %H:%M:%S}",
            "payload": event.json(),
            **event.json(),
            **event.metadata,
        }
        for name, value in row.items():
            if value is None:
                assert name not in values
            elif name != "version":
                assert _to_text(values[name]) == _to_expected(value), (name, row, event)


def _to_expected(value: object) -> str:
    is_json = isinstance(value, bytes) and value.startswith(b"{")
    return value.decode() if is_json and isinstance(value, bytes) else _to_text(value)
