"""A bucket: named objects that appear whole or not at all, in a cloud or in a directory."""

import os
import re
import shutil
from collections.abc import Generator, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import IO, Any, Protocol
from uuid import uuid4

from pyesdb.engine.sqlite import files
from pyesdb.engine.sqlite.errors import typed_errors
from pyesdb.model.continuous_backup import BucketAddress, parse_bucket_url
from pyesdb.model.error_text import private
from pyesdb.model.errors import AccessDenied, InvalidConfig, PyesdbError, Unavailable
from pyesdb.platform.files import CREATE_NEW, flush, publish, remove_file, replace_file

CHUNK_BYTES = 1 << 20
REQUEST_S = 120.0
"""The timeout of one request. No request carries much more than a pack."""
RETRY_S = 5.0
"""How long a request is retried. The next round tries again."""
_PART_BYTES = 16 << 20
_PARTS_MAX = 9000
_S3_KEYS = "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"


class DamagedObjectError(Exception):
    """An object is missing, or its content is invalid. The argument is the object's name."""


class Bucket(Protocol):
    """The objects below a prefix. Methods raise Unavailable, AccessDenied or InvalidConfig."""

    def names(self, folder: str) -> list[str]:
        """The full names of all objects below a folder."""
        ...

    def folders(self) -> list[str]:
        """List the top-level folders."""
        ...

    def read(self, name: str, size: int | None = None) -> Iterator[bytes]:
        """Yield an object's content, or its first `size` bytes. Raises DamagedObjectError."""
        ...

    def create(self, name: str, content: bytes) -> bool:
        """Store an object. Returns False if the name exists."""
        ...

    def upload(self, name: str, file: IO[bytes]) -> None:
        """Store a whole file, and replace any object of that name."""
        ...

    def delete(self, names: Sequence[str]) -> None:
        """Delete the named objects, ignoring any that are missing."""
        ...


def open_bucket(url: str, folder: str = "") -> Bucket:
    """Open a folder of the bucket at a URL, without a request. Raises InvalidConfig."""
    address = parse_bucket_url(url)
    if address.scheme == "file":
        return DirectoryBucket(Path(address.prefix, folder))
    return CloudBucket(address, folder)


class DirectoryBucket:
    """A `Bucket` in a directory. Unlike obstore's, this syncs, and it lists unfinished uploads."""

    def __init__(self, root: Path) -> None:
        self._root = root

    def _scan(self, folder: str) -> list[os.DirEntry[str]]:
        with typed_errors(self._root), suppress(FileNotFoundError):
            return list(os.scandir(self._root / folder))
        return []

    def names(self, folder: str) -> list[str]:
        """See `Bucket`."""
        names: list[str] = []
        for entry in self._scan(folder):
            name = f"{folder}/{entry.name}"
            names += self.names(name) if entry.is_dir() else [name]
        return names

    def folders(self) -> list[str]:
        """See `Bucket`."""
        return [entry.name for entry in self._scan("") if entry.is_dir()]

    def read(self, name: str, size: int | None = None) -> Iterator[bytes]:
        """See `Bucket`."""
        with typed_errors(self._root), suppress(FileNotFoundError):
            with (self._root / name).open("rb") as file:
                yield file.read(size or CHUNK_BYTES)
                while size is None and (chunk := file.read(CHUNK_BYTES)):
                    yield chunk
            return
        raise DamagedObjectError(name)

    def create(self, name: str, content: bytes) -> bool:
        """See `Bucket`."""
        with typed_errors(self._root), suppress(FileExistsError):
            with self._write_atomically(name, replace=False) as target:
                target.write(content)
            return True
        return False

    def upload(self, name: str, file: IO[bytes]) -> None:
        """See `Bucket`."""
        with typed_errors(self._root), self._write_atomically(name, replace=True) as target:
            file.seek(0)
            shutil.copyfileobj(file, target, CHUNK_BYTES)

    @contextmanager
    def _write_atomically(self, name: str, *, replace: bool) -> Generator[IO[bytes]]:
        path = self._root / name
        part = path.with_name(f"{path.name}.{uuid4().hex}.part")
        _make_folder(path.parent)
        try:
            with open(os.open(part, CREATE_NEW, 0o600), "wb") as file:
                yield file
                file.flush()
                flush(file.fileno())
            (replace_file if replace else publish)(part, path)
        finally:
            remove_file(part, missing_ok=True)
        files.sync(path.parent)

    def delete(self, names: Sequence[str]) -> None:
        """See `Bucket`."""
        paths = [self._root / name for name in names]
        with typed_errors(self._root):
            for path in paths:
                remove_file(path, missing_ok=True)
            for folder in {path.parent for path in paths}:
                files.sync(folder)


