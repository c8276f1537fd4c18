"""The console finds what a person pastes, and runs the whole of a pasted statement."""

from uuid import UUID

import pytest

import pyesdb
from pyesdb import NewEvent
from tests.support.server.console import Browser, Element, Page, fields_of
from tests.support.waiting import equals, until

pytestmark = pytest.mark.slow

ID = UUID("0a1b2c3d-0000-4000-8000-00000000beef")


@pytest.fixture
def base(store: pyesdb.Store) -> str:
    data = {"order": "4711", "why": "Card declined"}
    store.append("order-4711", NewEvent("OrderFailed", data, id=ID, tags=["shop:nl"]))
    store.append("urn:cart:7", NewEvent("CartFilled", {"total": 815}))
    return f"/stores/{store.id}"


def hint_of(admin: Browser, address: str, **parameters: str) -> Element:
    hints: list[Element] = []

    def has_hint() -> bool:
        hints.extend(admin.get(address, **parameters).all(".filter-hint"))
        return bool(hints)

    until(has_hint)  # a search may time out
    return hints[0]


def rows(page: Page) -> list[str]:
    assert page.errors == []
    return [row["id"] for row in page.all("[data-row]")]


@pytest.mark.parametrize(
    ("line", "position"),
    [
        (" order-4711\u200b", 1), (str(ID).upper(), 1), ("orderfailed", 1), ("shop:nl", 1),
        ('"card DECLINED"', 1), ('"order": "4711"', 1), ("order-*", 1), ("815", 2),
        ("urn:cart:7", 2), ("car type:CartFilled", 2),
    ],
)  # fmt: skip
def test_the_filter_finds_pasted_text(admin: Browser, base: str, line: str, position: int) -> None:
    until(
        lambda: equals(rows(admin.get(base, q=line)), [f"event-{position}"])
    )  # a search may time out


@pytest.mark.parametrize(
    ("line", "offer"),
    [
        ("ORDER-4711", "order-4711"), ("#1", "Position 1"), (f"{{{ID}}}", "Position 1"),
        ("failed", "type:OrderFailed"), ("shop:nl", "tag:shop:nl"),
        ("data.order:4711", "Search all text"), ("type:orderfailed", "Search all text"),
    ],
)  # fmt: skip
def test_the_filter_offers_links_for_plain_search_text(
    admin: Browser, base: str, line: str, offer: str
) -> None:
    page = admin.get(base, q=line)
    address = page.one("#list" if offer.startswith("Search") else "#offers").link(offer)
    until(lambda: equals(rows(admin.get(address)), ["event-1"]))


def test_the_other_search_fields_find_pasted_text(
    admin: Browser, store: pyesdb.Store, base: str
) -> None:
    for text in ("order-4711 ", "ORDER", "4711"):
        assert [cell.text for cell in admin.get(f"{base}/streams", q=text).all(".name")] == [
            "order-4711"
        ]
        assert admin.get("/go", q=text, store=store.id).link("order-4711")
        assert rows(admin.get(f"{base}/stream", name="order-4711", q=text)) == ["event-1"]
    assert rows(admin.get(f"{base}/stream", name="order-4711", q="815")) == []
    assert admin.get("/go", q=f"{store.id}/{ID}").link("Position 1")


def test_forms_that_do_not_support_text_search_report_it(
    admin: Browser, db: pyesdb.Database, base: str
) -> None:
    assert "Only a list" in admin.act(f"{base}/new-subscription", name="s", q="card").errors[0]
    assert "Only a list" in admin.act(f"{base}/copy", id="by-word", q="card").errors[0]
    assert "by-word" not in db.list_stores()
    assert "leaves them out" in admin.get(f"{base}/code", q="card").text


def test_a_long_sql_statement_is_not_truncated(admin: Browser, base: str) -> None:
    form = admin.get(f"{base}/sql").one(".statement")
    assert "maxlength" not in form.one("textarea").attributes
    statement = f"SELECT type FROM events -- {'é' * 32_000}\nWHERE position = 2"
    page = admin.submit(form, sql=statement)
    assert [cell.text for cell in page.all("td")] == ["CartFilled"]
    download = page.one(".part").one("form")
    file = admin.post(download.one("button")["formaction"], fields_of(download))
    assert file.response.text.split() == ['"type"', '"CartFilled"']
    assert "the limit is 65,536" in admin.submit(form, sql=statement * 2).errors[0]
    assert admin.submit(form, sql="SELECT 1").response.url.params["sql"] == "SELECT 1"


@pytest.mark.parametrize(
    ("line", "position"),
    [
        ("data.order:4711 type:Order* card", 1), ('data.total:"815"', 2), ("data.$.total:815", 2),
        ("data.why:Card*", 1), ("data.*.total:815", 2),
    ],
)  # fmt: skip
def test_a_filter_that_nearly_matches_links_to_the_corrected_filter(
    admin: Browser, base: str, line: str, position: int
) -> None:
    hint = hint_of(admin, base, q=line)
    until(lambda: equals(rows(admin.get(hint.link("Show"))), [f"event-{position}"]))


def test_a_list_warns_of_events_whose_value_matches_in_another_json_type(
    admin: Browser, base: str, store: pyesdb.Store
) -> None:
    store.append("order-4711", NewEvent("OrderPlaced", {"order": 4711}))
    for page in base, f"{base}/stream":
        hint = hint_of(admin, page, name="order-4711", q="data.order:4711")
        assert 'order is the text "4711"' in hint.text
    assert admin.get(base, q="data.total:815").all(".filter-hint") == []
