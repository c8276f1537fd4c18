"""Searches and sorts a list in memory, and returns the page after a key."""

import heapq
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Iterable
from contextlib import suppress
from operator import itemgetter

import msgspec

from pyesdb.model.calls.browsing import ROWS_MAX
from pyesdb.model.calls.monitoring import DescribeWorkers, ListStoreRows, ListSubscriptionRows
from pyesdb.model.checks import check_int
from pyesdb.model.errors import RequestError

Key = tuple[float, str, str]
"""A sort value (0 to sort by name), followed by two names that make the key unique."""
ListRequest = ListStoreRows | ListSubscriptionRows | DescribeWorkers

WORDS_MAX = 10
"""The maximum number of words in a search. Each word is compared with every row."""
_BY_NAME = ("id", "store", "name")
_cursor_decoder = msgspec.json.Decoder(tuple[str, bool, Key])


def split_search(search: str) -> list[str]:
    """Split a search into words. Raises RequestError if it has too many."""
    words = search.casefold().split()
    check_int(len(words), "The number of words of a search", most=WORDS_MAX)
    return words


def has_all_words(words: list[str], *texts: str) -> bool:
    """True if each word occurs in one of the texts, ignoring case."""
    text = " ".join(texts).casefold()
    return all(word in text for word in words)


def paginate[T](keyed: Iterable[tuple[Key, T]], request: ListRequest) -> tuple[list[T], str | None]:
    """Return one page of items, and the `after` cursor for the next page.

    Items with equal sort values are always in ascending order of name. Only one page of
    keys is kept, because thousands of new tuples would start a full garbage collection.
    """
    limit = check_int(request.limit, "limit", least=1, most=ROWS_MAX)
    reverse = request.descending and request.sort in _BY_NAME
    if request.descending and not reverse:
        keyed = (((-key[0], key[1], key[2]), item) for key, item in keyed)
    if request.after:
        after = _decode_cursor(request)
        keyed = (pair for pair in keyed if (pair[0] < after if reverse else pair[0] > after))
    page = (heapq.nlargest if reverse else heapq.nsmallest)(limit + 1, keyed, key=itemgetter(0))
    next_page = None
    if len(page) > limit:
        page.pop()
        encoded = msgspec.json.encode((request.sort, request.descending, page[-1][0]))
        next_page = urlsafe_b64encode(encoded).decode().rstrip("=")
    return [item for _, item in page], next_page


def _decode_cursor(request: ListRequest) -> Key:
    with suppress(msgspec.MsgspecError, ValueError):
        sort, descending, key = _cursor_decoder.decode(urlsafe_b64decode(request.after + "=="))
        if (sort, descending) == (request.sort, request.descending):
            return key
    raise RequestError(
        f"{request.after!r:.60} does not mark a page of this list in this order. Begin with the "
        "first page."
    )
