"""The life of stores, as the manual describes it. This module knows nothing of PyESDB.

A seeded test makes each call on a database and on a `StoreModel`, and compares what it then reads.
An event is any hashable value. If a test erases events, each of them must be unique.
If a kill or a lost disk leaves several outcomes, the test keeps a `deepcopy` of the model for each.
"""

from collections import defaultdict
from collections.abc import Callable, Hashable
from copy import deepcopy
from dataclasses import dataclass, field
from typing import Any, NamedTuple

Settings = dict[str, Any]


class RefusedError(Exception):
    """The database must refuse the call with this code and these fields, and change nothing."""

    def __init__(self, code: str, **fields: Any) -> None:
        super().__init__(code)
        self.answer = {"error": code, **fields}


@dataclass(eq=False)
class Store[E]:
    """One incarnation. It stays the same object in the trash, and after a recovery."""

    id: str
    template: str | None = None
    settings: Settings = field(default_factory=dict)
    history: list[E] = field(default_factory=list)
    """Its events as they were appended, including the erased ones."""
    is_frozen: bool = False


class Backup[E](NamedTuple):
    """A backup file, or a time in a bucket."""

    store: Store[E]
    inherited: Settings
    """The values of the store's template at that time."""


@dataclass
class Erasures[E]:
    """The erasures of one id. They apply to all its stores, so no restore undoes them."""

    redacted: set[E] = field(default_factory=set)
    deleted: set[E] = field(default_factory=set)
    unscavenged: set[E] = field(default_factory=set)
    """The erased events that may stay hidden in the store's files until the next scavenge."""

    @property
    def gone(self) -> set[E]:
        """The events that no file of the live store may have."""
        return (self.redacted | self.deleted) - self.unscavenged

    def redact(self, events: set[E]) -> None:
        self.redacted |= events
        self.unscavenged |= events

    def delete(self, events: set[E]) -> None:
        self.unscavenged |= events - self.gone
        self.deleted |= events

    def erase_person(self, *, redacted: set[E], deleted: set[E]) -> None:
        """It needs no scavenge."""
        self.redacted |= redacted
        self.unscavenged -= redacted
        self.deleted |= deleted

    def scavenge(self) -> None:
        self.unscavenged.clear()


