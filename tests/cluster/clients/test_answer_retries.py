"""A request goes to the same nodes again, because each has said to try again."""

from typing import Any

import pytest

import pyesdb
from pyesdb import StoreAlreadyExists, StoreStarting
from pyesdb.server.calls.forwarding import catch_up_for
from pyesdb.server.calls.requests import RecentRequests
from tests.support.cluster.served import Served
from tests.support.cluster.store_elsewhere import shop


@pytest.mark.slow
def test_a_copy_is_retried_when_the_nodes_of_its_source_are_available_again(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    keeping, (own, _) = shop(served)
    late = [served.servers[node].app.service.shared.database for node in keeping]

    def once_too_late(database: Any, request: Any, *, is_last: bool) -> bool:
        if database in late:
            late.remove(database)
            raise StoreStarting("the last events may be missing: try again")
        return catch_up_for(database, request, is_last=is_last)

    monkeypatch.setattr("pyesdb.server.calls.requests.catch_up_for", once_too_late)
    with pyesdb.open(served.url(own), timeout=60) as db:
        assert [event.type for event in db.copy_store("shop", "new").read("s")] == ["E"]
    assert not late


def test_the_answer_to_a_request_is_cached_unless_it_is_a_retryable_error() -> None:
    requests = RecentRequests()
    for error in StoreStarting("try again"), StoreAlreadyExists("it exists"):
        request, is_new = requests.get("client", b"id")
        assert is_new
        request.finish(b"", error)
    assert not requests.get("client", b"id")[1]
