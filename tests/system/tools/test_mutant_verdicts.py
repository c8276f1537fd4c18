"""A mutant is caught by a failing test, and by a timeout only if it declares that it hangs."""

import subprocess
import sys
from pathlib import Path

import pytest

from pyesdb.platform.processes import read_command_line
from tests.mutants.leftovers import VARIABLE
from tests.mutants.mutant import SRC, Change, Mutant
from tests.mutants.trial import GRACE_S, ROOT, Result, Verdict, judge

pytestmark = pytest.mark.slow

HARMLESS = Change("StreamState.EXISTS", '"exists"', '"exi" + "sts"')
HARMFUL = Change("StreamState.EXISTS", '"exists"', '"broken"')

TESTS = """
import signal, subprocess, time, pytest
from pathlib import Path
from pyesdb import StreamState

def test_value():
    assert StreamState.EXISTS.value == "exists"

def test_slow(pytestconfig):
    remaining_s, _ = signal.getitimer(signal.ITIMER_REAL)
    # Sleeping would be as good, but slower: this test has used three quarters of the usual limit.
    remaining_s -= 0.75 * float(pytestconfig.getini("timeout"))
    signal.setitimer(signal.ITIMER_REAL, max(remaining_s, 0.001))
    time.sleep(0.1)

@pytest.mark.timeout(0.1, func_only=True)
def test_hang():
    time.sleep(1000)

@pytest.mark.timeout(0.1, func_only=True)
def test_hang_in_clean_up():
    try:
        time.sleep(1000)
    finally:
        time.sleep(1000)

def test_failure_before_a_hang(request):
    request.addfinalizer(lambda: time.sleep(1000))
    test_value()

def test_import():
    import pyesdb.no_such_module

def test_server_left_running():
    server = subprocess.Popen(["sleep", "600"], start_new_session=True)
    Path(__file__).with_name("pid").write_text(str(server.pid))
    test_value()
"""


def judge_sample(
    folder: Path, test: str, change: Change, *, hangs: bool = False, grace_s: float = GRACE_S
) -> Result:
    file = folder / "test_sample.py"
    file.write_text(TESTS)
    mutant = Mutant("sample", "why", [f"{file}::{test}"], [change], None, hangs)
    options = "-c", str(ROOT / "pyproject.toml"), f"--confcutdir={folder}"
    return judge(mutant, *options, grace_s=grace_s)


@pytest.mark.parametrize(
    ("test", "change", "hangs", "verdict"),
    [
        ("test_value", HARMFUL, False, Verdict.CAUGHT),
        ("test_value", HARMLESS, False, Verdict.SURVIVED),
        ("test_slow", HARMLESS, False, Verdict.SURVIVED),
        ("test_slow", HARMLESS, True, Verdict.SURVIVED),
        ("test_hang", HARMFUL, False, Verdict.TIMEOUT),
        ("test_hang", HARMFUL, True, Verdict.CAUGHT),
        ("test_hang_in_clean_up", HARMFUL, False, Verdict.TIMEOUT),
        ("test_failure_before_a_hang", HARMFUL, False, Verdict.CAUGHT),
        ("test_import", HARMFUL, True, Verdict.ERROR),
        ("test_that_is_missing", HARMFUL, True, Verdict.ERROR),
    ],
)
def test_each_outcome_of_a_mutant_gets_its_verdict(
    tmp_path: Path, test: str, change: Change, *, hangs: bool, verdict: Verdict
) -> None:
    never_exits = test in {"test_hang_in_clean_up", "test_failure_before_a_hang"}
    grace_s = 0.5 if never_exits else GRACE_S
    result = judge_sample(tmp_path, test, change, hangs=hangs, grace_s=grace_s)
    assert result.verdict is verdict, result.output


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_a_trial_kills_its_own_leftover_processes_and_no_others(tmp_path: Path) -> None:
    with subprocess.Popen(["sleep", "600"], env={VARIABLE: "another trial"}) as other:
        try:
            result = judge_sample(tmp_path, "test_server_left_running", HARMFUL)
            assert result.verdict is Verdict.CAUGHT, result.output
            assert "sleep" not in read_command_line(int((tmp_path / "pid").read_text()))
            assert other.poll() is None
        finally:
            other.kill()


def test_a_mutant_leaves_the_linked_sources_unchanged(tmp_path: Path) -> None:
    [file] = Mutant("sample", "why", [], [HARMFUL], None).sources()
    original = (SRC / file).read_bytes()
    assert judge_sample(tmp_path, "test_value", HARMFUL).verdict is Verdict.CAUGHT
    assert (SRC / file).read_bytes() == original
