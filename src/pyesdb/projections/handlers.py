"""Calls a projection's handlers and hooks, and checks that they left the transaction intact."""

import inspect
import os
from collections.abc import Sequence
from typing import Any

import pyesdb
from pyesdb.projections.declaration import NO_YIELD, BaseProjection, Hook
from pyesdb.projections.errors import handler_error
from pyesdb.projections.readmodel import ReadModel


class HandlerRunner:
    """Runs the application's code in the open transaction of a read model."""

    def __init__(self, declared: BaseProjection, model: ReadModel) -> None:
        self._declared = declared
        self._name = declared.name
        self._model = model
        self._process = os.getpid()

    async def handle(self, events: Sequence[pyesdb.RecordedEvent]) -> None:
        """Call each event's handler. Raises HandlerFailed, or the error of a lost connection."""
        model, declared, tx = self._model, self._declared, self._model.tx
        for event in events:
            handler = declared.handler(event.type)
            if handler is None:
                continue
            try:
                result = handler(tx, event)
                if not model.blocking or result is not None:
                    await self._await_result(result, "handler")
            except Exception as error:
                self._check_not_forked()
                # this is not the handler's fault
                if connection_error := model.connection_error(error):
                    raise connection_error from (None if connection_error is error else error)
                raise handler_error(self._name, event, error, model.refusal_hint()) from error
            self._check_not_forked()
            if problem := model.transaction_problem():
                if connection_error := model.connection_error(None):
                    raise connection_error
                error = pyesdb.RequestError(problem)
                raise handler_error(self._name, event, error, "") from error

    def _check_not_forked(self) -> None:
        if os.getpid() != self._process:
            raise pyesdb.Forked(
                f"This process was forked in a handler of projection {self._name!r}, which "
                "continues in its parent: end the child, or use multiprocessing with 'spawn'."
            )

    async def run_setup(self) -> None:
        """Call `setup`, if the projection has one."""
        if self._declared.setup_hook is not None:
            await self.run_hook(self._declared.setup_hook, "setup")

    async def run_hook(self, hook: Hook, what: str, *args: str) -> None:
        """Call a hook. `what` names the hook in errors."""
        try:
            await self._await_result(hook(self._model.tx, *args), what)
        except Exception as error:
            if hint := self._model.refusal_hint():
                text = f"{what} of projection {self._name!r}: {error}: {hint}"
                raise pyesdb.RequestError(text) from error
            raise
        self._check_not_forked()
        if problem := self._model.transaction_problem():
            raise pyesdb.RequestError(f"{what} of projection {self._name!r}: {problem}")

    async def _await_result(self, result: Any, what: str) -> None:
        """Await a handler's result, which must be awaitable exactly if the connection is async."""
        if inspect.isgenerator(result) or inspect.isasyncgen(result):
            raise pyesdb.RequestError(f"A {what} {NO_YIELD}")
        is_awaitable = hasattr(result, "__await__")
        if is_awaitable and self._model.blocking:
            if inspect.iscoroutine(result):
                result.close()
            raise pyesdb.RequestError(
                f"A {what} of this read model must be a plain `def`: its connection is synchronous."
            )
        if is_awaitable:
            await result
        elif not self._model.blocking:
            raise pyesdb.RequestError(
                f"A {what} of this read model must be `async def`: its connection is asynchronous."
            )
