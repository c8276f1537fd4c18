"""Loads a decider's state. The sync and the async API share these coroutines.

Invariant: a state is the fold of consecutive events. A decider with `complete=True` gets no state
that lacks the first events of its stream, whether the state comes from events or from a snapshot.
"""

# pyright: reportPrivateUsage=false

from contextlib import suppress
from datetime import datetime
from typing import Generic, TypeVar

from pyesdb.api.decision_store import DecisionStore, for_each
from pyesdb.api.decisions import DecideCall
from pyesdb.deciders.decider import get_retention_check, needs_all_events
from pyesdb.deciders.folding import Fold
from pyesdb.deciders.snapshots import SnapshotCodec
from pyesdb.deciders.substitutes import Substitutes
from pyesdb.model import errors as e
from pyesdb.model.calls import queries as q
from pyesdb.model.durations import to_datetime
from pyesdb.model.results import Snapshot
from pyesdb.model.states import StreamState, StreamVersion
from pyesdb.runtime.concurrency.blocking import result_of
from pyesdb.runtime.telemetry.clock import now_us

S = TypeVar("S")
LOADS = 20
"""The limit on load attempts. A gap that persists this long is not caused by a scavenge."""
_LONG_STREAM = 100
"""From this many events on, `state` searches for snapshots of other application releases."""
_USE_SNAPSHOTS = (
    "Call recover_stream(), or restore the store if they were scavenged. To keep hiding events, "
    "pass snapshot_every to handle(), so that a snapshot covers them first."
)
_NEEDS_VERSION = (
    "This stream has a retention limit, so its snapshot becomes the only record of the hidden "
    "events. A snapshot without a version is outdated by any change of the code. Nothing was "
    "stored. Pass version=1 to the Decider."
)


class StateLoader(Generic[S]):
    """Loads the states of one call of `handle` or `state`."""

    def __init__(self, store: DecisionStore, call: DecideCall[S]) -> None:
        self._store = store
        self._call = call
        self.codec: SnapshotCodec[S] | None = None
        """Without a codec, a load uses no snapshot."""

    async def load(self) -> tuple[Fold[S], StreamVersion]:
        """Return the current state, and its version or head.

        The load is repeated if a scavenge interfered, because the folded state never existed.
        """
        target = self._call.target
        for _ in range(LOADS):
            fold = Fold(self._call.decider, self.codec)
            if not isinstance(target, str):
                events = self._store.read_all(select=target)
                await for_each(events, fold.add_selected)
                return fold, events.head
            version = await self._fold_stream(fold, target)
            if fold.has_gap(version):
                continue
            first_version = fold.count_missing(version)
            if needs_all_events(self._call.decider):
                if first_version:
                    raise _incomplete_error(target, first_version, _USE_SNAPSHOTS)
                if version is StreamState.NO_STREAM and fold.visible_from != 0:  # it may be deleted
                    await self._check_nothing_hidden(target, _USE_SNAPSHOTS)
            elif first_version and fold.snapshot is None and not fold.has_reported_loss:
                await self._check_retention(target, first_version)
            return fold, version
        raise e.Corrupt(f"Stream {target!r} has a gap in its events: run verify().")

    async def load_past(self, as_of: int | datetime) -> tuple[Fold[S], StreamVersion]:
        """Return an earlier state, and the version or position of its last event."""
        store = self._store
        target = self._call.target
        fold = Fold(self._call.decider, None)
        if not isinstance(target, str):
            await for_each(store.read_all(select=target, as_of=as_of), fold.add_selected)
            return fold, fold.position
        await for_each(store.read(target, as_of=as_of, missing_ok=True), fold.add_next)
        # last, because a scavenge may have overlapped the read
        await self._check_nothing_hidden(target, "An earlier state needs them all.")
        return fold, fold.loaded_count - 1 if fold.loaded_count else StreamState.NO_STREAM

    async def _check_nothing_hidden(self, stream: str, advice: str) -> None:
        with suppress(e.StreamNotFound):
            if first_version := (await result_of(self._store.stream_info(stream))).first_version:
                raise _incomplete_error(stream, first_version, advice)

    async def _check_retention(self, stream: str, first_version: int) -> None:
        """Warn if a retention limit, and not the application, has hidden the first events."""
        store = self._store
        check = get_retention_check(self._call.decider)
        if check.begin(store._place, stream, first_version):
            with suppress(e.PyesdbError):  # a warning must not fail the call
                info = await result_of(store.stream_info(stream))
                store_info = await result_of(store.info())
                now = to_datetime(now_us())
                check.warn_if_limited(store_info.store_id, info, store_info.config, now)

    async def _fold_stream(self, fold: Fold[S], stream: str) -> StreamVersion:
        codec = self.codec
        if codec is None:
            loaded = await self._ask(q.LoadStream(stream))
        else:
            loaded = await self._ask(q.LoadStream(stream, codec.source, codec.prefix))
            if loaded.has_limit and codec.version is None and self._call.snapshot_every:
                raise e.RequestError(_NEEDS_VERSION)
            if substitute := await self._find_substitute(codec, fold, stream, loaded):
                loaded = await self._ask(q.LoadStream(stream, substitute.source))
            if not fold.start(loaded.snapshot):
                loaded = await self._ask(q.LoadStream(stream))
        page = loaded.page
        fold.loaded_at = page.head
        fold.visible_from = loaded.visible_from
        fold.add_page(page.events)
        if page.following is not None:
            query = q.ReadStream(stream, missing_ok=True)
            read = self._store._binding.last.resume(query, page, self._store._query_timeout_s)
            while not read.is_done:
                fold.add_page(await result_of(read.next_piece()))
        return page.version

    async def _find_substitute(
        self, codec: SnapshotCodec[S], fold: Fold[S], stream: str, loaded: q.LoadedPage
    ) -> Snapshot | None:
        """Return a snapshot that other code of the application has stored, if one may be used."""
        version = loaded.page.version
        if not loaded.may_have_substitute or not isinstance(version, int):
            return None
        first_version = loaded.visible_from or 0
        is_long = version + 1 >= (self._call.snapshot_every or _LONG_STREAM)
        if not (first_version or is_long):
            return None
        snapshots = await result_of(self._store._ask(q.Snapshots(None, stream, codec.prefix)))
        substitutes = Substitutes(codec, stream, snapshots, first_version)
        if fitting := substitutes.find_fitting():
            return fitting
        if not first_version:
            return None
        is_required = needs_all_events(self._call.decider) is not False
        if adopted := substitutes.adopt(is_required=is_required):
            return adopted
        fold.has_reported_loss = substitutes.warn_of_outdated()
        return None

    async def _ask(self, query: q.LoadStream) -> q.LoadedPage:
        return await result_of(self._store._ask(query))


def _incomplete_error(stream: str, first_version: int, advice: str) -> e.IncompleteState:
    return e.IncompleteState(
        f"The state of stream {stream!r} lacks the events before version {first_version}, which a "
        f"retention limit, a truncation or a deletion has hidden. Nothing was stored. {advice}",
        stream=stream,
        first_version=first_version,
    )
