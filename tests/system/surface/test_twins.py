"""The sync and async classes repeat their methods. A change to only one of them is a fault."""

import ast
import inspect
import re
import textwrap
from collections.abc import Callable

import pytest

import pyesdb

DIFFERENT = {
    "Database": {
        *("audit", "_audit", "sql"),  # an async generator has no `yield from`
    },
    "Store": {
        *("_iter_parked", "_iter_streams", "parked", "streams"),  # as above
        *("consume", "follow", "load", "read", "read_all"),  # async ones start when first awaited
        *("_begin_read", "_read", "_read_selected"),  # as above
        *("handle", "state"),  # each API has its own runner
        "_wait",  # it blocks a thread or suspends a task
    },
}
"""The methods whose bodies differ by design."""


def body_of(method: Callable[..., object]) -> str:
    """The statements of a method, without its docstring and the words that make it async."""
    (definition,) = ast.parse(textwrap.dedent(inspect.getsource(method))).body
    assert isinstance(definition, ast.FunctionDef | ast.AsyncFunctionDef)
    statements = definition.body[1:] if ast.get_docstring(definition) else definition.body
    text = "\n".join(map(ast.unparse, statements))
    text = re.sub(r"\b(await|async) |Async|Sync|(?<!is)_async\b", "", text)
    text = text.replace("return finish(", "return (")  # the sync API's `await`
    return ast.unparse(ast.parse(text))


@pytest.mark.parametrize("name", DIFFERENT)
def test_shared_methods_differ_only_by_await(name: str) -> None:
    sync, aio = (
        dict(inspect.getmembers(getattr(pyesdb, prefix + name), inspect.isfunction))
        for prefix in ("", "Async")
    )
    shared = sorted((sync.keys() & aio.keys()) - DIFFERENT[name])
    assert len(shared) > 20
    assert {each: body_of(aio[each]) for each in shared} == {
        each: body_of(sync[each]) for each in shared
    }


def test_the_comparison_detects_a_dropped_argument() -> None:
    def sync(store: pyesdb.Store) -> object:
        return store.append("s", [], expected=0)

    async def same(store: pyesdb.AsyncStore) -> object:
        return await store.append("s", [], expected=0)

    async def different(store: pyesdb.AsyncStore) -> object:
        return await store.append("s", [])

    assert body_of(sync) == body_of(same) != body_of(different)
