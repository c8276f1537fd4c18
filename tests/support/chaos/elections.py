"""The rule for pauses of writes: each needs enough rounds of an election that the store awaits.

By default, nats-server logs only the winner of an election. At the debug level, a candidate logs
each request for votes with its group and term. One term is one round, however many candidates it
has. Times are those of `time.monotonic()`, which all processes share.

The servers' own group is different, because healthy streams accept entries during its elections.
Only a confirmation of a stream may have to wait, from the first request for votes to the win.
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
from pyesdb.engine.log.sharing import is_shared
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
CONFIRMATION_LOG = "confirmations.log"
"""Each line has the begin and the end of a node's attempt to confirm a stream, and its key."""

_CATALOG = 0
_WAKING = "waking-"
_META_GROUP = "_meta_"
_REQUEST = re.compile(
    r"^(\S+) .* RAFT \[\S+ - (\S+)\] Sending out voteRequest \{term:(\d+) ", re.MULTILINE
)
_META_LINE = rf"^(\S+) .* RAFT \[\S+ - {_META_GROUP}\] "
_META_REQUEST = re.compile(_META_LINE + r"Received a voteRequest &\{term:(\d+) ", re.MULTILINE)
_META_WIN = re.compile(_META_LINE + "Switching to leader", re.MULTILINE)
_STREAM = re.compile(r"Starting stream monitor for '\S+ > \S+-(\w+)' \[(\S+)\]")


def prepare_logs(folder: Path) -> None:
    """Create the logs, and a program that runs nats-server at the debug level."""
    for name in ELECTION_LOG, PERIOD_LOG, CONFIRMATION_LOG:
        (folder / name).touch()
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


def _list_meta_elections(election_log: str) -> list[tuple[float, float]]:
    """The time of the first request for votes and of the win, for the servers' own group.

    A request counts once a server has received it, because a server that is cut off asks in vain
    while the others have a leader. It does not count if its term is decided, or if neither a win
    nor another round follows it.
    """
    requests = sorted((float(at), int(term)) for at, term in _META_REQUEST.findall(election_log))
    elections: list[tuple[float, float]] = []
    decided = 0
    for win in sorted(map(float, _META_WIN.findall(election_log))):
        undecided = [(at, term) for at, term in requests if at <= win and term > decided]
        begin = win
        for at, term in reversed(undecided):
            decided = max(decided, term)
            if begin - at <= ROUND_S:
                begin = at
        elections.append((begin, win))
    return elections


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
        self._meta_elections = _list_meta_elections(election_log)
        self._confirmations: defaultdict[str, list[tuple[float, float]]] = defaultdict(list)
        """The attempts to confirm a stream, by its key."""
        for line in (folder / CONFIRMATION_LOG).read_text("utf-8").splitlines():
            begin, end, key = line.split()
            self._confirmations[key].append((float(begin), float(end)))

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
            if pause.seconds > FAILOVER_S and pause.seconds > self._compute_limit(pause)
        ]

    def describe(self, pause: Pause) -> str:
        """A pause and its rounds, for the output of a run."""
        return (
            f"{' and '.join(pause.stores)} took no write for {pause.seconds:.1f} s "
            f"from {pause.begin:.1f} on; rounds of elections: {self.count_rounds(pause)} "
            f"(and {self._measure_meta_wait(pause):.1f} s for the servers' group)"
        )

    def _compute_limit(self, pause: Pause) -> float:
        return max(FAILOVER_S, ROUND_S * self.count_rounds(pause)) + self._measure_meta_wait(pause)

    def _measure_meta_wait(self, pause: Pause) -> float:
        """How long a pause overlaps elections of the servers' group that met a confirmation."""
        confirmations = [
            confirmation
            for store in pause.stores
            for key in self._list_streams(self._incarnations[store], pause)
            for confirmation in self._confirmations[key]
        ]
        seconds = 0.0
        for first_request, win in self._meta_elections:
            begin = max(first_request, pause.begin)
            end = min(win, pause.end)
            if begin < end and any(since < end and begin < until for since, until in confirmations):
                seconds += end - begin
        return seconds

    def _count_for_store(self, store: str, pause: Pause) -> int:
        keys = self._list_streams(self._incarnations[store], pause)
        rounds = self._count_for_streams(keys, pause)
        if len(keys) == 1 and not keys[0].startswith(_WAKING):
            return rounds
        # The store wakes, or moves to another stream, so it also needs the catalog. All groups
        # elect their leaders at the same time.
        rounds = max(rounds, self._count_for_streams(self._list_streams(_CATALOG, pause), pause))
        if self._creates_own_stream(self._incarnations[store], keys):
            return max(rounds, self._count_for_group(_META_GROUP, pause))
        return rounds

    def _creates_own_stream(self, incarnation: int, keys: list[str]) -> bool:
        """Whether a store wakes into a stream of its own. Only the servers' group creates one."""
        periods = self._periods[incarnation]
        return any(
            key in keys and key.startswith(_WAKING) and not is_shared(following)
            for key, following in pairwise(sorted(periods, key=periods.__getitem__))
            if not following.startswith(_WAKING)
        )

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
