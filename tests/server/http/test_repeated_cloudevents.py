"""CloudEvents that a sender or a broker delivers again, and the values of their headers."""

from typing import Any
from uuid import UUID, uuid4

import pytest

from pyesdb.model.commands import EventKeys
from pyesdb.server.http.routes import appending
from tests.support.server.api import Shop, api, ok, problem, shop

__all__ = ["api", "shop"]


def sold(name: str, **more: Any) -> dict[str, Any]:
    return {"specversion": "1.0", "source": "/till", "id": name, "type": "Sold", **more}


def post(shop: Shop, *batch: Any, key: str = "", **query: Any) -> Any:
    headers = {"content-type": "application/cloudevents-batch+json"}
    headers |= {"idempotency-key": key} if key else {}
    return shop.send("POST", "/events", list(batch), headers, **query)


def post_binary(shop: Shop, attributes: dict[str, str], data: str = "{}") -> Any:
    headers = {f"ce-{name}": value for name, value in attributes.items()}
    return shop.send("POST", "/events", data, headers | {"content-type": "application/json"})


def ids(shop: Shop) -> list[str]:
    return [event["id"] for event in shop.get("/events", format="cloudevents")["events"]]


def test_a_batch_stores_only_its_new_events(shop: Shop) -> None:
    a, b, c = sold("a", subject="s"), sold("b", subject="t"), sold("c", subject="t")
    ok(post(shop, a, b, a))
    answer = ok(post(shop, a, c, b, key="another request"))
    assert [result["count"] for result in answer["results"]] == [0, 1]
    assert (answer["duplicate"], answer["position"]) == (False, 3)
    assert ok(post(shop, c, a))["duplicate"]
    assert ids(shop) == ["a", "b", "c"]


def test_a_redelivery_is_a_duplicate_despite_another_mode_extensions_or_json_layout(
    shop: Shop,
) -> None:
    ok(post(shop, sold("a", data={"x": 1.5, "y": "ä"})))
    again = sold("a", traceparent="other", time="2026-01-01T00:00:00Z")
    for attributes in again, dict(reversed(again.items())):
        assert ok(post_binary(shop, attributes, '{ "y":"\\u00e4",\n"x":1.5}'))["duplicate"]
    assert ids(shop) == ["a"]


def test_the_order_of_headers_does_not_matter_with_an_idempotency_key(shop: Shop) -> None:
    headers = {f"ce-{name}": value for name, value in sold("a").items()}
    headers |= {"content-type": "application/json", "idempotency-key": "k"}
    ok(shop.send("POST", "/events", "{}", headers))
    assert ok(shop.send("POST", "/events", "{}", dict(reversed(headers.items()))))["duplicate"]
    problem(post(shop, sold("b"), key="k"), 422, "command_mismatch")


def test_another_source_may_use_the_same_id(shop: Shop) -> None:
    name = str(uuid4())
    for source in "/one", "/two":
        assert not ok(post(shop, sold(name, source=source)))["duplicate"]


@pytest.mark.parametrize("change", [{"data": 2}, {"type": "Other"}, {"subject": "other"}])
def test_another_event_with_the_same_id_is_refused(shop: Shop, change: Any) -> None:
    problem(post(shop, sold("a"), sold("a", **change), stream="s"), 422, "command_mismatch")
    ok(post(shop, sold("a"), stream="s"))
    problem(post(shop, sold("b"), sold("a", **change), stream="s"), 422, "command_mismatch")
    problem(post(shop, sold("a"), stream="t"), 422, "command_mismatch")
    assert ids(shop) == ["a"]


@pytest.mark.parametrize("key", ["", "k"])
def test_a_retry_succeeds_after_the_quota_is_raised(shop: Shop, key: str) -> None:
    ok(shop.send("PATCH", "", {"max_events": 1}))
    ok(post(shop, sold("a")))
    assert post(shop, sold("b"), key=key).json()["code"] == "limit_exceeded"
    ok(shop.send("PATCH", "", {"max_events": 2}))
    ok(post(shop, sold("b"), key=key))
    assert ok(post(shop, sold("a")))["duplicate"]


@pytest.mark.parametrize("key", ["", "k"])
def test_a_request_that_was_stored_without_event_keys_is_recognized(shop: Shop, key: str) -> None:
    """A store has such requests from before machine version 4."""

    async def append_without_keys(store: Any, appends: Any, keys: EventKeys, *_: Any) -> Any:
        return await store.append_many(appends, command_id=UUID(bytes=keys.request))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(appending, "append_with_keys", append_without_keys)
        for name in "ab":
            ok(post(shop, sold(name)))
    assert ok(post(shop, sold("a"), key=key and "a"))["duplicate"]
    assert ids(shop) == ["a", "b"]


@pytest.mark.parametrize(
    ("header", "value"),
    [
        ('"parcel 1"', "parcel 1"),
        (r'"a \"b\" \\ c"', r'a "b" \ c'),
        ('"%C3%A4%2520"', "ä%20"),
        ("%22a%22", '"a"'),
        ('"a" or "b"', '"a" or "b"'),
    ],
)
def test_a_header_is_unquoted_then_percent_decoded(shop: Shop, header: str, value: str) -> None:
    assert ok(post_binary(shop, sold("a", subject=header)))["results"][0]["stream"] == value
