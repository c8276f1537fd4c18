"""Operations that visit one store after another, and need no running worker."""

from collections.abc import Mapping

from pyesdb.model.errors import Fault
from pyesdb.worker.all_stores.check_results import CheckResults


class SomeStoresFailed(Fault):
    """An operation on all stores has failed in some of them, and succeeded in the others."""

    errors: Mapping[str, Exception]
    """The errors by store id. Only the first ten have a traceback."""
    results: CheckResults = CheckResults()
    """From `Worker.check`: the results of the other stores."""
