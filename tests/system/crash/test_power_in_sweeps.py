"""A kill or a power cut at each sync or write, while several stores are committed together."""

import itertools
import pickle
import shutil
import sys
from pathlib import Path
from random import Random

import pytest

from tests.support.crash.power import lab, sweeps
from tests.support.crash.power.images import Least, materialise

pytestmark = [
    pytest.mark.skipif(sys.platform != "linux", reason="looks at /proc and record locks"),
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.usefixtures("unrecorded"),
]


@pytest.mark.parametrize("kind", ["log sync", pytest.param("log write", marks=pytest.mark.stress)])
def test_a_power_cut_during_a_commit_of_many_stores_loses_no_acknowledged_write(
    tmp_path: Path, kind: str
) -> None:
    written, base, image = tmp_path / "written", tmp_path / "disk", tmp_path / "image"
    journal, record = tmp_path / "journal", tmp_path / "record"
    job = {"work": "sweeps", "kind": kind, "lies": "", "sessions": 1}
    job |= {"base": str(base), "journal": str(journal), "record": str(record)}
    sweeps.create(written)
    durable: list[list[int]] = []
    with lab.server() as server:
        for number in itertools.count(1):
            shutil.copytree(written, base / "data")
            assert server.run(job | {"number": number}) == 0
            cut, answered = pickle.loads(record.read_bytes()), sweeps.acknowledged(journal)
            sweeps.check(base / "data", answered)  # the files as a kill leaves them
            shutil.rmtree(base)
            for chance in (Least(0), Random(number)):
                materialise(cut["disk"], chance, image)
                durable.append(sweeps.check(image / "data", answered))
                shutil.rmtree(image)
            if cut["kind"] == "at rest":
                break
    assert len(answered) == sweeps.ROUNDS * len(sweeps.STORES)
    assert any(set(counts) == {1, 2} for counts in durable), "no cut was inside a sweep"
