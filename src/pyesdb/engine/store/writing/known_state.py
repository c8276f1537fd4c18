"""The machine's state as the applier has left it, which other threads read."""

from pyesdb.engine.log.periods import End
from pyesdb.engine.machine import Tx
from pyesdb.engine.machine.control import SEALING
from pyesdb.engine.machine.forgetting import CLEAN
from pyesdb.engine.machine.periods import LOG_RECORDS, last_close
from pyesdb.engine.machine.state import State
from pyesdb.engine.sqlite.statements import Meta


def parse_last_close(meta: Meta) -> End:
    """Return the last `Close` that is recorded in a file's `meta` table."""
    return End(*last_close(meta))


class KnownState:
    """The machine's state, for any thread. The last state is kept while the file is closed."""

    __slots__ = ("_assumed_cleaned", "_assumed_close", "_last_meta", "_last_state", "tx")

    def __init__(self) -> None:
        self.tx: Tx | None = None
        self._last_meta: Meta = {}
        self._last_state = State()
        self._assumed_close = End()
        self._assumed_cleaned: int | None = None

    def assume(self, state: State, last_close: End, cleaned_count: int) -> None:
        """Publish what a cache says about a file that was never opened."""
        self._last_state = state
        self._assumed_close = last_close
        self._assumed_cleaned = cleaned_count

    def load(self, tx: Tx) -> Tx:
        """Publish the state of a newly opened file."""
        self.tx = tx
        return tx

    def unload(self) -> None:
        """Drop the machine and its caches, because the file closes."""
        tx = self.tx
        if tx is not None:
            self._last_meta = tx.meta
            self._last_state = tx.state
        self.tx = None

    @property
    def last_entry(self) -> int:
        """The number of the last applied entry; 0 while the file is closed."""
        return 0 if self.tx is None else self.tx.state.seq

    @property
    def is_loaded(self) -> bool:
        """Whether the file is open and its state is known."""
        return self.tx is not None

    @property
    def clock(self) -> int:
        """The log's time at the last applied entry (us); 0 while the file is closed."""
        tx = self.tx
        return 0 if tx is None else tx.state.clock

    @property
    def meta(self) -> Meta:
        """The table `meta`; empty if the file was never opened."""
        tx = self.tx
        return self._last_meta if tx is None else tx.meta

    @property
    def last_close(self) -> End:
        """The last applied `Close`."""
        meta = self.meta
        return parse_last_close(meta) if meta else self._assumed_close

    @property
    def is_sealed(self) -> bool:
        """Whether the store is sealed."""
        return bool(self.meta.get("sealed"))

    @property
    def seal_revision(self) -> int:
        """The revision of the last `Seal` that had an effect."""
        return int(self.meta.get(SEALING, 0))

    @property
    def cleaned_count(self) -> int | None:
        """See `leftovers.cleaned_count`. None if it is not known yet."""
        meta = self.meta
        return int(meta.get(CLEAN, 0)) if meta else self._assumed_cleaned

    @property
    def log_records(self) -> int | None:
        """The version of a catalog's newest log record, even uncommitted; None while closed."""
        tx = self.tx
        return None if tx is None else tx.meta.get(LOG_RECORDS, 0)

    @property
    def has_pending_work(self) -> bool:
        """Whether an earlier entry has left incremental work to do (`machine.tidy`)."""
        return self.tx is not None and bool(self.tx.pending_tasks)

    def ends_at(self, position: int) -> bool:
        """Whether `position` is the last one that this process has written, committed or not."""
        tx = self.tx
        return tx is not None and tx.state.position == position

    def get_chain_at(self, entry: int) -> bytes:
        """Return the chain if `entry` is the last one, else b"". Call this between entries."""
        state = self._get_state()
        return state.chain if state.seq == entry else b""

    def get_clock_at(self, entry: int) -> int:
        """Return the log's time if `entry` is the last one, else 0. Call this between entries."""
        state = self._get_state()
        return state.clock if state.seq == entry else 0

    def _get_state(self) -> State:
        tx = self.tx
        return self._last_state if tx is None else tx.state
