"""A pytest plugin that wakes default event loops twice a second, because Wine 8 loses wake-ups.

On a busy machine, about one `call_soon_threadsafe` in 10,000 leaves the loop asleep, also in a
program that uses only asyncio. The timer also hides a `call_soon` from the wrong thread, so only
the tests on Linux find that.
"""

import asyncio

EVERY_S = 0.5


def _wake(loop: asyncio.AbstractEventLoop) -> None:
    loop.call_later(EVERY_S, _wake, loop)


def _new_waking_loop() -> asyncio.AbstractEventLoop:
    loop = asyncio.EventLoop()
    _wake(loop)
    return loop


# `asyncio.run` and `asyncio.Runner` use the second name. Event loop policies are deprecated.
asyncio.new_event_loop = asyncio.events.new_event_loop = _new_waking_loop