class StoreModel[E: Hashable]:
    """The stores of one database."""

    def __init__(self) -> None:
        self.live: dict[str, Store[E]] = {}
        self.trash: list[Store[E]] = []
        """The oldest removal comes first."""
        self.removed_ids: set[str] = set()
        self.appended = defaultdict[str, set[E]](set)
        """By id: all events since its last purge, also if a restore has undone them."""
        self.erasures = defaultdict[str, Erasures[E]](Erasures)
        self.copies = defaultdict[str, list[str]](list)
        """By id: the other ids under which its stores were restored or recovered."""
        self.templates: dict[str, Settings] = {}
        self._last_templates: dict[str | None, Settings] = {}
        """Stores keep the values of a removed template."""
        self._handles: dict[tuple[Hashable, str], Store[E]] = {}

    # -- using a store

    def get(self, store_id: str, holder: Hashable = None) -> Store[E]:
        """A `holder` is a process that keeps its handle, which stays bound to one incarnation."""
        store = self.live.get(store_id)
        if self._handles.get((holder, store_id), store) is not store:
            raise RefusedError("store_removed")
        if store is None:
            raise RefusedError("store_not_found")
        if holder is not None:
            self._handles[holder, store_id] = store
        return store

    def append(self, store_id: str, events: list[E], holder: Hashable = None) -> int:
        """Return the index of the last event."""
        store = self.get(store_id, holder)
        if store.is_frozen:
            raise RefusedError("store_frozen")
        limit, _ = self.find_setting(store, "max_events")
        if limit is not None and len(store.history) + len(events) > limit:
            raise RefusedError("limit_exceeded")
        store.history += events
        self.appended[store_id].update(events)
        return len(store.history) - 1

    def read(self, store_id: str, redact: Callable[[E], E]) -> list[E]:
        """Return the visible events. `redact` returns what a redaction leaves of an event."""
        erasures = self.erasures[store_id]
        return [
            redact(event) if event in erasures.redacted else event
            for event in self.get(store_id).history
            if event not in erasures.deleted
        ]

    # -- settings

    def find_setting(self, store: Store[E], name: str) -> tuple[Any, str]:
        """Return the value and its origin."""
        if name in store.settings:
            return store.settings[name], "store"
        if name in self._inherited(store):
            return self._inherited(store)[name], "template"
        return None, "default"

    def update(self, store_id: str, name: str, value: Any) -> Any:
        """None removes the store's own value. Return the value that then applies."""
        store = self.get(store_id)
        if value is None:
            store.settings.pop(name, None)
        else:
            store.settings[name] = value
        return self.find_setting(store, name)[0]

    def set_frozen(self, store_id: str, is_frozen: bool) -> None:
        self.get(store_id).is_frozen = is_frozen

    def save_template(self, name: str, settings: Settings) -> None:
        self.templates[name] = settings
        self._last_templates[name] = settings

    def remove_template(self, name: str) -> None:
        if self.templates.pop(name, None) is None:
            raise RefusedError("invalid_config")

    def _inherited(self, store: Store[E]) -> Settings:
        return self._last_templates.get(store.template, {})

    # -- stores come and go

    def create(self, store_id: str, template: str | None = None, **settings: Any) -> str:
        if template is not None and template not in self.templates:
            raise RefusedError("invalid_config")
        return self._add(Store(store_id, template, settings), store_id)

    def remove(self, store_id: str) -> None:
        store = self.get(store_id)
        del self.live[store_id]
        self.removed_ids.add(store_id)
        if self.find_setting(store, "trash_keep")[0] != 0:
            self.trash.append(store)

    def recover(self, store_id: str, as_: str | None = None) -> str:
        """Take the id's most recently removed store out of the trash."""
        trashed = self.list_trash(store_id)
        target_id = as_ or store_id
        if not trashed:
            exists = store_id in self.live or target_id in self.live
            raise RefusedError("store_already_exists" if exists else "store_not_found")
        self._add(trashed[-1], target_id)
        self.trash.remove(trashed[-1])
        return target_id

    def purge(self, store_id: str, *, with_copies: bool = False) -> None:
        """Erase all stores of the id. A purge can be repeated."""
        if store_id in self.live or store_id not in self.removed_ids:
            self.remove(store_id)
        self.trash = [store for store in self.trash if store.id != store_id]
        self.appended.pop(store_id, None)
        self.erasures.pop(store_id, None)
        copy_ids = self.copies.pop(store_id, [])
        if with_copies:
            for copy_id in copy_ids:
                self.purge(copy_id, with_copies=True)

    def list_trash(self, store_id: str) -> list[Store[E]]:
        return [store for store in self.trash if store.id == store_id]

    def _add(self, store: Store[E], store_id: str) -> str:
        """Under another id, the store is a copy. It has the erasures so far, but no later ones."""
        if store_id in self.live:
            raise RefusedError("store_already_exists")
        if store_id != store.id:
            self.copies[store.id].append(store_id)
            self.erasures[store_id] = deepcopy(self.erasures[store.id])
            store.id = store_id
        self.live[store_id] = store
        return store_id

    # -- backups

    def back_up(self, store_id: str) -> Backup[E]:
        store = self.get(store_id)
        return Backup(deepcopy(store), self._inherited(store))

    def restore(self, backup: Backup[E], as_: str | None = None) -> None:
        """If the template has changed since, the store gets the earlier values as its own."""
        store = deepcopy(backup.store)
        if self.templates.get(store.template) != backup.inherited:
            store.template = None
            store.settings = backup.inherited | store.settings
        self._add(store, as_ or store.id)

    def set_back(self, backup: Backup[E]) -> None:
        """The replaced store goes to the trash."""
        self.remove(backup.store.id)
        self.restore(backup)

    # -- restarts and disasters

    def restart(self, holder: Hashable) -> None:
        """A process opens the database again, and so loses its handles."""
        self._handles = {key: store for key, store in self._handles.items() if key[0] != holder}

    def after_lost_disk(self, shipped: StoreModel[E]) -> StoreModel[E]:
        """Return the database that a new disk gets from the bucket, which has no trash."""
        restored = deepcopy(shipped)
        restored.trash.clear()
        restored.appended = deepcopy(self.appended)
        return restored
