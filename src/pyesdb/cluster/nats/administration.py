"""Requests that need nats-server's system user: changing the group, and reading all clocks."""

import asyncio
import json
from typing import Any

import nats
from nats.errors import Error

from pyesdb.cluster.nats.configuration import SYSTEM_USER, NatsSettings
from pyesdb.cluster.nats.connection import to_epoch_us
from pyesdb.runtime.telemetry.clock import now_us
from pyesdb.runtime.telemetry.log import cluster_logger as logger

TIMEOUT_S = 5.0


def remove_server(settings: NatsSettings, peer: str) -> str:
    """Remove a server permanently. JetStream then replaces its replicas.

    Returns "" on success, or else the reason for the failure.
    """
    return _request_change(settings, "SERVER.REMOVE", {"peer_id": peer})


def step_down(settings: NatsSettings, successor: str) -> str:
    """Transfer JetStream's meta leadership to `successor`. Return an error message, or ""."""
    return _request_change(
        settings, "META.LEADER.STEPDOWN", {"placement": {"preferred": successor}}
    )


def _request_change(settings: NatsSettings, endpoint: str, body: dict[str, object]) -> str:
    try:
        answer = asyncio.run(_call_api(settings, endpoint, body))
    except (OSError, Error, ValueError) as error:
        return str(error) or type(error).__name__
    return "" if answer.get("success") else str(answer.get("error"))


def measure_clock_offsets(settings: NatsSettings, count: int) -> dict[str, float]:
    """Return how many seconds each server's clock is ahead, by name. Waits for `count` answers.

    A difference that the round-trip time could explain counts as 0.
    """
    try:
        return asyncio.run(_read_clock_offsets(settings, count))
    except (OSError, Error, ValueError, KeyError):
        return {}


async def _read_clock_offsets(settings: NatsSettings, count: int) -> dict[str, float]:
    client = await _connect(settings)
    offsets: dict[str, float] = {}
    try:
        inbox = client.new_inbox()
        answers = await client.subscribe(inbox)
        before = now_us()
        await client.publish("$SYS.REQ.SERVER.PING", b"", reply=inbox)
        while len(offsets) < count:
            server = json.loads((await answers.next_msg(TIMEOUT_S)).data)["server"]
            time, after = to_epoch_us(server["time"]), now_us()
            offsets[server["name"]] = (min(0, time - before) + max(0, time - after)) / 1e6
    except TimeoutError:
        pass  # a server has stopped in the meantime
    finally:
        await client.close()
    return offsets


async def _connect(settings: NatsSettings) -> Any:
    async def on_error(error: Exception) -> None:
        """Log at debug level. The NATS client's default callback logs a traceback per attempt."""
        logger.debug("The system user's connection to the log server failed: %r", error)

    return await nats.connect(  # pyright: ignore[reportUnknownMemberType]
        settings.url,
        user=SYSTEM_USER,
        password=settings.system_password,
        allow_reconnect=False,
        connect_timeout=2,
        error_cb=on_error,
    )


async def _call_api(
    settings: NatsSettings, endpoint: str, body: dict[str, object]
) -> dict[str, object]:
    client = await _connect(settings)
    try:
        answer = await client.request(f"$JS.API.{endpoint}", json.dumps(body).encode(), TIMEOUT_S)
        return json.loads(answer.data)
    finally:
        await client.close()
