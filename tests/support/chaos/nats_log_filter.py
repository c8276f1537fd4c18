"""Reads the debug log of a nats-server, and keeps its lines about elections apart.

    python nats_log_filter.py SERVER_LOG ELECTION_LOG

A node searches only the end of its server's log for errors, so that file gets no debug lines.
"""

import sys
import time
from contextlib import suppress
from datetime import datetime

WANTED = (
    b"Sending out voteRequest",
    b"Starting stream monitor",
    b"_meta_] Received a voteRequest",
    b"_meta_] Switching to leader",
)


def to_monotonic(line: bytes) -> float:
    """The time at which the server wrote a line. This process may read it later."""
    _, day, clock, _ = line.decode().split(maxsplit=3)
    written = datetime.fromisoformat(f"{day.replace('/', '-')} {clock}")
    return written.timestamp() - time.time() + time.monotonic()


if __name__ == "__main__":
    with (
        open(sys.argv[1], "ab", buffering=0) as server_log,
        open(sys.argv[2], "ab", buffering=0) as election_log,
    ):
        for line in sys.stdin.buffer:
            if b" [DBG] " not in line:
                with suppress(OSError):  # a fault has filled the node's disk
                    server_log.write(line)
            elif any(text in line for text in WANTED):
                election_log.write(b"%.3f %s" % (to_monotonic(line), line))
