"""Defines `Handler`, which runs and resumes one type of request. Modules list their `HANDLERS`."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Generic, NamedTuple, TypeVar

from msgspec import Struct

from pyesdb.engine.node.lifecycle.repeated import RequestEvent
from pyesdb.engine.node.node import Node
from pyesdb.model.calls.administration import Request

R = TypeVar("R", bound=Request[object])


class RequestContext(NamedTuple):
    """The node on which a request runs, and the options of its caller."""

    node: Node
    default: str
    """The id of the default store."""
    server: Mapping[str, Any]
    """The default settings that are written into a new store."""
    max_stores: int | None
    on_progress: Callable[[int, int], None] | None
    visible: Callable[[str], bool]
    """Returns whether the caller may see a store id."""


class Handler(Struct, Generic[R], frozen=True):
    """The implementation of one type of request."""

    kind: type[R]
    run: Callable[[RequestContext, R], object]
    """Returns the answer to a validated request."""
    resume: Callable[[Node, R, RequestEvent], object] | None = None
    """Replaces `run` if another attempt has written to the catalog. By default, answers None."""
    skips_barrier: Callable[[RequestContext, R], bool] | None = None
    """Whether a node of a cluster can run this change without catching up with the catalog."""
    precheck: Callable[[R], object] | None = None
    """A check whose error takes precedence over the refusal of a read-only database."""
