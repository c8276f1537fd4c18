"""Sorts a file's rows by tenant, in bounded memory. Each tenant's rows keep their order."""

# pyright: reportPrivateUsage=false

from array import array
from collections.abc import Iterator
from datetime import datetime
from typing import IO

import msgspec

from pyesdb.transfer.cells import Numbers, Row
from pyesdb.transfer.export_format import Record
from pyesdb.transfer.spool import write_block
from pyesdb.transfer.tracking import POSITION_MAX

_BUFFER_BYTES = 32 << 20
_LENGTH_BYTES = 4


class SavedRow(msgspec.Struct, array_like=True):
    """A row that was checked and converted, so that it need not be parsed again."""

    position: int
    stream: str | None
    record: Record
    own_id: bool
    created: datetime | None
    version: str
    """As text, because a file's number may have more than 64 bits."""


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(SavedRow).decode


class Tenant:
    """A tenant's name in the file, and where its rows are saved."""

    def __init__(self, name: str, first_numbers: Numbers) -> None:
        self.name, self.first_numbers = name, first_numbers
        self.last_position: int | None = 0
        """None unless each row has a position, and the positions increase."""
        self.buffer = bytearray()
        self.offsets, self.sizes = array("q"), array("q")


class RowsByTenant:
    """Collects rows in a temporary file. Add all rows, flush, and then read them."""

    def __init__(self, file: IO[bytes]) -> None:
        self.tenants: dict[str, Tenant] = {}
        """The tenants by store id."""
        self.count = 0
        self._file = file
        self._buffered_bytes = 0

    def add(self, store_id: str, row: Row) -> Tenant:
        """Save a row, and return the tenant of the store's first row."""
        if (tenant := self.tenants.get(store_id)) is None:
            tenant = self.tenants[store_id] = Tenant(row.tenant or "", row.numbers)
        last, position = tenant.last_position, row.numbers.position or 0
        is_increasing = last is not None and last < position < POSITION_MAX
        tenant.last_position = position if is_increasing else None
        fields = row.stream, row.event._record, row.own_id, row.recorded, str(row.numbers.version)
        saved = _encode(SavedRow(tenant.last_position or 0, *fields))
        tenant.buffer += len(saved).to_bytes(_LENGTH_BYTES) + saved
        self.count += 1
        self._buffered_bytes += len(saved)
        if self._buffered_bytes > _BUFFER_BYTES:
            self.flush()
        return tenant

    def flush(self) -> None:
        """Write the buffered rows, as one block for each tenant."""
        for tenant in self.tenants.values():
            if tenant.buffer:
                tenant.offsets.append(write_block(self._file, tenant.buffer))
                tenant.sizes.append(len(tenant.buffer))
                tenant.buffer.clear()
        self._buffered_bytes = 0

    def read(self, tenant: Tenant) -> Iterator[tuple[SavedRow, int]]:
        """Yield a tenant's rows, each with its size in bytes."""
        for offset, block_size in zip(tenant.offsets, tenant.sizes, strict=True):
            self._file.seek(offset)
            remaining = block_size
            while remaining:
                size = int.from_bytes(self._file.read(_LENGTH_BYTES))
                remaining -= _LENGTH_BYTES + size
                yield _decode(self._file.read(size)), size
