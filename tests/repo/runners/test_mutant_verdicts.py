"""A mutant is caught by a failing test, and by a timeout only if it declares that it hangs."""

from pathlib import Path

import pytest

from tests.mutants.mutant import Change, Mutant
from tests.mutants.trial import GRACE_S, ROOT, Verdict, judge

pytestmark = pytest.mark.slow

HARMLESS = Change("StreamState.EXISTS", '"exists"', '"exi" + "sts"')
HARMFUL = Change("StreamState.EXISTS", '"exists"', '"broken"')

TESTS = """
import signal, time, pytest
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
"""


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
    file = tmp_path / "test_sample.py"
    file.write_text(TESTS)
    mutant = Mutant("sample", "why", [f"{file}::{test}"], [change], None, hangs)
    options = "-c", str(ROOT / "pyproject.toml"), f"--confcutdir={tmp_path}"
    never_exits = test in {"test_hang_in_clean_up", "test_failure_before_a_hang"}
    result = judge(mutant, *options, grace_s=0.5 if never_exits else GRACE_S)
    assert result.verdict is verdict, result.output
