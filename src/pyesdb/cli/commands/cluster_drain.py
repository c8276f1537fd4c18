"""`pyesdb cluster drain`: moves all stores off a node, which stays a member."""

import time

import click

from pyesdb.cli.failures import warn
from pyesdb.cli.options.settings import database, database_options
from pyesdb.cli.output import show, text
from pyesdb.cli.output.documents import DrainedNode
from pyesdb.cli.output.progress import progress

_POLL_S = 1.0


@click.command(cls=show.JsonCommand, prints=DrainedNode)
@click.argument("nodes", nargs=-1, required=True, metavar="NODE...")
@click.option(
    "--undo", is_flag=True, help="Let the nodes have stores again. This also cancels a removal."
)
@database_options
def drain(nodes: tuple[str, ...], undo: bool) -> None:
    """Move all stores off a node, which stays a member.

    The stores stay in use. The command waits until the node is empty; after Ctrl-C the nodes
    continue. `pyesdb cluster remove` drains a node, too, and then takes it out of the cluster.
    """
    from pyesdb.model.errors import RequestError
    from pyesdb.model.members import MEMBERS_SINCE
    from pyesdb.operations import cluster

    with database() as db:
        for node in nodes:
            cluster.drain(db, node, drained=not undo)
        state = None if undo else cluster.describe(db, "")
        for warning in state.warnings if state else ():
            warn(warning)
        remaining = dict.fromkeys(nodes, 0 if undo else -1)
        peak = 0
        with progress(f"moving the stores of {' and '.join(nodes)}") as bar:
            while any(remaining.values()):
                counts = {node.name: node.left for node in cluster.describe(db, "").nodes}
                for node in nodes:
                    count = counts.get(node, 0)  # a node that was removed meanwhile is empty
                    if count is None:
                        raise RequestError(f"Another command has undone the drain of node {node}.")
                    remaining[node] = count
                total = sum(remaining.values())
                peak = max(peak, total)
                bar.at(peak - total, peak)
                if any(remaining.values()):
                    time.sleep(_POLL_S)
    for node in nodes:
        if state is None:
            message = f"node {node} gets stores again"
        elif state.machine >= MEMBERS_SINCE:
            message = f"node {node} is empty: `pyesdb cluster remove {node}` removes it"
        else:
            message = f"node {node} is empty: stop it, and start the others without it in --nodes"
        show.print_result(text.printable(message), DrainedNode(node=node, drained=not undo))
