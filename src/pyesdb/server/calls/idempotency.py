"""Derives the ids of administrative requests from the idempotency keys of clients.

An ordinary request has a random 16-byte id, and is resent only after a lost connection. A keyed id
has 16 bytes for the key and 16 for the content. A keyed request may be retried much later, so the
catalog records it even if it was refused or changed nothing.
"""

from hashlib import blake2b

from pyesdb.engine.node.catalog.catalog import append_to_catalog
from pyesdb.engine.node.node import Node
from pyesdb.model.errors import ConflictError, InvalidConfig, NotFound, PyesdbError, error_for
from pyesdb.model.versions import ANY

PREFIX, ANSWERED = "$request-", "RequestAnswered"
KEY_BYTES = 16
REFUSALS = ConflictError, NotFound, InvalidConfig
"""The errors that depend on the catalog's state. After any other error, a retry runs again."""


def request_id(key: bytes, store_id: str, content: bytes) -> bytes:
    """Return the id of a request. Keys are scoped to the store id."""
    parts = store_id.encode(), content
    return b"".join(blake2b(part, digest_size=KEY_BYTES, key=key).digest() for part in parts)


def is_keyed(id_: bytes) -> bool:
    """True if `request_id` has derived this id from an idempotency key."""
    return len(id_) == 2 * KEY_BYTES


def record_unchanged(node: Node, client: str, refusal: str = "") -> None:
    """Record that the current request has changed nothing. `refusal` is the code of its error.

    The error's text is left out, because it may quote settings that are erased with their store.
    """
    append_to_catalog(node.system, PREFIX + client, ANY, ANSWERED, {"refusal": refusal})


def repeated_refusal(code: str) -> PyesdbError:
    """Return the error for a retry of a refused request."""
    return error_for(
        code,
        f"The first request with this Idempotency-Key was refused ({code}), so nothing was "
        "changed. Use a new key to try again.",
        {},
    )
