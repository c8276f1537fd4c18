"""Configuration errors of keys, and stores that are not encrypted although keys exist."""

from collections.abc import Iterable, Iterator

import pyesdb
from pyesdb.embedded.database import node_of
from pyesdb.operations.diagnosis import Finding, name_list


def check_keys(db: pyesdb.Database, store_ids: Iterable[str]) -> Iterator[Finding]:
    """Repeat the key warnings of `open` and `create_store`, for users who missed them."""
    node = node_of(db)
    for fault in node.keys.faults():
        yield Finding(
            "settings", "problem", fault,
            "correct it: until then encrypted stores do not open, and no store can be created",
        )  # fmt: skip
    plain: list[str] = []
    for store_id in store_ids:
        try:
            if node.keys.may_be_plain_by_mistake(store_id, node.layout.file(store_id)):
                plain.append(store_id)
        except pyesdb.PyesdbError as error:
            yield Finding("settings", "problem", str(error), "correct the key")
    if plain:
        yield Finding(
            "stores", "hint", f"not encrypted, although there are keys: {name_list(plain)}",
            "create keys for them (`pyesdb key new`), then encrypt them with `pyesdb store rekey`; "
            "encryption.required = false marks this as intended",
        )  # fmt: skip
