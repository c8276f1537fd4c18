"""The results of continuous backup, and the address of its bucket."""

import re
from collections.abc import Iterable
from datetime import datetime
from typing import Any
from urllib.parse import parse_qsl, unquote, urlsplit

import msgspec

from pyesdb.model.errors import InvalidConfig, RequestError
from pyesdb.model.names import check_target
from pyesdb.platform.files import url_to_path

ROUND_S, WINDOW_S = 10.0, 7 * 86_400.0
_LATE_S = 300.0
"""Warn only above this lag. A smaller lag is normal in a cluster, or while a base is uploaded."""
SET_BACK_EFFECTS = (
    "The subscriptions go back with the store, so consumers repeat what they have handled since "
    "the backup. Events that were deleted since then return, unless they were erased."
)
"""Shown before a set-back is confirmed."""
ERASURES = "erasures"
"""The field of StoreCreated that has the `ErasureCounts`."""
Undo = bool | tuple[str, ...]
"""Whether a restore undoes all later erasures, or else the streams whose erasure it undoes."""
_OPTIONS = {"s3": ("endpoint", "region"), "az": ("endpoint", "account_name"), "gs": (), "file": ()}


class BackupStatus(msgspec.Struct, frozen=True):
    """The state of continuous backup in a directory, or on all nodes of a cluster."""

    url: str = ""
    """The address of the bucket; "" if continuous backup is off."""
    running: bool = False
    """Whether a shipper runs."""
    lag: float = 0.0
    """The age in seconds of the oldest change that may be missing in the bucket."""
    waiting: int = 0
    """The number of stores with changes that the last round has not shipped."""
    error: str = ""
    """Why shipping fails; "" if it works."""
    folder: str = ""
    """The database's id in the bucket, if `take_back` has changed it."""
    overdue: bool = False
    """Whether a change has waited longer than both a day and twice the usual interval of rounds."""
    notices: tuple[str, ...] = ()
    """Warnings that apply although shipping works, such as a window that is about to shrink."""
    copied: bool = False
    """Whether the directory is a copy that has never shipped. `error` then says so."""

    @property
    def warning(self) -> tuple[str, str] | None:
        """The current problem, and its cause or remedy. None if shipping works, or is off."""
        if self.error:
            return "Continuous backup fails.", self.error
        if self.url and not self.running:
            remedy = (
                "Run `pyesdb serve --backup-to URL` or `pyesdb backup ship URL`. To turn the "
                "backup off, run `pyesdb backup stop`."
            )
            return "Continuous backup has no running shipper.", remedy
        if self.lag > _LATE_S:
            return "Continuous backup is late.", "Check the log, and the connection to the bucket."
        return None


class BackupWindow(msgspec.Struct, frozen=True):
    """The times to which a store can be restored: from `since` on, except inside `gaps`."""

    store_id: str
    incarnation: int
    since: datetime | None
    """None until the store's first base is in the bucket."""
    until: datetime | None
    """The time of the last change in the bucket. A later time restores the same state."""
    gaps: tuple[tuple[datetime, datetime], ...] = ()
    removed: datetime | None = None
    encrypted: bool = False
    problem: str = ""
    """Why changes after `until` may be missing."""
    gap_before: tuple[datetime, datetime] | None = None
    """If the id had an earlier store, as after a set-back: the gap from its removal to `since`."""


class ErasureCounts(msgspec.Struct, frozen=True):
    """How many streams and events of a backup were erased after the backup's time."""

    repeated: int = 0
    """The restore has erased these again."""
    undone: int = 0
    """These have returned, because of `undo_erasures`."""

    def describe(self) -> str:
        """Return a sentence for a summary; "" if nothing was erased."""
        if not (self.repeated or self.undone):
            return ""
        counts = f"{self.repeated:,} repeated, {self.undone:,} undone"
        return f"Later erasures of streams and events: {counts}."


