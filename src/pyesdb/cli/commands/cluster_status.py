"""`pyesdb cluster status` and `verify`: check that all nodes run and have equal replicas."""

from collections.abc import Iterable

import click

import pyesdb
from pyesdb.cli import exits
from pyesdb.cli.failures import FailureReporter
from pyesdb.cli.options.completion import complete_ids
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
from pyesdb.cluster.remedies import Remedy, advise_replacement
from pyesdb.model.names import SYSTEM
from pyesdb.model.results import ClusterState

STORES_SHOWN_MAX = 20
"""Without a pattern, at most this many stores are shown. Stores with a problem come first."""


def _check_pattern(value: str | None) -> str:
    if value == "":
        raise click.UsageError("--store is empty: specify a pattern, or omit the option.")
    return value or "*"


_store_option = click.option(
    "--store",
    "pattern",
    metavar="PATTERN",
    help="Only these stores, such as 'tenant-*'.",
    shell_complete=complete_ids,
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

    store_pattern = _check_pattern(pattern)
    with database(read_only=True) as db:
        report = _to_document(describe(db, store_pattern))
    if current().json:
        show.line(report)
    else:
        _print_status(report, STORES_SHOWN_MAX if pattern is None else len(report.stores))
    return exits.OK if report.ok else exits.FAILED


def _to_document(state: ClusterState) -> ClusterStatus:
    nodes = [
        ClusterNode.of(node, node=node.name, running=node.silent_since is None)
        for node in state.nodes
    ]
    stores = [
        ClusterStore.of(
            store,
            store=store.store_id,
            ok=not store.problem and not any(copy.problem for copy in store.copies),
            copies=[ClusterCopy.of(copy) for copy in store.copies],
        )
        for store in state.stores
    ]
    problem = state.problem or state.settings_problem
    nodes_ok = not problem and all(node.running and not node.problem for node in nodes)
    return ClusterStatus(
        cluster=state.name,
        machine=state.machine,
        awake=state.awake,
        sharing=state.sharing,
        former_servers=state.former_servers,
        ok=nodes_ok and all(store.ok for store in stores),
        problem=problem,
        nodes=nodes,
        stores=sorted(stores, key=lambda store: (store.ok, store.store)),
        warnings=list(state.warnings),
    )


def _print_status(report: ClusterStatus, limit: int) -> None:
    nodes, stores = report.nodes, report.stores
    awake = "" if report.awake is None else f"; {text.plural(report.awake, 'store')} awake"
    sharing = f", {report.sharing:,} in shared Raft groups" if report.sharing else ""
    click.echo(
        f"cluster {report.cluster}: {text.plural(len(nodes), 'node')}, "
        f"{text.plural(len(stores), 'store')}{awake}{sharing}\n"
    )
    columns = 6 if any(node.zone for node in nodes) else 5
    show.print_table(
        ("node", "address", "status", "version", "nats-server", "zone")[:columns],
        (
            (n.node, n.address, _format_status(n), n.version, n.nats_version, n.zone)[:columns]
            for n in nodes
        ),
    )
    click.echo()
    names = [node.node for node in nodes]
    show.print_table(
        ("store", "leader", "entries", "log KiB", *[f"on {name}" for name in names]),
        (
            (
                store.store,
                _format_leader(store),
                store.last,
                store.log_bytes >> 10,
                *_to_cells(store, names),
            )
            for store in stores[:limit]
        ),
    )
    if len(stores) > limit:
        rest = stores[limit:]
        broken = sum(not store.ok for store in rest)
        click.echo(
            f"and {text.plural(len(rest), 'store')} more, "
            f"{f'{broken:,} of them' if broken else 'none'} with a problem: --store PATTERN"
        )
    click.echo()
    show.say(*_note_upgrade(report), *_note_replicas(report), *_list_problems(report, limit))
    click.echo(_summarize_health(report))


def _format_status(node: ClusterNode) -> str:
    if node.state == "joining":
        return "joining" if node.running else "joining, not running"
    if node.silent_since is not None:
        leaving = "leaving, " if node.state == "leaving" else ""
        return f"{leaving}silent since {text.when(node.silent_since)}"
    if node.state == "leaving":
        return f"leaving, has {text.plural(node.left, 'store')}" if node.left else "leaving"
    if node.left is not None:
        return f"drained, has {text.plural(node.left, 'store')}" if node.left else "drained"
    return "running"


def _format_leader(store: ClusterStore) -> str:
    if store.shared_stream:
        return f"{store.leader} (shared)".lstrip()
    return "(asleep)" if store.asleep else store.leader


def _to_cells(store: ClusterStore, names: Iterable[str]) -> list[str]:
    """Return the replica's state on each node, or "" for a node that does not host the store."""
    states = {copy.node: _format_replica(copy) for copy in store.copies}
    return [states.get(name, "unknown" if name in store.hosts else "") for name in names]


def _format_replica(copy: ClusterCopy) -> str:
    if copy.equal is False:
        return "differs"
    if copy.problem:
        return f"{copy.lag:,} behind" if copy.lag else "failed"
    return "equal" if copy.equal else "ok"


def _note_upgrade(report: ClusterStatus) -> Iterable[str]:
    """Describe an unfinished upgrade. It counts as healthy, because each step waits for that."""
    nodes = [node for node in report.nodes if node.machine is not None]
    if len({(node.version, node.machine) for node in nodes}) > 1:
        versions = [f"{node.node} has {node.version} and knows {node.machine}" for node in nodes]
        yield (
            f"the nodes run different releases, with machine version {report.machine} in use: "
            + ", ".join(versions)
        )
    elif all((node.machine or 0) > report.machine for node in report.nodes):
        yield (
            f"all nodes know machine version {nodes[0].machine}, and {report.machine} is in use: "
            f"{Remedy.UPGRADE_CLUSTER}"
        )


def _list_problems(report: ClusterStatus, limit: int) -> Iterable[str]:
    for warning in report.warnings:
        yield f"warning: {warning}"
    if report.problem:
        yield report.problem
    for node in report.nodes:
        if node.problem:
            yield f"node {node.node}: {node.problem}"
    for store in report.stores[:limit]:
        if store.problem and not store.shared_stream:  # shared NATS streams get their own warning
            yield f"store {store.store}: {store.problem}"
        for copy in store.copies:
            if copy.problem:
                yield f"store {store.store} on node {copy.node}: {copy.problem}"
                if remedy := _get_remedy(store.store, copy):
                    yield f"  what to do: {remedy}"


def _get_remedy(store_id: str, copy: ClusterCopy) -> str:
    """Return the remedy for a replica. Nodes of earlier releases do not report one."""
    return copy.remedy or (advise_replacement(store_id, copy.node) if copy.equal is False else "")


def _note_replicas(report: ClusterStatus) -> Iterable[str]:
    """Warn of stores with one replica, which are unavailable if their node is stopped."""
    if single_count := sum(len(store.hosts) == 1 for store in report.stores):
        stores = text.plural(single_count, "store")
        yield f"note: {stores} with one copy. Such a store is unavailable while its node is down"


def _summarize_health(report: ClusterStatus) -> str:
    if report.ok:
        return "all is well"
    nodes = report.nodes
    counts = (
        (sum(not node.running and node.state != "joining" for node in nodes), "node", " silent"),
        (sum(node.state == "joining" for node in nodes), "node", " joining"),
        (sum(node.state == "leaving" for node in nodes), "node", " leaving"),
        (sum(not store.ok for store in report.stores), "store", " with a problem"),
        (report.former_servers, "former log server", " still counted"),
    )
    parts = [text.plural(count, noun) + words for count, noun, words in counts if count]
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

    store_pattern, all_ok, failures = _check_pattern(pattern), True, FailureReporter()
    with database(read_only=True) as db:
        report = _to_document(describe(db, store_pattern))
        for store in report.stores:
            for copy in store.copies:
                try:
                    with progress(f"verifying {store.store} on node {copy.node}") as bar:
                        result = verify_copy(db, copy.node, store.store, on_progress=bar.at)
                except pyesdb.PyesdbError as error:
                    failures.add(error)
                    continue
                ok = result.ok and copy.equal is not False
                _print_result(VerifiedCopy.of(result, store=store.store, node=copy.node, ok=ok,
                                      equal=copy.equal), copy.remedy)  # fmt: skip
                all_ok = all_ok and ok
    verified = {copy.node for store in report.stores for copy in store.copies}
    members = [node for node in report.nodes if node.state != "joining"]  # joining nodes are empty
    missing = [node for node in members if report.stores and node.node not in verified]
    show.say(*(f"node {node.node} was not verified: {node.problem}" for node in missing))
    if not report.stores:
        show.say(f"no store matches {store_pattern!r}")
    elif all_ok and not failures.code and not missing:
        show.say("all copies are whole and equal")
    return failures.code or (exits.OK if all_ok and not missing else exits.FAILED)


def _print_result(result: VerifiedCopy, remedy: str) -> None:
    if current().json:
        show.line(result)
        return
    verdict = text.colourise("ok") if result.ok else text.colourise("problem")
    click.echo(
        f"{result.store} on node {result.node}: {verdict} ({result.events:,} events, "
        f"{result.streams:,} streams, {result.entries:,} entries)"
    )
    show.say(*(f"  {problem.where}: {problem.what}" for problem in result.problems))
    if result.equal is False:
        click.echo("  its history differs from that of the other copies")
    if result.problems and result.store != SYSTEM:
        click.echo(f"  node {result.node} now replaces it with the copy of another node")
    elif result.problems or result.equal is False:
        click.echo(f"  what to do: {remedy or advise_replacement(result.store, result.node)}")
