"""Short rounds of the journey with the working tree alone, to see what a change does to its costs.

Prints a line for each round: events per second, and the calls, syncs and CPU time of one event.
Counts and CPU times mean something on a busy machine, too.
"""

import argparse
import shlex
import signal
import subprocess
import tempfile
from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from benchmarks.measuring.releases import CURRENT, extract
from benchmarks.measuring.sides import Missing
from benchmarks.rows.worker import journey_sides as sides
from benchmarks.rows.worker.journey_sides import Application, Deployment, Round


def describe(measured: Round) -> str:
    """The line that reports a round."""
    syncs = ", ".join(f"{role} {count:.2f}" for role, count in measured.syncs.items())
    cpu = ", ".join(f"{role} {us:,.0f}" for role, us in measured.cpu_us.items())
    return (
        f"{measured.rate:,.0f} events/s | calls {measured.calls:.2f} | "
        f"syncs: {syncs or 'not counted'} | CPU us: {cpu}"
    )


@contextmanager
def _attached(command: str, application: Application) -> Generator[None]:
    """Run a profiler, and interrupt it at the end."""
    pids = {role: pids()[0] for role, pids in application.pids.items()}
    with subprocess.Popen(shlex.split(command.format_map(pids))) as profiler:
        try:
            yield
        finally:
            profiler.send_signal(signal.SIGINT)


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser("python -m benchmarks.journey_tuning", description=__doc__)
    loads = sides.JOURNEY, sides.HANDLE, sides.APPEND
    parser.add_argument("tenants", type=int)
    parser.add_argument(
        "--load",
        action="append",
        choices=loads,
        help="the journey (the default), or commands without a worker; these two may be combined",
    )
    parser.add_argument("--seconds", type=float, default=3, help="of a round")
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--probes", type=int, default=0, help="lone commands after each round")
    parser.add_argument("--workers", type=int, default=1)
    parser.add_argument("--processes", type=int, default=1, help="of the server")
    parser.add_argument("--descriptors", type=int, help="of each of them, instead of 20,000")
    parser.add_argument("--wait-ms", type=float, default=0, help="of the consumer, for each event")
    parser.add_argument("--postgres", action="store_true", help="one read model in PostgreSQL")
    parser.add_argument("--cluster", action="store_true", help="three nodes instead of a server")
    parser.add_argument("--commit", help="measure this commit instead of the working tree")
    parser.add_argument("--keep", type=Path, help="a folder that keeps the stores for the next run")
    parser.add_argument(
        "--attach",
        action="append",
        default=[],
        metavar="COMMAND",
        help="run during the rounds, such as 'py-spy record -o server.svg -p {server}'; "
        "{callers} and {worker} are the other process ids",
    )
    given = parser.parse_args()
    given.load = given.load or [sides.JOURNEY]
    if min(given.tenants, given.rounds, given.workers, given.seconds) <= 0:
        parser.error("tenants, --rounds, --workers and --seconds must be more than 0")
    if sides.JOURNEY not in given.load:
        given.workers = 0
        if given.probes or given.postgres:
            parser.error("--probes and --postgres need the load 'journey'")
    elif len(given.load) > 1:
        parser.error("the load 'journey' cannot be combined with another")
    if given.cluster and (given.commit or given.processes > 1 or given.descriptors):
        parser.error("--cluster cannot be combined with --commit, --processes or --descriptors")
    return given


def main() -> None:
    """Start the application, measure its rounds, and check its read models."""
    given = _parse()
    with ExitStack() as stack:
        scratch = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-")))
        scratch.chmod(0o711)  # PostgreSQL has an account of its own
        source = extract(given.commit, scratch) if given.commit else CURRENT
        deployment = Deployment(
            given.tenants,
            source,
            given.workers,
            given.wait_ms / 1e3,
            given.postgres,
            given.cluster,
            given.processes,
            given.descriptors,
        )
        parts = [given.commit or "current", "journey" if given.workers else "commands"]
        parts += ["postgres"] * given.postgres + ["cluster"] * given.cluster
        folder = (given.keep or scratch).resolve() / "-".join([*parts, str(given.tenants)])
        application = stack.enter_context(sides.ours(folder, deployment))
        if sides.HANDLE in given.load:
            application.warm_up(sides.HANDLE)
        with ExitStack() as profilers:
            for command in given.attach:
                profilers.enter_context(_attached(command, application))
            for load in given.load * given.rounds:
                line = f"{load}: {describe(application.measure(load, given.seconds))}"
                if given.probes:
                    line += f" | delay {application.delay_ms(given.probes):.1f} ms"
                print(line, flush=True)
        if given.workers:
            application.verify()


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stop the nodes, too
    try:
        main()
    except Missing as reason:
        raise SystemExit(str(reason)) from None
