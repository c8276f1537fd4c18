"""Two releases of an application, the second of which has renamed an event type."""

from dataclasses import dataclass
from typing import Any

import pytest

from pyesdb import EventTypes, NewEvent
from pyesdb.model import commands as c
from pyesdb.model.refusals import not_upgraded_error
from tests.support.worker.harness import Harness, result_of


@dataclass
class Issued:
    pass


@dataclass
class Paid:
    pass


def release(
    rig: Harness, *names: str, selected: Any = Issued, name: str = "mails", **options: Any
) -> Any:
    """A worker that knows these names of `Issued`."""
    types = EventTypes()
    for type_name in names:
        types.add(Issued, name=type_name)
    types.add(Paid)
    worker = rig.worker(types=types)
    worker.consumer(name, selected, **options)(rig.note)
    return worker


def append(store: Any, types: str, stream: str = "s") -> None:
    store.append(stream, [NewEvent(name) for name in types.split()])


def skip(rig: Harness, *store_ids: str) -> Any:
    """Let the old release pass position 2 of new stores, and return the new release."""
    for store_id in store_ids:
        append(rig.db.create_store(store_id), "Old New Old")
    result_of(release(rig, "Old").run_until_idle())
    return release(rig, "New", "Old")


def names(store: Any) -> list[str]:
    return [info.name for info in store.subscriptions()]


def refuse_version_7(patch: pytest.MonkeyPatch) -> None:
    """Refuse the commands of a deploy, as a cluster does that is not upgraded."""
    build = c.with_digest

    def build_or_refuse(kind: Any, *arguments: Any, **fields: Any) -> Any:
        if kind in (c.QueueSkipped, c.RetireSubscription):
            raise not_upgraded_error(7, 6)
        return build(kind, *arguments, **fields)

    patch.setattr(c, "with_digest", build_or_refuse)
