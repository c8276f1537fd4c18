"""Until a nack is stored, the machine gives its consumer the next events of that stream."""

from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.embedded.store import EmbeddedStore
from tests.support.waiting import until


@pytest.mark.slow
def test_a_claim_does_not_overtake_a_nack(monkeypatch: pytest.MonkeyPatch) -> None:
    delayed, post = list[Any](), EmbeddedStore.post
    with pyesdb.open(":memory:") as db:
        store = db.store()
        store.save_subscription("notes", select.everything, ack_timeout=3600)
        store.append("s", NewEvent("E"))
        with store.consume("notes") as consumer:
            with monkeypatch.context() as patch:
                patch.setattr(EmbeddedStore, "post", lambda *arguments: delayed.append(arguments))
                consumer.nack(consumer.get(60), "retry", delay=0)
                until(lambda: delayed)
            store.append("s", NewEvent("E"))
            early = consumer.get(timeout=0)
            post(*delayed[0])
            assert early is None
            assert consumer.get(60).position == 1


def test_a_claim_in_flight_does_not_overtake_the_nack_of_another_thread(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    submit = EmbeddedStore.submit
    with pyesdb.open(":memory:") as db:
        store = db.store()
        store.save_subscription("notes", select.everything, ack_timeout=3600)
        store.append("s", NewEvent("E"))
        with store.consume("notes") as consumer:
            failing = [consumer.get(60)]
            store.append("s", NewEvent("E"))

            def nack_meanwhile(*arguments: Any) -> Any:
                outcome = submit(*arguments)
                if failing:
                    consumer.nack(failing.pop(), "retry", delay=0)
                return outcome

            monkeypatch.setattr(EmbeddedStore, "submit", nack_meanwhile)
            assert [consumer.get(60).position for _ in range(2)] == [1, 2]
