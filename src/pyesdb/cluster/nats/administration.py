"""What the system user of the log servers may do: remove servers, and ask all for their time."""

import asyncio
import json
from typing import Any

import nats
from nats.errors import Error

from pyesdb.cluster.nats.connection import microseconds
from pyesdb.telemetry.clock import now_us

TIMEOUT_S = 5.0


def remove_server(url: str, user: str, password: str, peer: str) -> str:
    """Remove a server that will not come back; streams get another replica for it.

    Returns "" or why it was not possible now.
    """
    try:
        answer = asyncio.run(_request(url, user, password, "SERVER.REMOVE", {"peer_id": peer}))
    except (OSError, Error, ValueError) as error:
        return str(error) or type(error).__name__
    return "" if answer.get("success") else str(answer.get("error"))


def clocks(url: str, user: str, password: str, count: int) -> dict[str, float]:
    """How many seconds the clock of each server is ahead, by its name; waits for `count` answers.

    What may be the time on the way counts as no difference.
    """
    try:
        return asyncio.run(_clocks(url, user, password, count))
    except (OSError, Error, ValueError, KeyError):
        return {}


async def _clocks(url: str, user: str, password: str, count: int) -> dict[str, float]:
    client = await _connect(url, user, password)
    found: dict[str, float] = {}
    try:
        inbox = client.new_inbox()
        answers = await client.subscribe(inbox)
        before = now_us()
        await client.publish("$SYS.REQ.SERVER.PING", b"", reply=inbox)
        while len(found) < count:
            server = json.loads((await answers.next_msg(TIMEOUT_S)).data)["server"]
            time, after = microseconds(server["time"]), now_us()
            found[server["name"]] = (min(0, time - before) + max(0, time - after)) / 1e6
    except TimeoutError:
        pass  # a server has ended meanwhile
    finally:
        await client.close()
    return found


async def _connect(url: str, user: str, password: str) -> Any:
    return await nats.connect(  # pyright: ignore[reportUnknownMemberType]
        url, user=user, password=password, allow_reconnect=False, connect_timeout=2
    )


async def _request(url: str, user: str, password: str, api: str, body: object) -> dict[str, Any]:
    client = await _connect(url, user, password)
    try:
        answer = await client.request(f"$JS.API.{api}", json.dumps(body).encode(), TIMEOUT_S)
        return json.loads(answer.data)
    finally:
        await client.close()
