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
        ("postgresql://app:secret@host/shop", "postgresql://***@host/shop"),
        ("postgres://app:a/b@c#d@host:5432", "postgres://***@host:5432"),
        ("postgresql+asyncpg://app:secret@host", "postgresql+asyncpg://***@host"),
        ("postgresql://host/?password=a@b&port=1", "postgresql://host/?password=***&port=1"),
        ("host=a password=secret user=b", "host=a password=*** user=b"),
        (r"sslpassword = 'a \' b' user=b", "sslpassword = *** user=b"),
        ('PGPASSWORD="a b"', "PGPASSWORD=***"),
        ("redis://:secret@host/0", "redis://***@host/0"),
        ("smtp://ada@example.org:secret@host", "smtp://***@host"),
        ("https://host/hook?id=1&access_token=secret", "https://host/hook?id=1&access_token=***"),
    ],
)
def test_a_secret_is_masked(text: str, masked: str) -> None:
    assert mask_secrets(f"Cannot open {text} now.") == f"Cannot open {masked} now."


@pytest.mark.parametrize(
    "address",
    [
        "pyesdb://TOKEN@HOST",
        "kurrentdb://USER:PASSWORD@HOST:PORT",
        "kurrentdb://STORE:TOKEN@PROXY",
        "http://[USER:PASSWORD@]HOST:PORT",
    ],
)
def test_a_placeholder_for_a_secret_is_not_masked(address: str) -> None:
    advice = f"Write it as {address}, and retry."
    assert mask_secrets(advice) == advice


@pytest.mark.parametrize(
    "text",
    [
        "Pass a postgresql:// address, or write to ada@example.org.",
        "postgresql://host:5432/shop",
        "https://host:8080/users/ada@example.org",
        "Pass password= as an argument.",
    ],
)
def test_a_text_without_a_secret_is_unchanged(text: str) -> None:
    assert mask_secrets(text) == text


@pytest.mark.parametrize("part", ["postgres:/", "a://b:", "://", "?a_", "esdb://TOKEN@"])
def test_a_long_text_that_an_event_has_supplied_is_masked_in_linear_time(part: str) -> None:
    """A quadratic scan would take minutes, and exceed the test's time limit."""
    assert mask_secrets(part * 200_000 + " password=secret").endswith(" password=***")
