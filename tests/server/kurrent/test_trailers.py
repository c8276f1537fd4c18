"""A trailer is printable ASCII, and short enough for clients."""

import pytest

from tests.support.programs import library

library("google.protobuf")
call = library("pyesdb.server.kurrent.call")


@pytest.mark.parametrize(
    ("value", "sent"),
    [
        (14, b"14"),
        (b"14", b"MTQ="),
        (" 5 % ", b"%205 %25%20"),
        ("a" * 1600, b"a" * 1600),
        ("a" * 70_000, b"a" * 1600),
        ("a" * 1596 + "\N{EURO SIGN}" * 9, b"a" * 1596),
    ],
    ids=["number", "bytes", "spaces", "longest", "too long", "cut inside a character"],
)
def test_a_value_is_escaped_and_shortened(value: str | int | bytes, sent: bytes) -> None:
    assert call._escape(value) == sent
