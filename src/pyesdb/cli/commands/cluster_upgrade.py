"""`pyesdb cluster upgrade`: finishes an upgrade once every node runs the new release."""

import click

from pyesdb.cli.options.settings import database, database_options
from pyesdb.cli.output import show
from pyesdb.cli.output.documents import UpgradedCluster


@click.command(cls=show.JsonCommand, prints=UpgradedCluster)
@database_options
def upgrade() -> None:
    """Switch to the newest rules that all nodes know.

    The machine version numbers the rules by which nodes apply the logs. Upgraded nodes keep the
    cluster's version until this command raises it; afterwards a node that lacks it does not start.
    The command changes nothing while a node is down or too old.
    """
    from pyesdb.operations import cluster

    with database() as db:
        result = cluster.upgrade(db)
    raised = result.machine > result.before
    message = (
        f"the machine version was raised from {result.before} to {result.machine}"
        if raised
        else f"there is nothing to raise: no node knows a machine version after {result.machine}"
    )
    show.print_result(message, UpgradedCluster.of(result, raised=raised))
