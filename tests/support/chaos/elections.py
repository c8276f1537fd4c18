"""The rule for pauses of writes: each needs enough rounds of an election that the store awaits.

By default, nats-server logs only the winner of an election. At the debug level, a candidate logs
each request for votes with its group and term. One term is one round, however many candidates it
has. Times are those of `time.monotonic()`, which all processes share.
"""

import re
import shlex
import sys
from collections import defaultdict
from collections.abc import Iterable, Mapping
from itertools import pairwise
from math import inf
from pathlib import Path

from pyesdb.cluster.nats.process import find_program
from tests.support.chaos.history import Broken, Pause

ROUND_S = 10.0
"""The pause that one round explains. A server waits 4 to 9 s before it asks for votes."""
FAILOVER_S = 7.0
"""A shorter wait needs no election: a client takes about 5 s to leave an unresponsive node."""

LAUNCHER = "nats-server"
ELECTION_LOG = "elections.log"
PERIOD_LOG = "periods.log"
"""Each line has a time, an incarnation and the key of its stream. hasty_node.py writes it.

While a store waits for its next stream, the key is `waking-ENTRY`.
"""

_CATALOG = 0
_META_GROUP = "_meta_"
_REQUEST = re.compile(
    r"^(\S+) .* RAFT \[\S+ - (\S+)\] Sending out voteRequest \{term:(\d+) ", re.MULTILINE
)
_STREAM = re.compile(r"Starting stream monitor for '\S+ > \S+-(\w+)' \[(\S+)\]")


def prepare_logs(folder: Path) -> None:
    """Create the logs, and a program that runs nats-server at the debug level."""
    (folder / ELECTION_LOG).touch()
    (folder / PERIOD_LOG).touch()
    server = shlex.quote(str(find_program()[0]))
    script = Path(__file__).with_name("nats_log_filter.py")
    log_filter = shlex.join([sys.executable, "-IS", str(script)])
    logs = f'"${{2%/*}}/nats-server.log" {shlex.quote(str(folder / ELECTION_LOG))}'
    launcher = folder / LAUNCHER
    launcher.write_text(
        "#!/bin/bash\n"
        f'[ "$1" = -c ] || exec {server} "$@"\n'
        f'exec {server} "$@" --debug --log >(exec {log_filter} {logs})\n',
        "utf-8",
    )
    launcher.chmod(0o755)


class Elections:
    """The rounds that the logs in `folder` have so far. `incarnations` has those of the stores."""

    def __init__(self, folder: Path, incarnations: Mapping[str, int]) -> None:
        self._incarnations = incarnations
        election_log = (folder / ELECTION_LOG).read_text("utf-8")
        self._groups: defaultdict[str, set[str]] = defaultdict(set)
        """The Raft groups, by the key of their stream."""
        for key, group in _STREAM.findall(election_log):
            self._groups[key].add(group)
        self._requests: defaultdict[str, list[tuple[float, int]]] = defaultdict(list)
        """The time and term of each request for votes, by group."""
        for at, group, term in _REQUEST.findall(election_log):
            self._requests[group].append((float(at), int(term)))
        self._periods: defaultdict[int, dict[str, float]] = defaultdict(dict)
        """When the first node saw a log move to a stream, by incarnation and key."""
        for line in (folder / PERIOD_LOG).read_text("utf-8").splitlines():
            at, incarnation, key = line.split()
            self._periods[int(incarnation)].setdefault(key, float(at))

    def count_rounds(self, pause: Pause) -> int:
        """Count the rounds during a pause, for the store that had the most."""
        return max(self._count_for_store(store, pause) for store in pause.stores)

    def check(self, pauses: Iterable[Pause]) -> None:
        """Raise Broken if any pause is longer than its rounds allow."""
        if problems := self.list_unexplained(pauses):
            raise Broken(f"{problems[0]} ({len(problems)} such pauses)")

    def list_unexplained(self, pauses: Iterable[Pause]) -> list[str]:
        """Describe the pauses that are longer than their rounds allow, the longest first."""
        return [
            self.describe(pause)
            for pause in sorted(pauses, key=lambda pause: pause.seconds, reverse=True)
            if pause.seconds > FAILOVER_S and pause.seconds > ROUND_S * self.count_rounds(pause)
        ]

    def describe(self, pause: Pause) -> str:
        """A pause and its rounds, for the output of a run."""
        return (
            f"{' and '.join(pause.stores)} took no write for {pause.seconds:.1f} s "
            f"from {pause.begin:.1f} on; rounds of elections: {self.count_rounds(pause)}"
        )

    def _count_for_store(self, store: str, pause: Pause) -> int:
        keys = self._list_streams(self._incarnations[store], pause)
        # A node confirms each log after a fault, and a server without a leader of the servers' own
        # group reports no stream. All groups elect their leaders at the same time.
        rounds = max(
            self._count_for_streams(keys, pause), self._count_for_group(_META_GROUP, pause)
        )
        if len(keys) == 1 and not keys[0].startswith("waking-"):
            return rounds
        # The store wakes, or moves to another stream, so it also needs the catalog.
        return max(rounds, self._count_for_streams(self._list_streams(_CATALOG, pause), pause))

    def _list_streams(self, incarnation: int, pause: Pause) -> list[str]:
        """The keys of a log's streams during a pause. Its first key is its incarnation."""
        starts = self._periods[incarnation] | {str(incarnation): -inf}
        periods = sorted((at, key) for key, at in starts.items())
        return [
            key
            for (begin, key), (end, _) in pairwise([*periods, (inf, "")])
            if begin <= pause.end and pause.begin <= end
        ]

    def _count_for_streams(self, keys: Iterable[str], pause: Pause) -> int:
        groups = {group for key in keys for group in self._groups[key]}
        return sum(self._count_for_group(group, pause) for group in groups)

    def _count_for_group(self, group: str, pause: Pause) -> int:
        return len({term for at, term in self._requests[group] if pause.begin <= at <= pause.end})
