"""A pytest plugin that wakes default event loops twice a second, because Wine 8 loses wake-ups.

On a busy machine, about one `call_soon_threadsafe` in 10,000 leaves the loop asleep, also in a
program that uses only asyncio. The timer also hides a `call_soon` from the wrong thread, so only
the tests on Linux find that.
"""

import asyncio

EVERY_S = 0.5


def _wake(loop: asyncio.AbstractEventLoop) -> None:
    loop.call_later(EVERY_S, _wake, loop)


class WakingPolicy(asyncio.DefaultEventLoopPolicy):
    def new_event_loop(self) -> asyncio.AbstractEventLoop:
        loop = super().new_event_loop()
        _wake(loop)
        return loop


asyncio.set_event_loop_policy(WakingPolicy())
