"""One example of each operation of `Database`: in Python, on the command line and over HTTP.

The contract runs them, and so do the tests of tenants, of --json, of --url and
of all routes. In this order, they all succeed on a new database.
"""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple


class Example(NamedTuple):
    """In its texts, ID stands for the id of the first store, and STORE for `store`."""

    method: str
    command: str
    route: str
    http: dict[str, Any] | None = None
    """The arguments of `httpx.Client.stream`."""
    call: Callable[[Any, str, Path], Any] = lambda method, store, _: method(store)
    """Calls the bound method, with a store's id and a folder for files."""
    store: str = "ID"

    def run(self, db: Any, store_id: str, folder: Path) -> Any:
        return self.call(getattr(db, self.method), store_id, folder)

    def fill(self, text: str, first_id: str) -> str:
        return text.replace("STORE", self.store).replace("ID", first_id)


def _without_store(method: Any, *_: object) -> Any:
    return method()


_NAME = {"params": {"name": "ID-name"}}
_REMOVE = Example("remove_store", "store remove STORE", "delete_store", store="ID-copy")
EXAMPLES = (
    Example("create_store", "store create STORE", "create_store", {"json": {"description": "ID"}}),
    Example("get_store_status", "store status STORE", "get_store"),
    Example("get_store_config", "store config STORE", "get_store"),
    Example("store_stats", "store stats STORE", "get_stats"),
    Example(
        "update_store", "store update STORE --tags eu", "update_store", {"json": {"tags": ["ID"]}},
        lambda update, store, _: update(store, tags=["eu"]),
    ),
    Example(
        "backup_store", "store backup STORE {file}", "download_backup",
        call=lambda back_up, store, folder: back_up(store, folder / "example.backup"),
    ),
    Example(
        "restore_backup", "store restore {file} --as STORE", "restore_backup", store="ID-restored",
        call=lambda restore, store, folder: restore(next(folder.glob("*backup")), as_=store),
    ),
    Example(
        "copy_store", "store copy STORE ID-copy", "copy_store", {"json": {"to": "ID-copy"}},
        lambda copy, store, _: copy(store, f"{store}-copy"),
    ),
    _REMOVE,
    Example(
        "list_stores", "store list", "list_stores", {"params": {"figures": "true"}}, _without_store
    ),
    Example("trash", "store trash", "list_trash", call=_without_store),
    Example(
        "audit", "audit --store STORE", "read_audit", {"params": {"limit": 1000}},
        lambda audit, store, _: list(audit(store_id=store)),
    ),
    Example(
        "save_template", "store template save ID-name --max-events 9", "save_template",
        {**_NAME, "json": {"max_events": 9}},
    ),
    Example("templates", "store template list", "list_templates", call=_without_store),
    Example("recover_store", "store recover STORE", "recover_store", store="ID-copy"),
    _REMOVE,
    Example("erase_from_trash", "store erase STORE --yes", "erase_from_trash", store="ID-copy"),
    Example("freeze_store", "store freeze STORE", "freeze_store"),
    Example("thaw_store", "store thaw STORE", "thaw_store"),
    Example("remove_template", "store template remove ID-name", "delete_template", _NAME),
)  # fmt: skip


def command_lines(first_id: str, file: str) -> list[str]:
    return [each.fill(each.command, first_id).replace("{file}", file) for each in EXAMPLES]


def http_requests(first_id: str) -> dict[str, dict[str, Any]]:
    """The arguments by route. Their `store` is the id in the path."""
    return {
        each.route: json.loads(
            each.fill(json.dumps({"store": "STORE", **(each.http or {})}), first_id)
        )
        for each in EXAMPLES
    }
