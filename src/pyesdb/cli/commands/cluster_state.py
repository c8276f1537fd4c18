"""`pyesdb cluster status` and `verify`: whether all nodes run and have the same stores."""

from collections.abc import Iterable
from typing import TYPE_CHECKING

import click

import pyesdb
from pyesdb.cli import exits
from pyesdb.cli.failures import Failures
from pyesdb.cli.options.completing import store_ids
from pyesdb.cli.options.settings import current, database, database_options
from pyesdb.cli.output import show, text
from pyesdb.cli.output.documents import (
    ClusterCopy,
    ClusterNode,
    ClusterStatus,
    ClusterStore,
    VerifiedCopy,
)
from pyesdb.cli.output.progress import progress
from pyesdb.cluster.remedies import Remedy, replacing
from pyesdb.model.names import SYSTEM

if TYPE_CHECKING:
    from pyesdb.model.results import ClusterState

SHOWN = 20
"""How many stores are shown without a pattern. Those with a problem come first."""


def _pattern(value: str | None) -> str:
    if value == "":
        raise click.UsageError("--store is empty: specify a pattern, or omit the option")
    return value or "*"


_store_option = click.option(
    "--store",
    "pattern",
    metavar="PATTERN",
    help="Only these stores, such as 'tenant-*'.",
    shell_complete=store_ids,
)


@click.command(cls=show.JsonCommand, prints=ClusterStatus)
@_store_option
@database_options
def status(pattern: str | None) -> int:
    """Show whether all nodes run, and how current their stores are.

    Ask any node, with --url. Stores with a problem come first. The last line and the exit code say
    whether all is well: 0, else 1. All is well when any one node may be stopped now.
    """
    from pyesdb.operations.cluster import describe

    wanted = _pattern(pattern)
    with database(read_only=True) as db:
        found = _document(describe(db, wanted))
    if current().json:
        show.line(found)
    else:
        _print(found, SHOWN if pattern is None else len(found.stores))
    return exits.OK if found.ok else exits.FAILED


def _document(found: "ClusterState") -> ClusterStatus:
    nodes = [
        ClusterNode.of(node, node=node.name, running=node.silent_since is None)
        for node in found.nodes
    ]
    stores = [
        ClusterStore.of(
            store,
            store=store.store_id,
            ok=not store.problem and not any(copy.problem for copy in store.copies),
            copies=[ClusterCopy.of(copy) for copy in store.copies],
        )
        for store in found.stores
    ]
    whole = not found.problem and all(node.running and not node.problem for node in nodes)
    return ClusterStatus(
        cluster=found.name,
        machine=found.machine,
        awake=found.awake,
        sharing=found.sharing,
        ok=whole and all(store.ok for store in stores),
        problem=found.problem,
        nodes=nodes,
        stores=sorted(stores, key=lambda store: (store.ok, store.store)),
        warnings=list(found.warnings),
    )


def _print(found: ClusterStatus, most: int) -> None:
    nodes, stores = found.nodes, found.stores
    awake = "" if found.awake is None else f"; {text.counted(found.awake, 'store')} awake"
    sharing = f", {found.sharing:,} in shared Raft groups" if found.sharing else ""
    click.echo(
        f"cluster {found.cluster}: {text.counted(len(nodes), 'node')}, "
        f"{text.counted(len(stores), 'store')}{awake}{sharing}\n"
    )
    columns = 5 if any(node.zone for node in nodes) else 4
    show.table(
        ("node", "address", "status", "version", "zone")[:columns],
        ((one.node, one.address, _status(one), one.version, one.zone)[:columns] for one in nodes),
    )
    click.echo()
    names = [node.node for node in nodes]
    show.table(
        ("store", "leader", "entries", "log KiB", *[f"on {name}" for name in names]),
        (
            (
                store.store,
                _leader(store),
                store.last,
                store.log_bytes >> 10,
                *_cells(store, names),
            )
            for store in stores[:most]
        ),
    )
    if len(stores) > most:
        rest = stores[most:]
        broken = sum(not store.ok for store in rest)
        click.echo(
            f"and {text.counted(len(rest), 'store')} more, "
            f"{f'{broken:,} of them' if broken else 'none'} with a problem: --store PATTERN"
        )
    click.echo()
    for line in (*_releases(found), *_notes(found), *_problems(found, most)):
        click.echo(text.visible(line))
    click.echo(_verdict(found))


def _status(node: ClusterNode) -> str:
    if node.silent_since is not None:
        return f"silent since {text.when(node.silent_since)}"
    if node.left is not None:
        return f"drained, has {text.counted(node.left, 'store')}" if node.left else "drained"
    return "running"


def _leader(store: ClusterStore) -> str:
    if store.shared_stream:
        return f"{store.leader} (shared)".lstrip()
    return "(asleep)" if store.asleep else store.leader


def _cells(store: ClusterStore, names: Iterable[str]) -> list[str]:
    """A word for the copy on each node: nothing for a node that should have none."""
    words = {copy.node: _word(copy) for copy in store.copies}
    return [words.get(name, "unknown" if name in store.hosts else "") for name in names]


