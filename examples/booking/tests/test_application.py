"""The web application and the worker together, with a frozen clock and in both consumer orders."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from fastapi.testclient import TestClient

from booking.places import free_places, read_model
from booking.web import app
from booking.worker import worker
from pyesdb.testing import FrozenClock

pytestmark = pytest.mark.usefixtures("pyesdb_consumer_order")
Output = pytest.CaptureFixture[str]


@pytest.fixture
def bern(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, pyesdb_clock: FrozenClock
) -> Iterator[TestClient]:
    """A hall whose course "lead" has one place, and one more on its waiting list."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("PYESDB_URL", raising=False)
    monkeypatch.setenv("PYESDB_DATA_DIR", "halls")
    with TestClient(app, base_url="http://testserver/halls/bern") as client:
        client.put("http://testserver/halls/bern").raise_for_status()
        client.put("/courses/lead", json={"places": 1, "waiting_places": 1}).raise_for_status()
        yield client


def register(hall: TestClient, name: str) -> str:
    details = {"name": name, "email": f"{name}@example.org"}
    return str(hall.post("/customers", json=details).json()["customer"])


def book(hall: TestClient, customer: str) -> str:
    answer = hall.put(f"/courses/lead/bookings/{customer}").json()
    return str(answer.get("status") or answer["detail"])


def pay(hall: TestClient, customer: str) -> None:
    webhook = {
        "course": "lead",
        "customer": customer,
        "payment": "payment-1",
        "payer": "A. Lovelace",
    }
    hall.post("/payments", json=webhook).raise_for_status()


def test_a_paid_place_stays_booked_after_the_payment_deadline(
    bern: TestClient, pyesdb_clock: FrozenClock, capsys: Output
) -> None:
    ada = register(bern, "ada")
    assert book(bern, ada) == "reserved"
    pay(bern, ada)
    pay(bern, ada)
    pyesdb_clock.move(days=1)
    worker.run_until_idle()
    assert book(bern, ada) == "paid"
    assert bern.get("/places").json() == {"lead": 0}
    assert capsys.readouterr().out.count("Thank you") == 1


def test_an_unpaid_place_goes_to_the_next_customer_and_a_late_payment_is_refunded(
    bern: TestClient, pyesdb_clock: FrozenClock, capsys: Output
) -> None:
    ada, bob = register(bern, "ada"), register(bern, "bob")
    assert [book(bern, ada), book(bern, bob)] == ["reserved", "waiting"]
    for minutes, status in (14, "waiting"), (1, "reserved"):
        pyesdb_clock.move(minutes=minutes)
        worker.run_until_idle()
        assert book(bern, bob) == status
    pay(bern, ada)
    worker.run_until_idle()
    assert "refund of payment-1" in capsys.readouterr().out


def test_a_replay_gives_the_same_free_places(bern: TestClient, pyesdb_clock: FrozenClock) -> None:
    book(bern, register(bern, "ada"))
    pyesdb_clock.move(days=1)
    worker.run_until_idle()
    result = free_places.check(app.state.db.store("hall-bern"), read_model("hall-bern"))
    assert result.ok, result.describe()
    assert (result.events, result.rows) == (3, 1)


def test_an_erased_customer_gets_no_mail(bern: TestClient, capsys: Output) -> None:
    worker.run_until_idle()
    ada = register(bern, "ada")
    book(bern, ada)
    assert bern.delete(f"/customers/{ada}").json() == {"erased": True}
    worker.run_until_idle()
    assert capsys.readouterr().out == ""
    assert book(bern, ada) == "The customer is not registered."


def test_a_hall_that_is_deleted_and_created_again_has_no_courses(bern: TestClient) -> None:
    worker.run_until_idle()
    for method in "DELETE", "DELETE", "PUT":
        bern.request(method, "http://testserver/halls/bern").raise_for_status()
    worker.run_until_idle()
    assert bern.get("/places").json() == {}


def test_erasing_a_customer_keeps_the_payment_and_redacts_the_payer(bern: TestClient) -> None:
    ada = register(bern, "ada")
    book(bern, ada)
    pay(bern, ada)
    assert bern.delete(f"/customers/{ada}").json() == {"erased": True}
    paid = app.state.db.store("hall-bern").read_all().to_list()[-1]
    assert (paid.json()["payment"], paid.json()["payer"]) == ("payment-1", "")
    assert paid.redacted == ("data.payer",)


@pytest.mark.usefixtures("bern")
def test_a_hall_pays_its_fee_each_month(pyesdb_clock: FrozenClock, capsys: Output) -> None:
    worker.run_until_idle()
    pyesdb_clock.move(days=45)
    worker.run_until_idle()
    fees = [line.partition(",")[0] for line in capsys.readouterr().out.splitlines()]
    assert fees == ["fee of hall-bern for 2030-01", "fee of hall-bern for 2030-02"]


def test_opening_an_older_hall_updates_its_settings(bern: TestClient) -> None:
    store = app.state.db.create_store("hall-basel")
    bern.put("http://testserver/halls/basel").raise_for_status()
    assert store.info().config.record_traceparent
