"""Runs the check that `CodeTrial` asks for, in a worker or in a projector."""

import logging
from collections.abc import Awaitable, Callable

import pyesdb
from pyesdb.projections.check_result import CheckResult
from pyesdb.projections.declaration import BaseProjection

log = logging.getLogger(__name__)


async def try_handlers(
    declared: BaseProjection, store_id: str, check: Callable[[], Awaitable[CheckResult]]
) -> None:
    """Check a store if it is still chosen. A check that cannot run stops nothing."""
    if not declared.trial.begin_check(store_id):
        return
    result = None
    try:
        result = await check()
    except pyesdb.DatabaseClosed, pyesdb.Forked:
        raise
    except pyesdb.Ended:  # after a stop, the next run checks the store
        return
    except Exception as error:  # noqa: BLE001  (the batches report an error that lasts)
        log.info(
            "The changed handlers of projection %r cannot be checked in store %r: %s",
            *(declared.name, store_id, error),
        )
    declared.trial.end_check(store_id, result)