def check_undo(value: object) -> Undo:
    """Validate the argument `undo_erasures`. Raises RequestError."""
    if isinstance(value, bool):
        return value
    if isinstance(value, (str, bytes)) or not isinstance(value, Iterable):
        raise RequestError("The argument undo_erasures must be a bool, or a list of stream names.")
    return tuple(map(check_target, value)) or False


class RestoredStore(msgspec.Struct, frozen=True):
    """A store that was rebuilt from a bucket."""

    store_id: str
    reached: datetime | None
    """The time of the last restored change, or of the base. None for a resent request."""
    warnings: tuple[str, ...] = ()
    erasures: ErasureCounts = ErasureCounts()
    """Only for the restore of a single store: the later erasures that it has kept or undone."""


class PlannedStore(msgspec.Struct, frozen=True):
    """A store that a restore would create."""

    store_id: str
    reached: datetime
    """The time to which the store would be restored."""
    bytes: int
    """The bytes that the restore would read. A restore to an earlier time may read fewer."""
    warnings: tuple[str, ...] = ()
    undone: int | None = None
    """With `replace`: how many events of the present store the backup lacks, if that is known."""
    settings: dict[str, tuple[Any, Any]] = {}
    """With `replace`: the settings that change, each with its present and its restored value."""
    erasures: ErasureCounts = ErasureCounts()
    """With `replace`: the later erasures that the restore would keep or undo."""


class BucketAddress(msgspec.Struct, frozen=True):
    """A parsed bucket URL. For `file://`, `prefix` is the directory."""

    scheme: str
    bucket: str
    prefix: str
    options: dict[str, str]


def is_bucket_url(text: str) -> bool:
    """True if the text begins with a bucket URL scheme."""
    scheme, separator, _ = text.partition("://")
    return bool(separator) and scheme in _OPTIONS


def parse_bucket_url(url: object) -> BucketAddress:
    """Parse a bucket URL. Raises InvalidConfig, which omits the URL to protect secrets."""
    if not isinstance(url, str) or not is_bucket_url(url):
        raise InvalidConfig("The URL of a bucket must begin with s3://, gs://, az:// or file://.")
    try:
        parts = urlsplit(url)
    except ValueError:
        raise InvalidConfig("The URL of the bucket is invalid.") from None
    options, path = dict(parse_qsl(parts.query, keep_blank_values=True)), unquote(parts.path)
    _check_options(parts.scheme, options)
    if parts.fragment or not path.isprintable():
        raise InvalidConfig("The URL of a bucket must not contain # or control characters.")
    if parts.scheme == "file":
        if parts.netloc or not path.strip("/"):
            raise InvalidConfig("A file URL needs an absolute path, as in file:///mnt/backups.")
        return BucketAddress("file", "", url_to_path(path), options)
    if not re.fullmatch(r"[A-Za-z0-9][\w.-]*", parts.netloc):
        raise InvalidConfig(
            "The URL must name a bucket, as in s3://bucket/prefix. Credentials belong in the "
            "environment."
        )
    prefix = path.strip("/")
    if prefix and {"", ".", ".."}.intersection(prefix.split("/")):
        raise InvalidConfig("The prefix in the URL of a bucket has an empty or relative part.")
    return BucketAddress(parts.scheme, parts.netloc, prefix, options)


def _check_options(scheme: str, options: dict[str, str]) -> None:
    if options.keys() - _OPTIONS[scheme] or not all(options.values()):
        names = " and ".join(f"{name}=" for name in _OPTIONS[scheme])
        raise InvalidConfig(
            f"A URL with {scheme}:// takes {f'only {names}' if names else 'no options'}. "
            "Credentials belong in the environment."
        )
    for name in "region", "account_name":
        if not re.fullmatch(r"[^?=/;,]*", options.get(name, "")):
            raise InvalidConfig(f"The URL's {name} is not a name. Separate the options with &.")
    if "endpoint" in options and not re.fullmatch(r"https?://[^@?=\s]+", options["endpoint"]):
        raise InvalidConfig(
            "The endpoint must be an http:// or https:// URL without credentials. Separate the "
            "options with &."
        )
