"""The expiry of access tokens, as an administrator sets and sees it."""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta, timezone
from typing import Any

import pytest

import pyesdb
from pyesdb import operations
from tests.support.contract.faces import Driven
from tests.support.waiting import until

LATER = datetime(2400, 1, 1, 12, tzinfo=UTC)


class Tokens:
    """The functions for tokens, in the variant that fits the database."""

    def __init__(self, db: Any) -> None:
        self._db = db

    def call(self, function: str, *arguments: Any, **options: Any) -> Any:
        if isinstance(db := self._db, Driven):
            variant = getattr(operations, f"{function}_async")
            return db._runner.call(variant, db._target, *arguments, **options)
        return getattr(operations, function)(db, *arguments, **options)

    def add(self, expires: Any) -> str:
        return self.call("add_token", "shop", stores=["*"], may=["read"], expires=expires)

    def rotate(self, **options: Any) -> str:
        return self.call("rotate_token", "shop", **options)

    def listed(self) -> list[operations.AccessToken]:
        return [token for token in self.call("tokens") if token.name == "shop"]

    def expires(self) -> Any:
        (token,) = self.listed()
        return token.expires


@pytest.fixture
def tokens(db: Any) -> Iterator[Tokens]:
    yield (made := Tokens(db))
    if made.listed():
        made.call("remove_token", "shop")
    assert made.listed() == []


@pytest.mark.parametrize("expires", [None, "never"])
def test_a_token_need_not_expire(tokens: Tokens, expires: Any) -> None:
    tokens.add(expires)
    assert tokens.expires() is None


@pytest.mark.parametrize("lifetime", [timedelta(days=90), 90 * 86_400])
def test_a_lifetime_counts_from_now(tokens: Tokens, lifetime: Any) -> None:
    before = datetime.now(UTC)
    tokens.add(lifetime)
    began = tokens.expires() - timedelta(days=90)
    assert before <= began <= datetime.now(UTC) + timedelta(seconds=1)


@pytest.mark.parametrize(
    "time", [LATER.astimezone(timezone(timedelta(hours=-7))), datetime.max.replace(tzinfo=UTC)]
)
def test_an_expiry_time_is_stored_exactly(tokens: Tokens, time: datetime) -> None:
    tokens.add(time)
    assert (tokens.expires(), tokens.expires().utcoffset()) == (time, timedelta(0))


def test_a_rotation_keeps_the_expiry_unless_it_sets_another(tokens: Tokens) -> None:
    secrets = {tokens.add(LATER), tokens.rotate()}
    assert (len(secrets), tokens.expires()) == (2, LATER)
    tokens.rotate(expires=timedelta(days=1))
    assert tokens.expires() < datetime.now(UTC) + timedelta(days=2)
    tokens.rotate(expires="never")
    assert tokens.expires() is None
    tokens.rotate(expires=LATER)
    assert tokens.expires() == LATER


def test_a_token_that_is_removed_and_added_again_loses_its_previous_expiry(tokens: Tokens) -> None:
    tokens.add(LATER)
    tokens.call("remove_token", "shop")
    tokens.add(None)
    assert tokens.expires() is None


def test_an_expired_token_keeps_its_name_and_is_rotated_only_with_a_new_expiry(
    tokens: Tokens,
) -> None:
    tokens.add(0.001)
    until(lambda: tokens.expires() <= datetime.now(UTC))
    before = tokens.listed()
    with pytest.raises(pyesdb.ConflictError, match="already exists"):
        tokens.add(LATER)
    with pytest.raises(pyesdb.ConflictError, match=r"expired at .* with a new expiry"):
        tokens.rotate()
    assert tokens.listed() == before
    tokens.rotate(expires=LATER)
    assert tokens.expires() == LATER


BAD: list[Any] = [
    0, -1, timedelta(0), timedelta(days=-1), timedelta.max, float("nan"), float("inf"), 10**400,
    1_900_000_000, True, "", "90", b"never", [], LATER.date(), LATER.replace(tzinfo=None),
    datetime(2013, 1, 31, tzinfo=UTC), datetime.min.replace(tzinfo=UTC),
    datetime.max.replace(tzinfo=timezone(timedelta(hours=-7))),
]  # fmt: skip


def test_a_bad_expiry_changes_nothing(tokens: Tokens) -> None:
    for expires in BAD:
        with pytest.raises(pyesdb.RequestError, match=r"expir|lifetime"):
            tokens.add(expires)
    assert tokens.listed() == []
    tokens.add(LATER)
    before = tokens.listed()
    for expires in BAD:
        with pytest.raises(pyesdb.RequestError, match=r"expir|lifetime"):
            tokens.rotate(expires=expires)
    assert tokens.listed() == before
