"""The order of a client's commands, when a node with a halted catalog passes them on."""

from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from pyesdb.server.calls import commands
from pyesdb.server.calls.caller import Caller
from tests.support.server.direct import append_command


def client_with(count: int, withdraw: Any, passed: list[int], *, is_forwarded: bool) -> Any:
    """A client with queued commands. `passed` gets the numbers of those that leave this node."""
    client = Mock(calls=[], identity=Mock(is_forwarded=is_forwarded))
    store = Mock(runtime=Mock(health=Mock(is_halted=False), queue=Mock(withdraw=withdraw)))
    for number in range(count):
        call: Any = SimpleNamespace(message=SimpleNamespace(n=number))
        call.refuse = lambda *_, number=number: passed.append(number)
        call.forward = None if is_forwarded else call.refuse
        call.pending = commands._QueuedCommand(call, store, append_command("s"), print)
        client.calls.append(call)
    return client


@pytest.mark.parametrize("is_forwarded", [False, True])
def test_forwarding_the_commands_of_a_halted_store_keeps_their_order(is_forwarded: bool) -> None:
    queue, batch, passed = [0, 1, 2], list[int](), list[int]()

    def withdraw(queued: Any) -> bool:
        if is_queued := queued.call.message.n in queue:
            queue.remove(queued.call.message.n)
            batch.extend(queue)  # the store's thread takes all the others
            queue.clear()
        return is_queued

    client = client_with(3, withdraw, passed, is_forwarded=is_forwarded)
    commands.ClientCommands(client).forward_halted()
    assert (batch, passed) == ([0, 1], [0, 1, 2])


def test_a_forwarded_command_is_not_sent_back_before_earlier_ones() -> None:
    passed: list[int] = []
    client = client_with(2, lambda _: True, passed, is_forwarded=True)
    caller = Mock(
        client=client, _router=None, _processes=None, _commands=commands.ClientCommands(client)
    )
    Caller._begin(caller, [Mock(is_large=False, refuse=lambda _: passed.append(2))])
    assert passed == [0, 1, 2]


def test_commands_that_arrive_together_keep_their_order_if_the_catalog_halts_between_them() -> None:
    steps: list[Any] = []
    calls: Any = [
        Mock(is_large=False, message=Mock(kind="command", store="shop")) for _ in range(3)
    ]
    caller = Mock(_is_halted=Mock(side_effect=[False, True, True]), _processes=None)
    caller._history.defer_call.return_value = False
    caller._commands = Mock(start=steps.extend, forward_halted=lambda: steps.append("passed on"))
    caller._router.try_forward = lambda call, is_halted: is_halted and not steps.append(call)
    Caller._begin(caller, calls)
    assert steps == [calls[0], "passed on", *calls[1:]]
