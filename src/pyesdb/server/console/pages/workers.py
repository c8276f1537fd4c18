"""The workers, and their projections in all stores."""

from typing import Literal, get_args

from pyesdb.model.calls import monitoring as m
from pyesdb.server.console.routes import View, page
from pyesdb.server.console.visit import PAGE_ROWS, Visit


@page("/workers")
async def list_workers(visit: Visit) -> View:
    """Show the workers, the totals of each projection, and one page of its stores."""
    show: Literal["all", "attention", "skipped", m.ProjectionState] = visit.choice(
        "show", "all", "attention", "skipped", *get_args(m.ProjectionState)
    )
    query = m.DescribeWorkers(
        name=visit.text("name") or None,
        search=visit.text("q"),
        show=show,
        after=visit.text("after"),
        limit=PAGE_ROWS,
        knows_incomplete=True,
    )
    return View("workers.html", work=await visit.handle.administer(query), wanted=query)
