"""`pyesdb demo --cluster`, on a small sample: a killed node loses no event, and none is doubled."""

import gzip
from pathlib import Path
from typing import Any

import pytest

from pyesdb.cli.demo import independent_count, source
from tests.support.cli.fixtures import run_here


def steps(data: Path, sample: Path) -> list[dict[str, Any]]:
    answer = run_here("demo", "--cluster", "--source", str(sample), "--json", "--data", str(data))
    assert answer.code == 0, answer
    return answer.documents


@pytest.mark.long
@pytest.mark.usefixtures("program")
@pytest.mark.timeout(240)
def test_a_killed_node_eventually_has_all_events(tmp_path: Path) -> None:
    header, *rows = gzip.decompress(source.JANUARY.read_bytes()).splitlines(keepends=True)
    sample = tmp_path / "sample.csv"
    sample.write_bytes(b"".join([header, *rows[::90]]))
    expected = independent_count.count_file(sample)

    stores, load, nodes, counted, end = steps(tmp_path / "nodes", sample)
    assert (stores["nodes"], stores["stores"]) == (3, 16)
    assert expected.events // 2 <= load["killed_at"] < load["total"] == expected.events
    assert nodes["equal"] is True
    assert counted["airlines"] == {code: dict(kinds) for code, kinds in expected.types.items()}
    assert end["wrong_steps"] == 0

    again = steps(tmp_path / "nodes", sample)
    assert (again[1]["events"], again[1]["total"]) == (0, expected.events)
    assert again[3]["airlines"] == counted["airlines"]
