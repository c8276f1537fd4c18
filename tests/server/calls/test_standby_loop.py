"""The event loop whose thread leaves it for blocking work."""

import asyncio
import threading
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

import pytest

import pyesdb
from pyesdb.engine.store.writing.pool import WritePool
from pyesdb.server import running
from pyesdb.server.app import app
from pyesdb.server.calls import loop as standby
from pyesdb.server.calls.loop import StandbyLoop
from pyesdb.server.listening import listen
from tests.support.waiting import until

LONGEST_S = 20.0


def run(main: Callable[[StandbyLoop], Awaitable[None]]) -> None:
    loop = StandbyLoop()
    try:
        loop.run_until_complete(main(loop))
    finally:
        loop.close()
    until(lambda: loop._standby is None or not loop._standby.is_alive())


async def outside(loop: StandbyLoop, work: Callable[[], object]) -> object:
    while not loop.can_run_outside():  # noqa: ASYNC110  (the loop has no event for this)
        await asyncio.sleep(0)
    done = loop.create_future()
    loop.run_outside(lambda: loop.call_soon_threadsafe(done.set_result, work()) and None)
    return await done


def test_the_work_runs_on_the_thread_of_the_loop() -> None:
    async def main(loop: StandbyLoop) -> None:
        assert await outside(loop, threading.get_ident) == own

    own = threading.get_ident()
    run(main)


def test_the_loop_continues_while_the_work_blocks() -> None:
    async def main(loop: StandbyLoop) -> None:
        for _ in range(2):
            gate = threading.Event()

            def wait(gate: threading.Event = gate) -> bool:
                loop.call_soon_threadsafe(gate.set)
                return gate.wait(LONGEST_S)

            assert await outside(loop, wait)

    run(main)


def test_a_loop_that_is_stopped_meanwhile_returns_after_the_work() -> None:
    gate, ended = threading.Event(), []

    async def main(loop: StandbyLoop) -> None:
        assert loop.can_run_outside()
        loop.run_outside(lambda: ended.append(gate.wait(LONGEST_S)))
        await asyncio.sleep(0)
        assert not loop.can_run_outside()
        loop.call_soon(loop.call_soon, gate.set)

    run(main)
    assert ended == [True]


def test_an_exit_on_the_standby_thread_reaches_the_caller() -> None:
    gate = threading.Event()

    def leave() -> None:
        gate.set()
        raise SystemExit

    async def main(loop: StandbyLoop) -> None:
        assert loop.can_run_outside()
        loop.run_outside(partial(gate.wait, LONGEST_S))
        loop.call_soon(leave)

    with pytest.raises(SystemExit):
        run(main)


@pytest.mark.slow
def test_callbacks_keep_their_order_however_often_the_thread_changes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(standby, "AWAY_S", 0.0001)
    seen: list[int] = []
    threads: set[int] = set()

    def note(number: int) -> None:
        seen.append(number)
        threads.add(threading.get_ident())

    async def main(loop: StandbyLoop) -> None:
        def work(number: int) -> None:
            loop.call_soon_threadsafe(note, 2 * number)
            threading.Event().wait(number % 20 * 0.00002)
            loop.call_soon_threadsafe(note, 2 * number + 1)

        count = 0
        while count < 2000 or len(threads) < 2:
            await outside(loop, partial(work, count))
            count += 1
        assert seen == list(range(2 * count))

    run(main)


def test_the_loop_pauses_before_each_turn() -> None:
    steps: list[str] = []

    async def main(loop: StandbyLoop) -> None:
        loop.pause_before_turns(partial(steps.append, "pause"))
        for _ in range(2):
            await asyncio.sleep(0)
            steps.append("turn")

    run(main)
    assert steps[:4] == ["pause", "turn", "pause", "turn"]


def test_the_loop_of_a_server_waits_for_the_preparation_of_sweeps(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked = threading.Event()
    monkeypatch.setattr(WritePool, "wait_for_preparation", lambda _: asked.set())
    with pyesdb.open(tmp_path / "data") as database, listen("127.0.0.1", 0) as listener:
        application = app(database)
        config = running.build_uvicorn_config(application, listener)
        server = running._Uvicorn(config, application, lambda: None, None, None)
        serving = threading.Thread(target=server.run, args=([listener],))
        serving.start()
        try:
            assert asked.wait(LONGEST_S)
        finally:
            server.should_exit = True
            serving.join()
            application.close()
