"""The runner of `make check` continues after a failure, and reruns only what it is asked to."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.waiting import until

RUNNER = [sys.executable, str(Path(__file__).parents[3] / "tools" / "stages.py"), "logs", "setup"]
MAKEFILE = """
setup good: ; @echo $@ >>ran; echo FLAKY $@
bad: ; @echo $@ >>ran; echo the reason; test -e repaired
endless: ; @echo $$$$ >pid.new; mv pid.new pid; exec sleep 1000
first: ; @until test -e ran && grep good ran; do sleep 0.01; done; echo $@ >>ran
second: ; @echo $@ >>ran
"""


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "Makefile").write_text(MAKEFILE)
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("MAKEFLAGS", raising=False)


def run(arguments: str, code: int) -> str:
    Path("ran").write_text("")
    done = subprocess.run(
        [*RUNNER, *arguments.split()], capture_output=True, text=True, check=False
    )
    assert done.returncode == code, done
    return done.stdout + done.stderr


def ran() -> list[str]:
    return Path("ran").read_text().split()


def test_it_continues_after_a_failure_and_resumes_with_failed_and_missing_stages() -> None:
    output = run("bad good --slots 1", 1)
    assert ran() == ["setup", "bad", "good"]
    assert re.search(r"\nbad +FAILED.*\ngood +passed +\d+ +\d+ +1 ", output)
    assert "the reason" in output
    assert "the reason" in Path("logs/bad.log").read_text()
    Path("repaired").touch()
    assert "4 of 4 stages" in run("bad good second --slots 1 --resume", 0)
    assert ran() == ["setup", "bad", "second"]


def test_only_named_stages_run() -> None:
    assert re.search(r"\nbad +not run", run("bad good --only good", 0))
    assert ran() == ["setup", "good"]
    assert "No such stage: goood" in run("bad good --only goood", 2)
    assert ran() == []


def test_a_waiting_stage_overlaps_only_with_other_kinds() -> None:
    run("good --waiting first second", 0)
    assert ran() == ["setup", "good", "first", "second"]


def test_a_stage_that_hangs_is_stopped() -> None:
    assert re.search(r"\nendless +TIMEOUT", run("endless --limit 0.3", 1))


def test_an_interrupted_run_stops_its_stages_and_keeps_no_earlier_result() -> None:
    run("good", 0)
    command = [*RUNNER, "endless", "good", "--slots=1"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as runner:
        until(Path("pid").exists)
        runner.terminate()
        assert re.search(r"\ngood +not run", runner.communicate()[0])
    assert runner.returncode == 1
    with pytest.raises(ProcessLookupError):
        os.kill(int(Path("pid").read_text()), 0)
