"""The encrypted batches of a cluster's logs, and the periods that a stuck node saves."""

from pathlib import Path

import pytest
from msgspec.structs import replace

import pyesdb
from pyesdb import NewEvent, StoreFailed
from pyesdb.engine.log.encoding import PLAIN, EncryptingCodec, ends_period
from pyesdb.engine.node.cluster.saved_periods import SavedPeriod, SavedPeriods
from pyesdb.engine.store.offline.commit import last_state
from pyesdb.engine.store.writing.applier import Applier
from pyesdb.model.commands import Barrier, Close, Command, catalog_command, with_digest
from pyesdb.model.keys import Key

pytestmark = pytest.mark.encryption

KEY = Key(b"k" * 32)
CLOSE: list[Command] = [catalog_command(Close, ("", 0), 0, "")]
BATCH: list[Command] = [replace(with_digest(Barrier, b"id of this batch"), expires=1 << 62)]


def test_a_batch_is_read_only_with_its_key_and_by_its_store() -> None:
    codec = EncryptingCodec(KEY, 7)
    body = codec.encode(BATCH)
    assert codec.decode(body) == BATCH
    assert BATCH[0].id not in body
    assert body != codec.encode(BATCH)
    for other in EncryptingCodec(KEY, 8), EncryptingCodec(Key(b"o" * 32), 7):
        with pytest.raises(StoreFailed, match="cannot be decrypted"):
            other.decode(body)
    for damaged in body[:2], body[:9], body[:-1], body + b"x":
        with pytest.raises(StoreFailed, match="cannot be decrypted"):
            codec.decode(damaged)


def test_only_a_close_entry_is_unencrypted() -> None:
    codec = EncryptingCodec(KEY, 7)
    assert ends_period(codec.encode(CLOSE))
    assert not ends_period(codec.encode(BATCH))
    assert not ends_period(PLAIN.encode(BATCH))
    assert codec.decode(PLAIN.encode(CLOSE)) == CLOSE
    for commands in BATCH, [*BATCH, *CLOSE]:
        with pytest.raises(StoreFailed, match="not encrypted"):
            codec.decode(PLAIN.encode(commands))


class Replica:
    """A closed store file, and the saved periods beside it."""

    def __init__(self, base: Path) -> None:
        with pyesdb.open(base) as db:
            db.store("default").append("s", NewEvent("E"))
        self.path, self.saved = base / "stores" / "default" / "store.db", SavedPeriods(base)
        state = last_state(self.path, None)
        self.entry, self.clock = state.seq, state.clock

    def save(self, after: int, *times: int) -> None:
        """Save a period. `after` and `times` are relative to the replica's last entry."""
        period = SavedPeriod(1, self.entry + after, self.entry + after + len(times))
        batches = [(self.clock + time, PLAIN.encode(BATCH)) for time in times]
        self.saved.add(period, batches, lambda: True)

    def apply(self) -> int:
        """Return how many entries the replica has got."""
        self.saved.apply(1, Applier(self.path, "os"), self.path, PLAIN)
        return last_state(self.path, None).seq - self.entry


@pytest.fixture
def replica(data_dir: Path) -> Replica:
    return Replica(data_dir)


def test_saved_periods_are_applied_in_order_up_to_a_gap(replica: Replica, data_dir: Path) -> None:
    replica.save(4, 5)
    replica.save(1, 2, 3)
    replica.save(-1, 0, 1)
    replica.saved = SavedPeriods(data_dir)
    replica.saved.load()
    assert replica.apply() == 3
    assert [period.after - replica.entry for period in replica.saved.of(1)] == [4]
    assert len(list((data_dir / "saved").iterdir())) == 1


def test_a_saved_period_of_another_history_is_not_applied(replica: Replica) -> None:
    replica.save(-1, 1, 2)
    assert replica.apply() == 0


def test_a_saved_period_with_a_flipped_bit_is_not_applied(replica: Replica, data_dir: Path) -> None:
    replica.save(0, 1)
    (file,) = (data_dir / "saved").iterdir()
    file.write_bytes(file.read_bytes().replace(b"digest", b"digesu"))
    assert replica.apply() == 0


def test_a_period_of_an_erased_store_is_not_saved(data_dir: Path) -> None:
    saved = SavedPeriods(data_dir)
    saved.add(SavedPeriod(1, 0, 1), [(0, b"")], lambda: False)
    assert saved.incarnations() == []
