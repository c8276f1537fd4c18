"""The texts of refusals are made where the error is raised, also those of the first release."""

import re
from pathlib import Path

import msgspec
import pytest

import pyesdb
from pyesdb.model.calls.outcomes import Refused, decode_outcome, encode_outcome, error_of
from pyesdb.model.refusals import text_of

FIELDS = {
    "wrong_expected_version": {"stream": "s", "expected": -1, "actual": 3},
    "wrong_expected_revision": {"stream": "s", "expected_revision": 1, "actual_revision": 3},
    "limit_exceeded": {"limit": 10, "value": 12_000, "setting": "max_append_events"},
    "tracking_conflict": {"source": "feed", "position": 3, "recorded": 5},
    "condition_failed": {"position": 7},
    "request_error": {"stream": "s", "version": 9, "last": 2},
    "snapshot_conflict": {"stream": "s", "source": "sum", "version": 9},
    "snapshot_not_found": {"stream": "s", "source": "sum", "version": None},
    "stream_not_found": {"stream": "s"},
    "stream_deleted": {"stream": "s"},
    "stream_tombstoned": {"stream": "s"},
    "stream_not_recoverable": {"reason": "written"},
    "subscription_not_found": {"name": "sub"},
    "subscription_already_exists": {"name": "sub"},
}
MACHINE = Path(pyesdb.__file__).with_name("engine") / "machine"


def codes() -> set[str]:
    """Every code that the machine refuses with."""
    texts = [path.read_text("utf-8") for path in MACHINE.glob("*.py")]
    return {code for text in texts for code in re.findall(r'refuse\(\s*"(\w+)"', text)}


def test_every_refusal_has_a_message_that_includes_its_fields() -> None:
    assert len(codes()) > 12
    for code in codes():
        fields = FIELDS.get(code, {})
        error = error_of(Refused(code, fields))
        assert error.code == code
        assert str(error) == text_of(code, fields) != ""
        for name, value in fields.items():
            assert hasattr(error, name)
            if isinstance(value, str) and name not in ("setting", "reason"):
                assert repr(value) in str(error)
    assert "12,000 is more than max_append_events = 10; split the call" in str(
        error_of(Refused("limit_exceeded", FIELDS["limit_exceeded"]))
    )


@pytest.mark.parametrize("code", ["wrong_expected_version", "stream_deleted"])
def test_a_refusal_that_the_first_release_recorded_is_decoded(code: str) -> None:
    """It has a text, which is not used, and may lack fields."""
    fields = FIELDS[code] if code == "wrong_expected_version" else {}
    recorded = msgspec.msgpack.encode(["r", code, "its text", fields])
    outcome = decode_outcome(recorded)
    assert outcome == Refused(code, fields)
    error = error_of(outcome)  # type: ignore[arg-type]
    assert isinstance(error, pyesdb.PyesdbError)
    assert str(error)
    assert "its text" not in str(error)
    assert decode_outcome(encode_outcome(outcome)) == outcome