def _word(copy: ClusterCopy) -> str:
    if copy.equal is False:
        return "differs"
    if copy.problem:
        return f"{copy.lag:,} behind" if copy.lag else "failed"
    return "equal" if copy.equal else "ok"


def _releases(found: ClusterStatus) -> Iterable[str]:
    """What is left of an upgrade. It is no problem: each of its steps waits until all is well."""
    known = [node for node in found.nodes if node.machine is not None]
    if len({(node.version, node.machine) for node in known}) > 1:
        each = [f"{node.node} has {node.version} and knows {node.machine}" for node in known]
        yield (
            f"the nodes run different releases, with machine version {found.machine} in use: "
            + ", ".join(each)
        )
    elif all((node.machine or 0) > found.machine for node in found.nodes):
        yield (
            f"all nodes know machine version {known[0].machine}, and {found.machine} is in use: "
            f"{Remedy.UPGRADE_CLUSTER}"
        )


def _problems(found: ClusterStatus, most: int) -> Iterable[str]:
    for warning in found.warnings:
        yield f"warning: {warning}"
    if found.problem:
        yield found.problem
    for node in found.nodes:
        if node.problem:
            yield f"node {node.node}: {node.problem}"
    for store in found.stores[:most]:
        if store.problem and not store.shared_stream:  # a warning covers the whole stream
            yield f"store {store.store}: {store.problem}"
        for copy in store.copies:
            if copy.problem:
                yield f"store {store.store} on node {copy.node}: {copy.problem}"
                if remedy := _remedy(store.store, copy):
                    yield f"  what to do: {remedy}"


def _remedy(store_id: str, copy: ClusterCopy) -> str:
    """What to do about a copy. Nodes of former releases do not report it."""
    return copy.remedy or (replacing(store_id, copy.node) if copy.equal is False else "")


def _notes(found: ClusterStatus) -> Iterable[str]:
    """The exception to "any one node may be stopped"."""
    if single := sum(len(store.hosts) == 1 for store in found.stores):
        stores = text.counted(single, "store")
        yield f"note: {stores} with one copy. Such a store is unavailable while its node is down"


def _verdict(found: ClusterStatus) -> str:
    if found.ok:
        return "all is well"
    silent = sum(not node.running for node in found.nodes)
    broken = sum(not store.ok for store in found.stores)
    parts = [
        *([text.counted(silent, "node") + " silent"] if silent else []),
        *([text.counted(broken, "store") + " with a problem"] if broken else []),
    ]
    return f"NOT WELL: {', '.join(parts) or 'see above'}"


@click.command(cls=show.JsonCommand, prints=VerifiedCopy)
@_store_option
@database_options
def verify(pattern: str | None) -> int:
    """Check the files of all stores, on all nodes.

    It compares their histories, too. It only reads, and the stores stay in use. The exit code is 1
    if anything is wrong.
    """
    from pyesdb.operations.cluster import describe, verify_copy

    wanted, whole, failed = _pattern(pattern), True, Failures()
    with database(read_only=True) as db:
        found = _document(describe(db, wanted))
        for store in found.stores:
            for copy in store.copies:
                try:
                    with progress(f"verifying {store.store} on node {copy.node}") as bar:
                        result = verify_copy(db, copy.node, store.store, on_progress=bar.at)
                except pyesdb.PyesdbError as error:
                    failed.add(error)
                    continue
                ok = result.ok and copy.equal is not False
                _show(VerifiedCopy.of(result, store=store.store, node=copy.node, ok=ok,
                                      equal=copy.equal), copy.remedy)  # fmt: skip
                whole = whole and ok
    listed = {copy.node for store in found.stores for copy in store.copies}
    missing = [node for node in found.nodes if found.stores and node.node not in listed]
    if not current().json:
        for node in missing:
            click.echo(text.visible(f"node {node.node} was not verified: {node.problem}"))
        if not found.stores:
            click.echo(f"no store matches {wanted!r}")
        elif whole and not failed.code and not missing:
            click.echo("all copies are whole and equal")
    return failed.code or (exits.OK if whole and not missing else exits.FAILED)


def _show(found: VerifiedCopy, remedy: str) -> None:
    if current().json:
        show.line(found)
        return
    verdict = text.coloured("ok") if found.ok else text.coloured("problem")
    click.echo(
        f"{found.store} on node {found.node}: {verdict} ({found.events:,} events, "
        f"{found.streams:,} streams, {found.entries:,} entries)"
    )
    for problem in found.problems:
        click.echo(text.visible(f"  {problem.where}: {problem.what}"))
    if found.equal is False:
        click.echo("  its history differs from that of the other copies")
    if found.problems and found.store != SYSTEM:
        click.echo(f"  node {found.node} now replaces it with the copy of another node")
    elif found.problems or found.equal is False:
        click.echo(f"  what to do: {remedy or replacing(found.store, found.node)}")
