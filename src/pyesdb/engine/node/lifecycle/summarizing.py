"""Answers `SummarizeStores`. It omits each doubtful store, which the worker then visits."""

from contextlib import suppress

from msgspec.structs import replace

from pyesdb.engine.log.sharing import is_shared
from pyesdb.engine.node.catalog.catalog import Record
from pyesdb.engine.node.lifecycle.handlers import Handler, RequestContext
from pyesdb.engine.node.lifecycle.listing import status_of
from pyesdb.engine.node.node import Node
from pyesdb.engine.node.replicas import catching_up
from pyesdb.engine.node.summaries.reading import StoreFacts
from pyesdb.model.calls.administration import SummarizeStores
from pyesdb.model.calls.store_summaries import StoreSummary
from pyesdb.model.errors import PyesdbError
from pyesdb.runtime.telemetry.clock import now_us


def _summarize_stores(context: RequestContext, request: SummarizeStores) -> dict[str, StoreSummary]:
    node, summaries = context.node, dict[str, StoreSummary]()
    for store_id in filter(context.visible, request.store_ids):
        record = node.catalog.get(store_id)
        if record is not None and record.ready and node.owns(store_id):
            with suppress(PyesdbError):  # the visit gets the error
                if summary := _summarize(node, record):
                    summaries[store_id] = summary
    return summaries


def _summarize(node: Node, record: Record) -> StoreSummary | None:
    facts = node.use_summaries().find(record)
    if facts is None or not _is_last_entry(node, record, facts):
        return None
    _, problem = status_of(node, record)
    if problem:
        return None
    histories = [ancestor.to_public() for ancestor in record.continues]
    return replace(
        facts.summary,
        clock=max(facts.summary.clock, now_us()),
        created=record.created,
        continues=tuple(shared for shared in histories if shared.store_id == record.store_id),
    )


def _is_last_entry(node: Node, record: Record, facts: StoreFacts) -> bool:
    """Whether this node knows the end of the store's log, and its replica is at that end."""
    replication, incarnation, entry = node.replication, record.incarnation, facts.summary.entry
    if replication is None or node.periods is None:
        return True
    log = node.periods.records.of(incarnation)
    stream = log.current.stream if log.current else None
    return (
        node.follows_catalog
        and replication.keeps(incarnation)
        and replication.stale_since(incarnation) is None
        and not (stream and is_shared(stream) and replication.indexed_since(stream) is None)
        and entry >= replication.last_entry(incarnation)
        and not log.contradicts(entry, facts.chain)
        and catching_up.confirm(node, incarnation, entry)
    )


HANDLERS = (Handler(SummarizeStores, _summarize_stores),)
