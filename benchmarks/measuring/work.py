"""The work for every contestant: the same events, streams and order."""

import random

import msgspec

Body = dict[str, object]

EVENT_BYTES = 256
TYPES = ("OrderPlaced", "OrderPaid", "OrderPacked", "OrderShipped", "OrderClosed")
EVENTS_PER_STREAM = 10
TENANTS = [f"tenant-{number}" for number in range(50)]

encode = msgspec.json.Encoder().encode


def body(number: int) -> Body:
    """A dict whose JSON has exactly 256 bytes."""
    fields: Body = {
        "order": f"{number:012d}",
        "customer": f"{number * 7919 % 1_000_000:08d}",
        "total": 1000 + number % 9000,
        "currency": "EUR",
        "lines": [{"sku": f"sku-{number % 500:04d}", "count": 1 + number % 9}],
        "note": "",
    }
    fields["note"] = "." * (EVENT_BYTES - len(encode(fields)))
    return fields


BODIES = [body(number) for number in range(1000)]


def kind(version: int) -> str:
    """The event type at a version of a stream."""
    return TYPES[version % len(TYPES)]


def stream_name(number: int) -> str:
    """The name of a stream: a UUID, because every side accepts one."""
    return f"00000000-0000-4000-8000-{number:012x}"


def tenant_of(stream: str) -> str:
    """The tenant that a stream belongs to. Consecutive streams belong to different tenants."""
    return TENANTS[int(stream[-12:], 16) % len(TENANTS)]


def picks(streams: int, count: int) -> list[int]:
    """Numbers of streams to replay, the same for every side."""
    return random.Random(20130101).choices(range(streams), k=count)


def tags(stream: str, version: int) -> tuple[str, str, str]:
    """Three tags of an event: one for ten events, one for a hundred, one of five hundred values."""
    number = int(stream[-12:], 16)
    return f"order:{number}", f"customer:{number // 10}", f"sku:{(number * 7 + version) % 500}"


def matching(stream: str, version: int) -> tuple[tuple[tuple[str, ...], tuple[str, ...]], ...]:
    """What a decision about an order depends on: (any of these types, all of these tags), or."""
    order, customer, _sku = tags(stream, version)
    return ((TYPES[0], TYPES[1]), (order,)), ((TYPES[4],), (customer,))
