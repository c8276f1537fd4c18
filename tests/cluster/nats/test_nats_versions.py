"""A node warns of a nats-server that is newer than the tested one."""

from pathlib import Path

import pytest

from pyesdb.cluster.members import Member, cluster_of
from pyesdb.cluster.nats.process import describe_if_untested
from pyesdb.cluster.nats.supervisor import LogServer


@pytest.mark.parametrize("version", ["2.16.0", "2.16.0-RC.1", "2.100.1", "3.0.0"])
def test_a_later_minor_version_is_untested(version: str) -> None:
    assert f"{version} is newer than 2.15.x" in describe_if_untested(version)


@pytest.mark.parametrize("version", ["2.15.1", "2.15.20", ""])
def test_a_patch_or_an_unknown_version_is_no_cause_for_a_warning(version: str) -> None:
    assert describe_if_untested(version) == ""


def test_a_node_warns_once_when_a_restart_finds_an_upgrade(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    cluster = cluster_of("shop", "a", [Member("a", "127.0.0.1", 1, 2)], "a secret of tests")
    server = LogServer(cluster, tmp_path)
    for version in "2.15.1", "2.16.0", "2.16.0":
        server._record_version(version)
    assert (server.version, caplog.text.count("is newer than")) == ("2.16.0", 1)
