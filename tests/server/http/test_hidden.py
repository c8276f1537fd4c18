"""Which routes return the events of a deleted stream."""

from itertools import takewhile
from typing import Any

import pytest

from pyesdb import select
from tests.support.server.api import Shop, api, messages, ok, problem, shop

pytestmark = pytest.mark.slow

__all__ = ["api", "shop"]


@pytest.fixture(autouse=True)
def _deleted_stream(shop: Shop) -> None:
    shop.store.save_subscription("earlier", select.everything)
    shop.append("kept", "A")
    shop.append("deleted", "B")
    shop.store.delete_stream("deleted")


def streams(answer: Any) -> list[str]:
    return [event["stream"] for event in answer["events"]]


def test_a_read_has_them_only_on_request(shop: Shop) -> None:
    assert streams(shop.get("/events")) == ["kept"]
    assert streams(shop.get("/events", hidden="true")) == ["kept", "deleted"]


@pytest.mark.parametrize("path", ["/events/2", "/events/2/data"])
def test_one_event_is_returned_only_on_request(shop: Shop, path: str) -> None:
    refusal = shop.send("GET", path)
    problem(refusal, 404, "not_found")
    assert "hidden=true" in refusal.text
    assert shop.send("GET", path, hidden="true").status_code == 200


def test_a_follower_gets_them_only_if_it_resumes_or_asks(shop: Shop) -> None:
    def follow(headers: dict[str, str], **query: str) -> list[str]:
        with shop.follow(headers, **query) as response:
            found = takewhile(lambda message: message["event"] != "caught_up", messages(response))
            return [each["data"]["stream"] for each in found if each["event"] != "progress"]

    assert follow({}) == ["kept"]
    assert follow({}, hidden="true") == ["kept", "deleted"]
    assert follow({"last-event-id": str(shop.store.read("kept").first().cursor)}) == ["deleted"]


def test_a_claim_has_them_only_if_the_subscription_is_older(shop: Shop) -> None:
    shop.store.save_subscription("later", select.everything)
    for name, expected in ("earlier", ["kept", "deleted"]), ("later", ["kept"]):
        claim = ok(shop.send("POST", "/subscription/claim", {"wait": 20}, name=name))
        assert streams(claim) == expected