def _make_folder(folder: Path) -> None:
    if not folder.exists():
        _make_folder(folder.parent)
        folder.mkdir(mode=0o700, exist_ok=True)
        files.sync(folder.parent)


class CloudBucket:
    """A `Bucket` in S3, Google Cloud Storage or Azure."""

    def __init__(self, address: BucketAddress, folder: str) -> None:
        try:  # only here, because obstore hangs in a forked child
            from obstore import exceptions, store
        except ImportError:
            raise InvalidConfig(
                f'{address.scheme}:// needs more packages: pip install "pyesdb[backup]"'
            ) from None
        for name in _S3_KEYS if address.scheme == "s3" else ():
            if not os.environ.get(name, "").isprintable():
                raise InvalidConfig(f"{name} has a line break or a control character. Remove it.")
        self._errors = exceptions
        self._label = "The bucket" + private(f" {address.scheme}://{address.bucket}")
        kinds: dict[str, Any] = {"s3": store.S3Store, "gs": store.GCSStore, "az": store.AzureStore}
        with self._translate_errors():
            self._store: Any = kinds[address.scheme](
                address.bucket,
                prefix=f"{address.prefix}/{folder}".strip("/") or None,
                config=address.options,
                # Allowing HTTP affects only an explicitly configured http:// endpoint.
                client_options={"allow_http": True, "timeout": timedelta(seconds=REQUEST_S)},
                retry_config={"max_retries": 3, "retry_timeout": timedelta(seconds=RETRY_S)},
            )

    @contextmanager
    def _translate_errors(self) -> Generator[None]:
        try:
            yield
        except (self._errors.BaseError, OSError, ValueError) as error:
            raise self._translate(error) from None
        except BaseException as error:  # a panic of the library would end the shipper's thread
            if type(error).__name__ != "PanicException":
                raise
            raise InvalidConfig(
                self._label + " has an invalid endpoint, region or credential. Check them for "
                "spaces and line breaks."
            ) from None

    def _translate(self, error: Exception) -> PyesdbError:
        """Convert to a PyESDB error with only status and code: responses may quote secrets."""
        details = str(error)
        status = re.search(r"status(?: code)?: ([0-9]{3})", details)
        code = re.search(r"<Code>(\w+)</Code>", details)
        reason = " ".join(match[1] for match in (status, code) if match)
        denials = self._errors.PermissionDeniedError, self._errors.UnauthenticatedError
        if isinstance(error, denials) or (status and status[1] in ("401", "403")):
            return AccessDenied(
                self._label + f" denies access ({reason}). Check the credentials, and their rights "
                "to list, read, write and delete."
            )
        if code and code[1] == "NoSuchBucket":
            return Unavailable(
                self._label + f" does not exist ({reason}). Check the URL, or create the bucket."
            )
        if reason:
            return Unavailable(self._label + f" refuses a request ({reason}).")
        return Unavailable(
            self._label + " is unreachable. Check its endpoint, its region and the credentials."
        )

    def names(self, folder: str) -> list[str]:
        """See `Bucket`."""
        with self._translate_errors():
            return [
                row["path"] for page in self._store.list(folder, chunk_size=1000) for row in page
            ]

    def folders(self) -> list[str]:
        """See `Bucket`."""
        with self._translate_errors():
            return list(self._store.list_with_delimiter()["common_prefixes"])

    def read(self, name: str, size: int | None = None) -> Iterator[bytes]:
        """See `Bucket`. It reads in ranges, because the timeout covers a whole response."""
        with self._translate_errors(), suppress(FileNotFoundError):
            total = self._store.head(name)["size"]
            total = total if size is None else min(size, total)
            for start in range(0, total, _PART_BYTES):
                end = min(total, start + _PART_BYTES)
                yield bytes(self._store.get_range(name, start=start, end=end))
            return
        raise DamagedObjectError(name)

    def create(self, name: str, content: bytes) -> bool:
        """See `Bucket`."""
        with self._translate_errors(), suppress(self._errors.AlreadyExistsError):
            self._store.put(name, content, mode="create")
            return True
        return False

    def upload(self, name: str, file: IO[bytes]) -> None:
        """See `Bucket`."""
        part_bytes = max(_PART_BYTES, file.seek(0, os.SEEK_END) // _PARTS_MAX)
        file.seek(0)
        with self._translate_errors():
            self._store.put(name, file, chunk_size=part_bytes, max_concurrency=2)

    def delete(self, names: Sequence[str]) -> None:
        """See `Bucket`."""
        with self._translate_errors():
            try:
                self._store.delete(list(names))
            except FileNotFoundError:  # only S3 deletes a missing object without an error
                for name in names:
                    with suppress(FileNotFoundError):
                        self._store.delete(name)
