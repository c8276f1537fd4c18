"""Changes of existing stores: settings, freeze and thaw, templates.

A change is first appended to `$system`. Open stores then apply it, and record it in their own logs.
A closed store applies it before its next command.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

from pyesdb.config import settings as table
from pyesdb.engine.node import reconcile
from pyesdb.engine.node.catalog import catalog as c
from pyesdb.engine.node.cluster.replication import Replication
from pyesdb.engine.node.lifecycle.handlers import Handler, RequestContext, RequestEvent
from pyesdb.engine.node.lifecycle.listing import get_record
from pyesdb.engine.node.node import Node
from pyesdb.engine.node.replicas import files as replica_files
from pyesdb.model.calls import administration as a
from pyesdb.model.config import StoreConfig
from pyesdb.model.error_text import advice
from pyesdb.model.errors import InvalidConfig, RequestError, StoreNotFound, StoreRemoved
from pyesdb.model.names import SYSTEM


def update_store(context: RequestContext, request: a.UpdateStore) -> StoreConfig:
    """Change settings of a store, or its template; None resets a setting to the layer below.

    On return, the change is in the store's own log. A sleeping store records it with its next
    command. Raises StoreNotFound, InvalidConfig.
    """
    node, settings = context.node, dict(request.settings)
    template_update = {"template": settings.pop("template")} if "template" in settings else {}
    check_template(node, template_update.get("template"))
    check_cluster_settings(node, settings, template_update.get("template"))

    def change(record: c.Record) -> tuple[str, c.NewData] | None:
        changed = {k: v for k, v in settings.items() if record.settings.get(k) != v}
        template = {k: v for k, v in template_update.items() if record.template != v}
        return (c.UPDATED, {"settings": changed, **template}) if changed or template else None

    return node.config_of(_change_store(node, request.store_id, change))


def set_frozen(context: RequestContext, request: a.SetFrozen) -> None:
    """Freeze or thaw a store. Idempotent. Raises StoreNotFound."""

    def change(record: c.Record) -> tuple[str, c.NewData] | None:
        if record.frozen == request.frozen:
            return None
        return (c.FROZEN if request.frozen else c.THAWED), {"incarnation": record.incarnation}

    _change_store(context.node, request.store_id, change)


def _resume_change(node: Node, _: object, event: RequestEvent) -> None:
    """Record a change in the store's own log, because the catalogs of other nodes may lag."""
    record = node.catalog.get(event.store_id) if node.replication else None
    if record and record.ready and record.incarnation <= event.position:  # the id was not reused
        replica_files.check_here(node, record)
        with suppress(StoreNotFound, StoreRemoved):  # the store was removed meanwhile
            apply_to_store(node, event.store_id)


def _resume_update(node: Node, request: a.UpdateStore, event: RequestEvent) -> StoreConfig:
    _resume_change(node, request, event)
    return node.config_of(get_record(node, request.store_id))


def _change_store(
    node: Node, store_id: str, change: Callable[[c.Record], tuple[str, c.NewData] | None]
) -> c.Record:
    """Append the event that `change` returns for the record, and apply it to the store."""
    if store_id == SYSTEM:
        raise RequestError("Store '$system' is the catalog: its settings are fixed.")

    def read() -> c.Record:
        record = get_record(node, store_id)
        replica_files.check_here(node, record)
        return record

    if kind := c.append_change(node.system, c.store_stream(store_id), read, change):
        reconcile.hook(f"noted {kind}")
    return apply_to_store(node, store_id)


def apply_to_store(node: Node, store_id: str) -> c.Record:
    """Write the catalog's settings and freeze state to a store; return its catalog record."""
    runtime = node.runtime(store_id)
    if not node.apply_record(runtime, record := get_record(node, store_id)):
        runtime.barrier()
    return record


def save_template(context: RequestContext, request: a.SaveTemplate) -> None:
    """Save a template, and apply it to the stores that use it. Names follow the rules for ids.

    The open stores of this process apply the new settings before this returns, and all other stores
    before their next command. Raises InvalidConfig.
    """
    node, name, settings = context.node, request.name, request.settings
    check_cluster_settings(node, settings)

    def change(template: c.Template | None) -> tuple[str, c.NewData] | None:
        if template is not None and not template.removed and template.settings == settings:
            return None
        return c.TEMPLATE_SAVED, {"settings": settings}

    _change_template(node, name, change)
    node.refresh()


def remove_template(context: RequestContext, request: a.RemoveTemplate) -> None:
    """Remove a template; its stores keep their settings. Raises InvalidConfig for unknown names."""
    node, name = context.node, request.name

    def change(template: c.Template | None) -> tuple[str, c.NewData]:
        if template is None or template.removed:
            names = ", ".join(sorted(t.name for t in node.catalog.templates())) or "none"
            raise InvalidConfig(f"There is no template {name!r}: the templates are {names}")
        return c.TEMPLATE_REMOVED, {}

    _change_template(node, name, change)


def check_cluster_settings(
    node: Node, settings: Mapping[str, Any], template: str | None = None
) -> None:
    """Raise InvalidConfig if this database cannot support `settings` combined with `template`."""
    template_record = node.catalog.template(template) if template else None
    inherited = template_record.settings if template_record else {}
    for name in table.CLUSTER_ONLY:
        value = settings.get(name) or inherited.get(name, settings.get(name))
        if value is not None:
            check_cluster_setting(node.replication, name, value)
    if node.replication is not None and settings.get("durability") == "os":
        raise InvalidConfig(
            'A cluster has no durability "os": it acknowledges events only after a majority of '
            "the nodes has them on disk. Nothing was changed. Omit the setting."
        )


def list_unsupported(node: Node) -> tuple[str, ...]:
    """The settings that this database's catalog must not store."""
    if node.replication is None:
        return table.CLUSTER_ONLY
    return ()


def check_cluster_setting(
    replication: Replication | None, name: str, value: Any, origin: str = ""
) -> None:
    """Raise InvalidConfig outside a cluster, or if the cluster has too few nodes for the value."""
    where = f"{origin}: " if origin else ""
    if replication is None:
        raise InvalidConfig(
            f"{where}the {name} setting applies only to clusters, and this database is not in a "
            "cluster: each store has one replica. Nothing was changed. Omit the setting."
        )
    if name == "replicas" and value > replication.replicas_max:
        raise InvalidConfig(
            f"{where}replicas={value} needs {value} nodes that are not drained, and this cluster "
            f"has {replication.replicas_max}. Nothing was changed. Add nodes or use fewer replicas."
        )


def check_template(node: Node, name: str | None) -> None:
    """Raise InvalidConfig if a template does not exist."""
    if name is None:
        return
    names = sorted(template.name for template in node.catalog.templates())
    if name not in names:
        raise InvalidConfig(
            f"There is no template {name!r:.80}"
            + advice(": save_template() creates one", "save_template")
            + (f", the templates are {', '.join(names)}" if names else "")
        )


def _change_template(
    node: Node, name: str, change: Callable[[c.Template | None], tuple[str, c.NewData] | None]
) -> None:
    stream = c.template_stream(name)
    if kind := c.append_change(node.system, stream, lambda: node.catalog.template(name), change):
        reconcile.hook(f"noted {kind}")


HANDLERS = (
    Handler(a.UpdateStore, update_store, _resume_update),
    Handler(a.SetFrozen, set_frozen, _resume_change),
    Handler(a.SaveTemplate, save_template),
    Handler(a.RemoveTemplate, remove_template),
)
