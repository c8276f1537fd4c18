"""A server's disk may be lost at each point of a set-back, a restore, a purge and an erasure."""

import os
from pathlib import Path

import pytest

import pyesdb
from tests.support import lost_disks
from tests.support.cluster.ports import free_ports
from tests.support.cluster.serving import Node
from tests.support.marks import long
from tests.support.options import chosen


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.skipif(os.name == "nt", reason="the copies of the bucket need flock")
@pytest.mark.parametrize("seed", ["4", *long(*"123")])
def test_each_state_of_the_bucket_recovers_the_tenants(tmp_path: Path, seed: str) -> None:
    settings = tmp_path / "pyesdb.toml"
    settings.write_text('backup_round = "0.2s"\n')
    port = free_ports(1).pop()
    command = [
        *lost_disks.wrap(tmp_path),
        *("serve", "--data", str(tmp_path / "data"), "--port", str(port)),
        *("--config", str(settings), "--backup-to", (tmp_path / "bucket").as_uri()),
    ]
    server = Node(command, tmp_path / "server.log")
    try:
        server.wait_until_ready()
        with pyesdb.open(f"pyesdb://127.0.0.1:{port}", timeout=60) as db:
            lost_disks.run(db, tmp_path, chosen.seed or seed, times=2)
    finally:
        server.stop()
