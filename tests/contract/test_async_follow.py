"""Following with asyncio: when a follower starts, cancellation, the loop."""

import asyncio
import threading
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb.embedded.store import EmbeddedStore
from pyesdb.runtime.concurrency.signals import AsyncWaiter, HeadSignal
from tests.support.contract.tools import new_events, one, positions

SOON_S = 60.0


def run(data_dir: Path, body: Callable[[Any], Awaitable[None]]) -> None:
    """Run `body(store)` in a loop of its own."""

    async def main() -> None:
        async with await pyesdb.open_async(data_dir, durability="os") as db:
            await body(db.store())

    asyncio.run(main())


def test_a_follower_starts_when_it_is_entered_or_first_stepped(data_dir: Path) -> None:
    async def body(store: Any) -> None:
        await store.append("a", new_events(2))
        entered, stepped = store.follow(after="end"), store.follow(after="end")
        for follower in (entered, stepped):
            for name in ("position", "cursor", "caught_up", "lag"):
                with pytest.raises(RuntimeError, match="async with"):
                    getattr(follower, name)
        await store.append("a", one())
        async with entered:
            assert entered.position == 3
            await store.append("a", one())
            assert await stepped.get(0) is None
            await store.append("a", one())
            assert (await anext(entered)).position == 4
            assert (await anext(stepped)).position == 5

    run(data_dir, body)


def test_errors_are_raised_when_the_follower_starts(data_dir: Path) -> None:
    async def body(store: Any) -> None:
        follower = store.follow(after=-1)
        with pytest.raises(pyesdb.RequestError):
            await anext(follower)
        with pytest.raises(pyesdb.RequestError):
            async with store.follow(after="start"):
                pass

    run(data_dir, body)


def test_a_cancelled_wait_loses_nothing(data_dir: Path) -> None:
    async def body(store: Any) -> None:
        async with store.follow() as follower:
            for number in range(5):
                waiting = asyncio.create_task(follower.get())
                await asyncio.sleep(0)
                waiting.cancel()
                with pytest.raises(asyncio.CancelledError):
                    await waiting
                await store.append("a", one(data=number))
                event = await follower.get(SOON_S)
                assert event.position == number + 1

    run(data_dir, body)


