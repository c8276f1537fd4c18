"""A message hides the secrets in its addresses, but not the placeholders of its advice."""

import pytest

from pyesdb.model.access import mask_secrets


@pytest.mark.parametrize(
    ("text", "masked"),
    [
        ("pyesdb://secret@host", "pyesdb://***@host"),
        ("pyesdb:/secret@host", "pyesdb:/***@host"),
        ("pyesdb:///secret@host", "pyesdb:///***@host"),
        ("esdb+discover://admin:a@b@host:2113", "esdb+discover://***@host:2113"),
        ("kurrentdb://user:password@host", "kurrentdb://***@host"),
        ("kurrentdb://USER:PASSWORD@secret@host", "kurrentdb://***@host"),
    ],
)
def test_a_secret_is_masked(text: str, masked: str) -> None:
    assert mask_secrets(f"Cannot open {text} now.") == f"Cannot open {masked} now."


@pytest.mark.parametrize(
    "address",
    ["pyesdb://TOKEN@HOST", "kurrentdb://USER:PASSWORD@HOST:PORT", "kurrentdb://STORE:TOKEN@PROXY"],
)
def test_a_placeholder_for_a_secret_is_not_masked(address: str) -> None:
    advice = f"Write it as {address}, and retry."
    assert mask_secrets(advice) == advice
