"""The base of what commands print under --json, and the documents that several modules print.

Every other document is declared beside its command. `pyesdb schema` generates their schemas.
"""

from collections.abc import Iterable, Mapping
from datetime import datetime
from typing import Any, Literal

from msgspec import UNSET, UnsetType

import pyesdb
from pyesdb.model.views import View, view_of

type OptionalField[T] = T | UnsetType | None
"""A field that only some documents of a command have."""


class Document(View, forbid_unknown_fields=True):
    """One JSON object that a command prints."""


class Event(Document):
    """A recorded event. It has `data` if the content is JSON, and otherwise `data_base64`."""

    position: int
    stream: str
    version: int
    type: str
    id: str
    created: datetime
    time: datetime
    tags: tuple[str, ...]
    metadata: Mapping[str, Any]
    content_type: str
    data: Any = UNSET
    data_base64: OptionalField[str] = UNSET


class Serving(Document):
    """The address of a server that is ready."""

    url: str


class InitializedNode(Document):
    """The folder of a node. `written`: the files that this run created or changed."""

    name: str
    folder: str
    expires: datetime
    written: list[str]


class Snapshot(Document):
    """A snapshot. It has `data` if the content is JSON, and otherwise `data_base64`."""

    source: str
    stream: str
    version: int
    created: datetime
    metadata: Mapping[str, Any]
    data: Any = UNSET
    data_base64: OptionalField[str] = UNSET


class StoreState(Document):
    """The status of a store."""

    store: str
    status: pyesdb.StoreStatus


class Removed(Document):
    """A store that was removed. `purged`: it cannot be recovered.

    `erased`: no file of the database has its data. In a cluster, all nodes have confirmed that.
    `kept_by_backup`: a bucket may still have its data.
    """

    store: str
    removed: Literal[True]
    purged: bool
    erased: bool
    kept_by_backup: bool | UnsetType = UNSET


class Setting(Document):
    """The value of a setting, and the layer that it comes from."""

    value: Any
    origin: str


def to_settings(config: pyesdb.StoreConfig, names: Iterable[str]) -> dict[str, Setting]:
    """Return these settings of a store, each with its origin."""
    return {
        name: Setting(value=getattr(config, name), origin=config.origin(name)) for name in names
    }


class StoreSettings(Document, kw_only=True):
    """Settings of a store by name."""

    store: str
    data_dir: OptionalField[str] = UNSET
    settings: dict[str, Setting]
    template: OptionalField[str] = UNSET


@view_of(
    pyesdb.SubscriptionInfo, omit=["select"], subscription="name",
    first=["subscription", "position", "lag", "in_flight", "parked", "consumers", "deferred",
           "next_deferred", "oldest_unacked"],
)  # fmt: skip
class Subscription(Document):
    """The position and settings of a persistent subscription; `ack_timeout` in seconds."""

    settings: Mapping[str, Any]
