"""Which templates a client knows: all but those that only stores of others have."""

from __future__ import annotations

from typing import TYPE_CHECKING

from pyesdb.model.errors import InvalidConfig

if TYPE_CHECKING:
    from pyesdb.node.node import Node
    from pyesdb.server.access.rights import Identity


def hidden_templates(node: Node, identity: Identity) -> set[str | None]:
    """The templates that only stores have which a client does not see."""
    seen: set[str | None] = set()
    others: set[str | None] = set()
    for found in node.catalog.records().values():
        (seen if identity.sees(found.store_id) else others).add(found.template)
    return others - seen


def check_template(node: Node, identity: Identity, name: str) -> None:
    """Raise an error that names no other template, and is the same for a hidden one."""
    if "admin" in identity.rights:
        return
    found = node.catalog.template(name)
    if found is None or found.removed or name in hidden_templates(node, identity):
        raise InvalidConfig(f"there is no template {name!r:.80}: ask an administrator to save it")
