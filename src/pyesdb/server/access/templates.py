"""Hides a template from a client if only the stores of other clients use the template."""

from __future__ import annotations

from pyesdb.engine.node.node import Node
from pyesdb.model.errors import InvalidConfig
from pyesdb.server.access.rights import Identity


def hidden_templates(node: Node, identity: Identity) -> set[str | None]:
    """Return the templates that are used only by stores that the client cannot see."""
    visible: set[str | None] = set()
    hidden: set[str | None] = set()
    for record in node.catalog.records().values():
        (visible if identity.may_see(record.store_id) else hidden).add(record.template)
    return hidden - visible


def check_template(node: Node, identity: Identity, name: str) -> None:
    """Raise the same error for a missing and a hidden template, without naming any other."""
    if "admin" in identity.rights:
        return
    template = node.catalog.template(name)
    if template is None or template.removed or name in hidden_templates(node, identity):
        raise InvalidConfig(f"There is no template {name!r:.80}: ask an administrator to save it.")
