"""Gets a store's newest entries into the bucket, also in a directory without a running shipper."""

import math
import time
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress

from pyesdb.engine.node.backups import journals
from pyesdb.engine.node.node import Node
from pyesdb.engine.shipping import control
from pyesdb.engine.shipping.bucket import open_bucket
from pyesdb.engine.shipping.report import read_report
from pyesdb.engine.shipping.shipper import ExtraShipperRefused, Shipper
from pyesdb.engine.shipping.view import BucketView

_POLL_S = 0.5


def ensure_shipper(node: Node, stack: ExitStack) -> Shipper | None:
    """Be the shipper of a directory that has a bucket and no shipper, until `stack` closes.

    Returns the shipper that it has started, if any.
    """
    url = control.bucket_url(node)
    if not url or node.replication is not None or node.read_only or journals.has_shipper(node):
        return None
    if control.may_be_copy(node):  # its first pack would stop the original's backup
        return None
    with suppress(ExtraShipperRefused):  # another one has just started
        return stack.enter_context(closing(Shipper(node, url, is_extra=True)))
    return None


def wait_for_entry(
    node: Node,
    incarnation: int,
    entry: int,
    stack: ExitStack,
    check_cancelled: Callable[[], None],
    until: float = math.inf,
) -> bool:
    """Wait until the bucket, if there is one, has an entry. Return False on a timeout.

    It is also enough if the bucket has all of the store's entries up to the time `until`.
    """
    folder = control.current_folder(node)
    if not folder.url:
        return True
    deadline = time.monotonic() + journals.WAIT_S
    if node.replication is not None and (report := read_report(node.base)):
        deadline += report.usual_interval / 1e6  # another node may ship it, in its next round
    view = BucketView(open_bucket(folder.url, folder.database))
    while True:
        journals.flush(node, incarnation)
        span = view.refresh().newest_span(incarnation)
        if span is not None and (span.end.seq >= entry or span.until >= until):
            return True
        if time.monotonic() >= deadline:
            return False
        check_cancelled()
        time.sleep(_POLL_S)
        ensure_shipper(node, stack)  # the other shipper may have stopped