def test_a_commit_between_the_poll_and_the_wait_is_not_missed(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def body(store: Any) -> None:
        with pyesdb.open(data_dir) as beside:
            async with store.follow() as follower:
                assert await follower.get(0) is None
                head = store._binding.last.runtime.changes.head

                def add(waiter: Any) -> None:
                    beside.store().append("a", one())
                    HeadSignal.add(head, waiter)

                async def wait(_: AsyncWaiter, timeout_s: float | None) -> bool:
                    raise AssertionError(timeout_s)

                monkeypatch.setattr(head, "add", add)
                monkeypatch.setattr(AsyncWaiter, "wait", wait)
                event = await follower.get(SOON_S)
                assert event is not None
                monkeypatch.undo()

    run(data_dir, body)


def test_cancelling_a_follower_during_a_read_loses_no_event(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    begun, go_on = threading.Event(), threading.Event()
    ask = EmbeddedStore.ask

    def slow(store: EmbeddedStore, query: Any) -> Any:
        begun.set()
        assert go_on.wait(SOON_S)
        return ask(store, query)

    async def body(store: Any) -> None:
        await store.append("a", new_events(3))
        async with store.follow() as follower:
            monkeypatch.setattr(EmbeddedStore, "ask", slow)
            waiting = asyncio.create_task(anext(follower))
            await asyncio.to_thread(begun.wait, SOON_S)
            waiting.cancel()
            with pytest.raises(asyncio.CancelledError):
                await waiting
            go_on.set()
            assert positions([await anext(follower) for _ in range(3)]) == [1, 2, 3]
            assert await follower.get(0) is None

    run(data_dir, body)


def test_the_error_of_a_cancelled_read_is_not_raised_later(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    begun, go_on = threading.Event(), threading.Event()
    ask = EmbeddedStore.ask

    def fails(_: EmbeddedStore, query: Any) -> None:
        begun.set()
        assert go_on.wait(SOON_S)
        raise pyesdb.Unavailable("not now")

    async def body(store: Any) -> None:
        await store.append("a", one())
        async with store.follow() as follower:
            monkeypatch.setattr(EmbeddedStore, "ask", fails)
            waiting = asyncio.create_task(anext(follower))
            await asyncio.to_thread(begun.wait, SOON_S)
            waiting.cancel()
            with pytest.raises(asyncio.CancelledError):
                await waiting
            go_on.set()
            with pytest.raises(pyesdb.Unavailable):
                await anext(follower)
            monkeypatch.setattr(EmbeddedStore, "ask", ask)
            assert (await anext(follower)).position == 1

    run(data_dir, body)


def test_a_follower_survives_the_cancellation_of_all_tasks_during_a_read(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Including the follower's own task: its thread continues to read, and nothing awaits it."""
    begun, go_on = threading.Event(), threading.Event()
    ask = EmbeddedStore.ask

    def slow(store: EmbeddedStore, query: Any) -> Any:
        found = ask(store, query)
        begun.set()
        assert go_on.wait(SOON_S)
        return found

    async def body(store: Any) -> None:
        await store.append("a", new_events(200))
        async with store.follow() as follower:
            assert positions([await anext(follower) for _ in range(64)])[-1] == 64
            monkeypatch.setattr(EmbeddedStore, "ask", slow)
            waiting = asyncio.create_task(anext(follower))
            await asyncio.to_thread(begun.wait, SOON_S)
            for task in asyncio.all_tasks() - {asyncio.current_task()}:
                task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await waiting
            monkeypatch.undo()
            found, cancellations = [], 0
            while len(found) < 136:
                try:
                    found.append(await follower.get(SOON_S))
                except asyncio.CancelledError:
                    cancellations += 1
                    assert cancellations < 100, "the follower keeps its cancelled read"
            go_on.set()
            assert positions(found) == list(range(65, 201))

    run(data_dir, body)


def test_stop_ends_a_wait_when_called_from_the_loop_or_from_a_thread(data_dir: Path) -> None:
    async def body(store: Any) -> None:
        for stop in (
            lambda follower: asyncio.get_running_loop().call_soon(follower.stop),
            lambda follower: threading.Thread(target=follower.stop).start(),
        ):
            async with store.follow() as follower:
                waiting = asyncio.create_task(follower.get())
                await asyncio.sleep(0)
                stop(follower)
                assert await waiting is None
                assert [event async for event in follower] == []

    run(data_dir, body)


def test_a_follower_can_be_stopped_before_it_starts(data_dir: Path) -> None:
    async def body(store: Any) -> None:
        await store.append("a", one())
        follower = store.follow()
        follower.stop()
        assert [event async for event in follower] == []
        assert await follower.get() is None

    run(data_dir, body)


def test_another_loop_is_refused(data_dir: Path) -> None:
    async def body(store: Any) -> None:
        follower = store.follow()
        async with follower:

            def elsewhere() -> None:
                with pytest.raises(pyesdb.WrongEventLoop):
                    asyncio.run(follower.get(0))

            await asyncio.to_thread(elsewhere)

    run(data_dir, body)


def test_many_tasks_follow_in_one_loop(data_dir: Path) -> None:
    async def read(follower: Any, count: int) -> list[int]:
        return positions([await anext(follower) for _ in range(count)])

    async def body(store: Any) -> None:
        readers = [asyncio.create_task(read(store.follow(), 60)) for _ in range(50)]
        for number in range(20):
            await store.append(f"s-{number}", new_events(3))
        assert [await reader for reader in readers] == [list(range(1, 61))] * 50

    run(data_dir, body)
