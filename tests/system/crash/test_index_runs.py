"""A kill or a power cut at each operation on the files, through a migration and an index run."""

import itertools
import json
import pickle
import shutil
import sys
import tarfile
from pathlib import Path
from random import Random

import pytest

import pyesdb
from pyesdb.engine.machine import transaction
from tests.support.crash.power import index_runs, lab
from tests.support.crash.power.images import Least, materialise
from tests.support.golden.look import HERE

pytestmark = [
    pytest.mark.skipif(sys.platform != "linux", reason="looks at /proc and record locks"),
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.usefixtures("unrecorded"),
]


@pytest.mark.parametrize(
    ("release", "kind"),
    [
        (1, "log sync"),
        (2, "log sync"),
        pytest.param(2, "log write", marks=pytest.mark.long),
        pytest.param(1, "any", marks=pytest.mark.stress),
        pytest.param(2, "any", marks=pytest.mark.stress),
    ],
)
def test_a_power_cut_at_any_operation_leaves_the_index_correct(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, release: int, kind: str
) -> None:
    monkeypatch.setattr(transaction, "RUN", 1)  # the first append after a cut has an index run
    written, base, image = tmp_path / "written", tmp_path / "disk", tmp_path / "image"
    with tarfile.open(HERE / f"format-{release}.tar.xz") as tar:
        tar.extractall(written)
    if kind != "any":  # only the store's own commits are left to be cut
        pyesdb.open(written / "data").close()
    journal, record = tmp_path / "journal", tmp_path / "record"
    job = {"work": "index runs", "kind": kind, "lies": "", "sessions": 1}
    job |= {"base": str(base), "journal": str(journal), "record": str(record)}
    seen: set[int] = set()
    with lab.server() as server:
        for number in itertools.count(1):
            shutil.copytree(written / "data", base / "data")
            assert server.run(job | {"number": number}) == 0
            cut = pickle.loads(record.read_bytes())
            answers = sum("done" in json.loads(line) for line in journal.read_text().splitlines())
            seen.add(answers)
            index_runs.check(base / "data", answers)  # the files as a kill leaves them
            shutil.rmtree(base)
            for chance in (Least(0), Random(number)):
                materialise(cut["disk"], chance, image)
                index_runs.check(image / "data", answers)
                shutil.rmtree(image)
            if cut["kind"] == "at rest":
                break
    assert seen == set(range(index_runs.APPENDS + 1))
