"""Random values survive the dumps of PostgreSQL and SQLite, or their import stores nothing."""

import json
import secrets
import shlex
import shutil
import subprocess
from itertools import count
from pathlib import Path
from random import Random
from typing import Any

import pytest

import pyesdb
from tests.support.cli.fixtures import run_here
from tests.support.options import chosen
from tests.support.projections.fixtures import postgres

__all__ = ["postgres"]

SEED = chosen.seed or secrets.token_hex(4)
PIECES = ["a", "Zoë", "NULL", "", " ", "\\", "\\N", "\\n", "\\x41", '"', "'", ",", "\t", "\n", "\r"]
QUERY = "SELECT * FROM events ORDER BY id"
COPY = f"COPY ({QUERY}) TO STDOUT WITH (HEADER, FORMAT"
ESCAPED = {"--no-escaped": ["--escaped"], "--null NULL": ["--null", "\\N"]}
PLAIN = {"--no-escaped": ["--no-escaped"], "--null NULL": ["--null", ""]}
DUMPS = {
    "COPY text": (["-c", f"{COPY} text)"], ESCAPED),
    "COPY text with commas": (["-c", f"{COPY} text, DELIMITER ',')"], ESCAPED),
    "COPY csv": (["-c", f"{COPY} csv)"], PLAIN),
    "COPY csv with tabs": (["-c", f"{COPY} csv, DELIMITER E'\\t')"], PLAIN),
    "COPY csv with quotes": (["-c", f"{COPY} csv, FORCE_QUOTE *)"], PLAIN),
    "COPY csv with NULL": (
        ["-c", f"{COPY} csv, NULL 'NULL')"],
        PLAIN | {"--null NULL": ["--null", "NULL"]},
    ),
    "psql --csv": (["--csv", "-c", QUERY], PLAIN),
    "row_to_json": (["-At", "-c", f"SELECT row_to_json(e) FROM ({QUERY}) e"], {}),
    "json_agg": (["-At", "-c", f"SELECT json_agg(e) FROM ({QUERY}) e"], {}),
    "sqlite3 -csv": (["-csv", "-header"], PLAIN),
    "sqlite3 -json": (["-json"], {}),
}
"""Each program's arguments, and how its user answers an error that names these options."""
WITHOUT_EMPTY_TEXTS = "psql --csv", "COPY csv with NULL"
"""The first writes them as it writes NULL. So does the second, unless a value is NULL."""
Rows = list[dict[str, Any]]


def create_rows(random: Random, *, has_payloads: bool, has_empty_texts: bool) -> Rows:
    """Few rows of few pieces, so that many files have two readings."""
    pieces = random.sample(PIECES, random.randint(1, 5))

    def create_text() -> str | None:
        text = "".join(random.choices(pieces, k=random.choice([1, 1, 3])))
        return text if random.random() < 0.8 and (text or has_empty_texts) else None

    type_ = random.choice(["Paid", "App\\Paid", "App\\bought"])
    rows: Rows = []
    for n in range(1, random.randint(2, 6)):
        row = {"id": n, "aggregate_id": f"s-{n % 2}", "event_type": type_, "note": create_text()}
        if has_payloads:
            row["payload"] = json.dumps({"text": create_text()})
        rows.append(row)
    return rows


def to_sql(rows: Rows) -> str:
    def quote(value: object) -> str:
        return "NULL" if value is None else "'" + str(value).replace("'", "''") + "'"

    types = {"id": "integer", "payload": "jsonb"}
    columns = ", ".join(f"{name} {types.get(name, 'text')}" for name in rows[0])
    values = ", ".join(f"({', '.join(map(quote, row.values()))})" for row in rows)
    return f"CREATE TEMP TABLE events ({columns}); INSERT INTO events VALUES {values};"


def import_as_advised(words: list[str], answers: dict[str, list[str]], data: Path) -> None:
    """Run each suggested command, and choose the true reading wherever an error offers two."""
    for attempt in count():
        answer = run_here(*words)
        if answer.code == 0:
            return
        assert attempt < 4, answer.err
        if data.exists():
            with pyesdb.open(data, read_only=True) as db:
                assert not db.store().read_all().head
        error = json.loads(answer.err)
        if "command" in error:
            assert attempt == 0, f"A suggested command has failed: {answer.err}"
            words = shlex.split(error["command"])[1:]
        if "--no-escaped" in error["message"]:
            words = [word for word in words if word != "--escaped"]
        words += [word for key in answers if key in error["message"] for word in answers[key]]


def test_a_suggestion_names_the_other_reading_of_a_text_that_looks_escaped(tmp_path: Path) -> None:
    file, data = tmp_path / "dump", tmp_path / "data"
    file.write_text("id,aggregate_id,event_type,note\n1,s-1,Paid,\\N\n", "utf-8")
    import_as_advised(["import", str(file), "--create", "--data", str(data), "--json"], PLAIN, data)
    with pyesdb.open(data, read_only=True) as db:
        assert [event.json() for event in db.store().read_all()] == [{"note": "\\N"}]


@pytest.mark.parametrize(
    "number",
    [pytest.param(n, marks=pytest.mark.long if n else pytest.mark.slow) for n in range(20)],
)
@pytest.mark.parametrize("form", DUMPS)
def test_each_stored_value_equals_its_source(
    request: pytest.FixtureRequest, tmp_path: Path, form: str, number: int
) -> None:
    print(f"--seed={SEED}")
    random = Random(f"{SEED} {form} {number}")
    has_payloads = random.random() < 0.5
    has_empty_texts = form not in WITHOUT_EMPTY_TEXTS
    rows = create_rows(random, has_payloads=has_payloads, has_empty_texts=has_empty_texts)
    arguments, answers = DUMPS[form]
    if form.startswith("sqlite3"):
        if shutil.which("sqlite3") is None:
            pytest.skip("sqlite3 is not installed: apt-get install sqlite3")
        command = ["sqlite3", *arguments, ":memory:", to_sql(rows) + QUERY]
    else:
        url = request.getfixturevalue("postgres").url("public")
        command = ["psql", "-qX", url, "-c", to_sql(rows), *arguments]
    file, data = tmp_path / "dump", tmp_path / "data"
    file.write_bytes(dump := subprocess.check_output(command))
    print(dump)
    import_as_advised(
        ["import", str(file), "--create", "--data", str(data), "--json"], answers, data
    )
    with pyesdb.open(data, read_only=True) as db:
        events = db.store().read_all().to_list()
    assert [(event.stream, event.type) for event in events] == [
        (row["aggregate_id"], row["event_type"]) for row in rows
    ]
    for row, event in zip(rows, events, strict=True):
        assert (event.metadata if has_payloads else event.json()).get("note") == row["note"]
        if has_payloads:
            assert event.json() == json.loads(row["payload"])
