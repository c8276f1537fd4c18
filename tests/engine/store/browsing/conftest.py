from collections.abc import Callable, Iterator
from itertools import count
from typing import Any

import pytest

import pyesdb
from pyesdb.engine.store.reading.browsing import bounds
from pyesdb.model.events import Origin
from pyesdb.wire import codec

_numbers = count()


@pytest.fixture(scope="package")
def database(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    with pyesdb.open(tmp_path_factory.mktemp("browsing"), durability="os") as found:
        yield found


@pytest.fixture
def store(database: Any) -> Any:
    return database.create_store(f"store-{next(_numbers)}")


@pytest.fixture
def ask(store: Any) -> Callable[[Any], Any]:
    """Asks the store. The query and its answer are encoded as they are for a server."""

    def ask(query: Any) -> Any:
        answer = store._ask(codec.decode_query(codec.encode_query(query)))
        return codec.decode_answer(query, codec.encode_answer(answer), Origin("", 0))

    return ask


@pytest.fixture(autouse=True)
def stopped_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """No query runs out of time, however busy the machine is."""
    monkeypatch.setattr(bounds, "monotonic", lambda: 0.0)


@pytest.fixture
def no_time(monkeypatch: pytest.MonkeyPatch, stopped_clock: None) -> None:
    """Each query runs out of time after its first step."""
    monkeypatch.setattr(bounds, "monotonic", count().__next__)
