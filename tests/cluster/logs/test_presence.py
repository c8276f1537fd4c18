"""What a node reports about itself before it accepts connections."""

import asyncio
import json
from pathlib import Path
from unittest.mock import AsyncMock, Mock

from pyesdb.cluster.logs.presence import serve_presence
from pyesdb.cluster.members import cluster_of, parse_members
from pyesdb.engine.machine.state import MACHINE_VERSION


def test_a_node_sends_the_flags_without_which_a_peer_would_assume_its_progress(
    tmp_path: Path,
) -> None:
    """A node of 0.6.0 counts a node without these flags as confirming its logs and its members."""
    connection = Mock()
    cluster = cluster_of("shop", "a", parse_members("a=127.0.0.1"), "the secret of this test")
    serve_presence(connection, cluster, tmp_path)
    _, answer = connection.subscribe.call_args.args
    message = AsyncMock()
    asyncio.run(answer(message))
    (body,) = message.respond.call_args.args
    assert json.loads(body) == {
        "node": "a",
        "has_stores": False,
        "takes_over": False,
        "machine": MACHINE_VERSION,
        "reports_progress": True,
        "announces_members": True,
    }
