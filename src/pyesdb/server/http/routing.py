"""`Route`, a row of the route table, and the decorator that turns a handler into a route.

The annotations of a handler declare its input and its answer, and its docstring is published:

    routes = Routes("Streams")

    @routes.add("GET", f"{STORE}/stream", right="read", errors=[StreamNotFound])
    async def get_stream(request: Request, query: StreamQuery) -> Stream:
        ...

`query`, `headers` and `body` are optional parameters. A `body` whose type includes None may be
omitted. A handler returns a struct, None for status 204, or a Starlette `Response`.

A route that writes takes an `Idempotency-Key`, so its handler must write through `Request.submit`,
`Request.administer` or `Request.run_once`.
"""

import inspect
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import reduce
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, get_args, get_type_hints

from starlette.responses import Response

from pyesdb.model.errors import CommandMismatch, PyesdbError
from pyesdb.server.http.fields import JSON, Keyed, Parameters, Position, StoreId, Strict, doc

PREFIX = "/api/v1"
STORE = "/stores/{store}"
PATH_PARAMETERS: dict[str, object] = {
    "store": Annotated[StoreId, doc("The id of the store.")],
    "position": Annotated[Position, doc("The position of the event.")],
}

Method = Literal["GET", "POST", "PUT", "PATCH", "DELETE"]
Right = Literal["none", "any", "read", "write", "read and write", "manage", "admin"]
"""A route's right. "none" needs no token; "any" accepts every token, but filters the answer."""
Failure = type[PyesdbError] | tuple[type[PyesdbError], int]
"""An error class, paired with a status if the route overrides it (`problems.set_status`)."""


@dataclass(frozen=True)
class Route:
    """Describes one operation, for the router and for the documentation."""

    section: str
    method: Method
    path: str
    handler: Callable[..., Awaitable[object]]
    right: Right
    """Used only by docs and tests. The server's guard enforces rights on the handler's calls."""
    query: type[Parameters]
    headers: type[Strict] | None
    takes: Mapping[str, Any]
    """The type of the body for each media type. `bytes` stands for any content."""
    is_body_optional: bool
    answers: Mapping[str, object]
    """The type of the answer for each media type; for a stream, the type of its items."""
    statuses: Sequence[int]
    answer_headers: Mapping[str, str]
    errors: Sequence[Failure]
    """Route-specific errors. `openapi.list_errors` adds the common ones."""
    writes: bool
    arguments: frozenset[str]
    """The names of the handler's parameters."""

    @property
    def name(self) -> str:
        """The `operationId`."""
        return self.handler.__name__

    @property
    def summary(self) -> str:
        """The first paragraph of the handler's docstring."""
        return " ".join((inspect.getdoc(self.handler) or "").partition("\n\n")[0].split())

    @property
    def description(self) -> str:
        """The other paragraphs of the handler's docstring."""
        return (inspect.getdoc(self.handler) or "").partition("\n\n")[2]

    @property
    def path_parameters(self) -> dict[str, object]:
        """The types of the parameters in the path."""
        return {name: kind for name, kind in PATH_PARAMETERS.items() if f"{{{name}}}" in self.path}


class Routes(list[Route]):
    """The routes of one section of the reference."""

    def __init__(self, section: str) -> None:
        super().__init__()
        self._section = section

    def add[Handler: Callable[..., Awaitable[object]]](
        self,
        method: Method,
        path: str,
        *,
        right: Right,
        errors: Sequence[Failure] = (),
        writes: bool | None = None,
        takes: Mapping[str, object] | None = None,
        answers: Mapping[str, object] | None = None,
        statuses: Sequence[int] = (),
        answer_headers: Mapping[str, str] | None = None,
    ) -> Callable[[Handler], Handler]:
        """Return a decorator that adds a route.

        `writes` defaults to True for every method except GET. `takes` and `answers` declare the
        bodies that the handler reads or builds itself. The first of `statuses` applies unless the
        handler sets `request.status`. `answer_headers` maps response headers to descriptions.
        """
        is_write = method != "GET" if writes is None else writes
        if is_write and CommandMismatch not in errors:
            errors = [*errors, CommandMismatch]

        def decorate(handler: Handler) -> Handler:
            hints = get_type_hints(handler, include_extras=True)
            returns = _remove_from_union(hints.pop("return"), Response, NoneType)
            body = _remove_from_union(hints.get("body", NoneType), NoneType)
            answer_types = ({} if returns is None else {JSON: returns}) | dict(answers or {})
            route = Route(
                section=self._section,
                method=method,
                path=path,
                handler=handler,
                right=right,
                query=hints.get("query", Parameters),
                headers=hints.get("headers", Keyed if is_write else None),
                takes=takes or ({} if body is None else {JSON: body}),
                is_body_optional=body is not None and body != hints["body"],
                answers=answer_types,
                statuses=statuses or [200 if answer_types else 204],
                answer_headers=answer_headers or {},
                errors=errors,
                writes=is_write,
                arguments=frozenset(hints),
            )
            self.append(route)
            return handler

        return decorate


def _remove_from_union(hint: Any, *excluded: type) -> object:
    """Remove classes from a union. Return None if nothing is left."""
    members = get_args(hint) if isinstance(hint, UnionType) else (hint,)
    remaining = [member for member in members if member not in excluded]
    return reduce(lambda left, right: left | right, remaining) if remaining else None
