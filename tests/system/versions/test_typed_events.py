"""Typed events that the latest release stored and read back are accepted today."""

import pytest

from tests.support.versions.fixtures import LATEST, Start


@pytest.mark.parametrize("version", [LATEST, "today"])
@pytest.mark.slow
def test_typed_events_decode_as_in_the_release(start: Start, version: str) -> None:
    process = start(version)
    process("import typed_events")
    assert process("typed_events.others()") == {}
