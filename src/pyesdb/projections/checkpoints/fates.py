"""What has become of the store that a checkpoint belongs to, by the audit log of its id.

A store's absence proves nothing: the worker may use the wrong database, or the tenant may have
moved. So rows are deleted only after the audit has recorded an erasure. This module has no I/O.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, Literal

import pyesdb
from pyesdb.projections.checkpoints.checkpoint import History

Fate = Literal["live", "trash", "purged", "expired", "unknown"]
"""The state of the stores that are, or continue, a checkpoint's history. The first match applies.

- "live": one exists, and may be frozen.
- "trash": one is in the trash.
- "purged": the newest was erased together with its backups.
- "expired": the newest was erased, and its backups were kept.
- "unknown": the audit has none, or the store was recovered under another id.
"""

_EPOCH = datetime.fromtimestamp(0, UTC)
_Key = tuple[int, datetime]
"""An incarnation and its time of creation. Two databases may use the same incarnation."""


@dataclass
class _Store:
    key: _Key
    continues: set[_Key]
    is_replacement: bool
    is_new_tenant: bool
    fate: Fate = "live"
    is_purging: bool = False
    """An old audit log records a purge only in StoreRemoved."""
    drops_rows: bool = False
    """Whether it was purged, or its expiry lets workers delete its rows."""


class StoreAudit:
    """The stores that have had one id, the oldest first."""

    def __init__(self, events: Iterable[pyesdb.RecordedEvent]) -> None:
        self._stores: dict[int, _Store] = {}
        for event in events:
            if event.stream.startswith("$store-"):
                self._apply(event, event.json())

    def _apply(self, event: pyesdb.RecordedEvent, data: Any) -> None:
        if event.type == "StoreCreated":
            self._add((event.position, event.created), data)
        elif event.type == "StoreRecovered" and "record" in data:  # from another id
            self._add(_to_key(data["incarnation"], data["record"]), data["record"])
        elif self._stores:
            incarnation = data.get("incarnation", next(reversed(self._stores)))
            if store := self._stores.get(incarnation):
                self._change(store, event.type, data)

    def _add(self, key: _Key, fields: Mapping[str, Any]) -> None:
        continues = {_to_key(item["incarnation"], item) for item in fields.get("continues", ())}
        self._stores.pop(key[0], None)
        is_new_tenant = bool(fields.get("is_new_tenant"))
        self._stores[key[0]] = _Store(key, continues, bool(fields.get("replace")), is_new_tenant)

    def _change(self, store: _Store, kind: str, data: Mapping[str, Any]) -> None:
        if kind == "StoreCreateFailed":
            del self._stores[store.key[0]]
        elif kind == "StoreRemoved":
            store.fate = "trash"
            store.is_purging = bool(data.get("purge"))
        elif kind == "StoreRecovered":  # a token may not see the other id, and then gets "live"
            store.fate = "unknown" if "as" in data else "live"
        elif kind == "StoreErased":
            store.fate = "purged" if data.get("purged") or store.is_purging else "expired"
            store.drops_rows = store.fate == "purged" or bool(data.get("drops_rows"))

    def drops_rows(self, history: History) -> bool:
        """Whether a worker deletes a checkpoint's rows.

        Rows that have outlasted an erasure go only if each later store is a new tenant, who would
        see them. A tenant that returns or has moved needs them.
        """
        if self.find_fate(history) not in ("purged", "expired"):
            return False
        erased = self._list_stores(history)[-1]
        stores = list(self._stores.values())
        later = stores[stores.index(erased) + 1 :]
        return erased.drops_rows or (bool(later) and all(store.is_new_tenant for store in later))

    def _list_stores(self, history: History) -> list[_Store]:
        key = _from_history(history)
        return [store for store in self._stores.values() if key in {store.key, *store.continues}]

    def find_fate(self, history: History) -> Fate:
        """Return the fate of a checkpoint with this history."""
        fates: list[Fate] = [store.fate for store in self._list_stores(history)]
        if "live" in fates:
            return "live"
        if "trash" in fates:
            return "trash"
        return fates[-1] if fates else "unknown"

    def is_set_back(self, history: History, current: History) -> bool:
        """Whether only restores with `replace` have led from one history to the current one."""
        key = _from_history(history)
        keys = [store.key for store in self._stores.values()]
        if key not in keys:
            return False
        later = list(self._stores.values())[keys.index(key) + 1 :]
        successor = next((store for store in later if store.key == _from_history(current)), None)
        if successor is None:
            return False
        if key in successor.continues:
            # in a cluster, a program may create an unrelated store while the id is absent
            later = [store for store in later if store.continues]
        return all(store.is_replacement for store in later)


def _to_key(incarnation: int, fields: Mapping[str, Any]) -> _Key:
    return incarnation, _EPOCH + timedelta(microseconds=fields["created"])


def _from_history(history: History) -> _Key:
    return history.incarnation, datetime.fromisoformat(history.created)
