"""Defines a client's identity and the rights that each call requires, for all protocols."""

from collections.abc import Iterable
from datetime import datetime
from typing import NamedTuple

from pyesdb.engine.node.node import Node
from pyesdb.model import commands as c
from pyesdb.model import limits
from pyesdb.model.access import RIGHTS, Need, Right, matches
from pyesdb.model.calls import administration as a
from pyesdb.model.calls import queries as q
from pyesdb.model.errors import AccessDenied, InvalidConfig, Unauthenticated
from pyesdb.model.names import SYSTEM
from pyesdb.model.token_expiry import format_time, has_expired


class Identity(NamedTuple):
    """A client's name, the patterns of the stores that it may use, and its rights on those."""

    name: str
    stores: tuple[str, ...] = ("*",)
    rights: frozenset[Right] = frozenset(RIGHTS)
    host: str = ""
    """The client's host."""
    digest: bytes = b""
    """The digest of the client's token, used to detect that the token has been removed."""
    calls_per_second: int | None = None
    is_peer: bool = False
    """True for another node of the cluster, which forwards the calls of its clients."""
    is_forwarded: bool = False
    """True if the client is connected to another node, which forwards its calls."""
    expires: datetime | None = None
    """When the client's connections are closed, and new ones are refused. Must have a time zone."""

    def may(self, right: Right, store_id: str) -> bool:
        """True if the client has a right on a store. Access to the whole database needs "admin"."""
        if store_id == SYSTEM or right == "admin":
            return "admin" in self.rights
        return right in self.rights and ("*" in self.stores or matches(store_id, self.stores))

    def may_see(self, store_id: str) -> bool:
        """True if this store may appear in the lists that the client requests."""
        return self.may("read", store_id)

    @property
    def may_see_all(self) -> bool:
        """True if the client may read all stores. It may then also read the server-wide metrics."""
        return "read" in self.rights and "*" in self.stores

    def expiry_error(self, now: datetime) -> Unauthenticated | None:
        """Return an error if the client's token has expired, and otherwise None."""
        if self.expires is None or not has_expired(self.expires, now):
            return None
        return Unauthenticated(
            f"The token {self.name!r} expired at {format_time(self.expires)}. Ask an administrator "
            f"for a new one (`pyesdb access rotate {self.name} --expires 90d`)."
        )

    def check(self, needs: Iterable[Need]) -> None:
        """Raise AccessDenied if a right is missing, without revealing whether the store exists."""
        for right, store_id in needs:
            if not self.may(right, store_id):
                action = f"{right} store {store_id!r:.80}"
                if store_id == SYSTEM or right == "admin":
                    action = "administer the database"
                raise AccessDenied(
                    f"The token {self.name!r} may not {action}: ask an administrator for a token "
                    "with this right (`pyesdb access add`)."
                )


_WRITER_QUERIES = (q.CommandOutcome, q.TrackedPosition)
"""Queries that need "write" instead of "read": a writer runs them to resume after a crash."""


def required_rights(call: object, store_id: str) -> list[Need]:
    """Return the rights that a command, query, request or job needs, on all stores involved.

    `store_id` is the store to which the call is sent. A call of an unknown type needs "admin".
    """
    match call:
        case c.AppendEvents(created=tuple()):  # it changes what the store says about the past
            return [("write", store_id), ("manage", store_id)]
        case c.AppendEvents() if not isinstance(call, c.ReplaceTick):  # that settles an event, too
            return [("write", store_id)]
        case q.SqlWithLimits() if (
            call.max_rows > limits.SQL_ROWS_MAX or call.cpu_s > limits.SQL_CPU_MAX_S
        ):
            return [("admin", SYSTEM)]
        case q.Sql():  # needs "manage" because a statement can occupy a CPU for seconds
            return [("manage", store_id)]
        case q.Query():
            return [("write" if isinstance(call, _WRITER_QUERIES) else "read", store_id)]
        case c.DeleteStream(tombstone=True) | c.SetStreamMetadata() | c.TruncateStream():
            return [("manage", store_id)]
        case a.Job():
            return [(call.RIGHT, store_id)]
        case a.Request():
            return call.needs()
        case _:
            if isinstance(call, c.Command):  # their results reveal stored state
                return [("write", store_id), ("read", store_id)]
            return [("admin", SYSTEM)]


def check_template(node: Node, identity: Identity, name: str) -> None:
    """Raise the same error for a missing and a hidden template, without naming any other."""
    if "admin" in identity.rights:
        return
    template = node.catalog.template(name)
    is_hidden = node.catalog.is_template_hidden(name, identity.may_see)
    if template is None or template.removed or is_hidden:
        raise InvalidConfig(f"There is no template {name!r:.80}: ask an administrator to save it.")
