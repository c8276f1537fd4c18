"""A consumer waits for an unavailable service, and parks only events that fail by themselves."""

import errno
import socket
import sqlite3
from types import SimpleNamespace
from typing import Any

import pytest

from pyesdb import NewEvent, select
from pyesdb.api.handler_outage import is_outage
from pyesdb.api.sync import consumer as consumers


class OperationalError(Exception):
    """As any driver calls it."""


@pytest.fixture
def consumer(own_store: Any, monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.setattr(consumers, "_RETRY_MAX_S", 0.001)
    own_store.append("a", [NewEvent("T"), NewEvent("T")])
    own_store.append("b", NewEvent("T"))
    own_store.save_subscription("work", select.everything, after=0)
    with own_store.consume("work") as made:
        yield made


def failed(consumer: Any, error: Exception, stream: str = "") -> int:
    """Handle an event, which fails, or goes well for others than those of a stream; its attempt."""
    event = consumer.get(timeout=60)
    with consumer.handling(event):
        if not stream or event.stream == stream:
            raise error
    return int(event.attempt)


@pytest.mark.parametrize("error", [OperationalError(), ConnectionRefusedError(), TimeoutError()])
def test_an_outage_parks_nothing(own_store: Any, consumer: Any, error: Exception) -> None:
    attempts = [failed(consumer, error) for _ in range(60)]
    assert max(attempts) == 10
    consumer.flush()
    assert list(own_store.parked("work")) == []
    handled = []
    while len(handled) < 3:
        event = consumer.get(timeout=60)
        with consumer.handling(event):
            handled.append((event.stream, event.version))
    assert sorted(handled) == [("a", 0), ("a", 1), ("b", 0)]


def test_an_event_whose_handler_fails_without_an_outage_is_parked(
    own_store: Any, consumer: Any
) -> None:
    for _ in range(22):
        failed(consumer, ValueError("no number"))
    consumer.flush()
    assert {parked.event.stream for parked in own_store.parked("work")} == {"a", "b"}


def test_a_failing_service_that_only_one_event_needs_is_not_an_outage(
    own_store: Any, consumer: Any
) -> None:
    for _ in range(12):
        own_store.append("b", NewEvent("T"))
    while not list(own_store.parked("work")):
        failed(consumer, ConnectionRefusedError(), "a")
        own_store.append("b", NewEvent("T"))
        consumer.flush()
    assert next(iter(own_store.parked("work"))).event.stream == "a"


def of_sqlite(statement: str) -> Exception:
    connection = sqlite3.connect(":memory:")
    try:
        connection.execute(statement)
    except sqlite3.Error as error:
        return error
    finally:
        connection.close()
    raise AssertionError(statement)


def caused(by: Exception) -> Exception:
    error = OperationalError()
    error.__cause__ = by
    return error


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (ValueError(), False),
        (KeyError("OperationalError"), False),
        (of_sqlite("SELECT 1 FROM nowhere"), False),
        (caused(of_sqlite("SELECT 1 FROM nowhere")), False),
        (caused(ValueError()), True),
        (ConnectionResetError(), True),
        (OSError(errno.EHOSTUNREACH, "no route to host"), True),
        (FileNotFoundError(2, "no such file"), False),
    ],
    ids=lambda value: repr(value)[:40],
)
def test_errors_that_indicate_an_outage_are_recognized(error: Exception, expected: bool) -> None:
    assert is_outage(error) is expected


def named(*names: str, args: tuple[object, ...] = ()) -> Exception:
    """An error of a library that is not installed. Each class derives from the next one."""
    kind: type[Exception] = Exception
    for name in reversed(names):
        kind = type(name, (kind,), {})
    return kind(*args)


def of_confluent(code: str) -> Exception:
    return named("KafkaException", args=(SimpleNamespace(name=lambda: code),))


def in_own_group() -> Exception:
    error = ValueError()
    error.__context__ = group = ExceptionGroup("", [error])
    return group


BROKER_ERRORS = {
    "kafka-python, down": (named("KafkaTimeoutError", "RetriableError", "KafkaError"), True),
    "aiokafka, down": (named("KafkaConnectionError", "KafkaError"), True),
    "kafka, too few replicas": (named("NotEnoughReplicasError", "KafkaError"), True),
    "kafka, large message": (named("MessageSizeTooLargeError", "KafkaError"), False),
    "kafka, no topic": (named("UnknownTopicOrPartitionError", "RetriableError"), False),
    "confluent, down": (of_confluent("_MSG_TIMED_OUT"), True),
    "confluent, full queue": (BufferError("Local: Queue full"), True),
    "confluent, large message": (of_confluent("MSG_SIZE_TOO_LARGE"), False),
    "confluent, no code": (named("SerializationError", "KafkaException", args=("text",)), False),
    "confluent, no argument": (named("KafkaException"), False),
    "another buffer": (BufferError("Existing exports of data"), False),
    "pika, down": (named("StreamLostError", "AMQPConnectionError", "AMQPError"), True),
    "pika, lost channel": (named("ChannelWrongStateError", "AMQPChannelError"), True),
    "pika, large message": (named("FrameTooLargeError", "AMQPConnectionError"), False),
    "pika, no route": (named("UnroutableError", "AMQPChannelError"), False),
    "nats, down": (named("NoServersError", "Error"), True),
    "redis, silent": (named("TimeoutError", "RedisError"), True),
    "no address": (socket.gaierror(socket.EAI_AGAIN, "Try again"), True),
    "group, down": (ExceptionGroup("", [ConnectionError(), TimeoutError()]), True),
    "group, mixed": (ExceptionGroup("", [ConnectionError(), ValueError()]), False),
    "group, cycle": (in_own_group(), False),
}


@pytest.mark.parametrize("case", BROKER_ERRORS)
def test_broker_outages_are_distinguished_from_bad_messages(case: str) -> None:
    error, expected = BROKER_ERRORS[case]
    assert is_outage(error) is expected
