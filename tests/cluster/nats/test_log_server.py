"""The nats-server of a node: found, started, found again, and never taken for another one."""

import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from pyesdb import DatabaseLocked, InvalidConfig, LeaderUnavailable
from pyesdb.cluster.members import Member, cluster_of
from pyesdb.cluster.nats import supervisor
from pyesdb.cluster.nats.ports import LOOPBACK, OF_NODES, free_ports
from pyesdb.cluster.nats.process import end_process, find_program, find_server_pid
from pyesdb.cluster.nats.supervisor import LogServer
from pyesdb.model.access import Secret
from pyesdb.model.errors import Fault
from pyesdb.platform.listeners import find_port_holders
from tests.support.cluster.fixtures import SECRET, Make, three
from tests.support.cluster.log_servers import fake, one
from tests.support.waiting import until

pytestmark = pytest.mark.slow

STARTS = """
import sys, time
from pathlib import Path
from pyesdb.cluster.nats.supervisor import LogServer
from pyesdb.cluster.members import cluster_of, parse_members

folder, nodes, secret = sys.argv[1:]
server = LogServer(cluster_of("shop", "a", parse_members(nodes), secret), Path(folder))
server.start()
print(server.server_name, flush=True)
time.sleep(600)
"""
"""A node that starts its log server, and does nothing else."""


REFUSED = re.compile(r"authentication error|Authorization Violation")


def left_by_a_killed_node(folder: Path, members: tuple[Member, ...]) -> tuple[str, int]:
    """The name and pid of a log server whose node was killed."""
    nodes = ",".join(map(str, members))
    command = [sys.executable, "-c", STARTS, str(folder), nodes, SECRET]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as node:
        assert node.stdout is not None
        name = node.stdout.readline().strip()
        node.kill()
    assert name
    pid = find_server_pid(folder)
    assert pid is not None
    return name, pid


def test_the_server_of_a_single_node_starts_and_stops_at_once(make: Make) -> None:
    server = make(one())
    server.start()
    server.wait_until_formed(60)
    assert server.server_name.startswith("a-")
    pid = find_server_pid(server.folder)
    assert pid is not None
    assert os.getpgid(pid) == pid != os.getpgid(0)
    with_passwords = [path for path in server.folder.iterdir() if path.suffix in (".conf", ".json")]
    assert {path.stat().st_mode & 0o777 for path in with_passwords} == {0o600}
    server.stop()
    assert find_server_pid(server.folder) is None
    with pytest.raises(OSError, match="refused"):
        socket.create_connection((LOOPBACK, int(server.url.rpartition(":")[2])), 5)


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.parametrize(("own", "used"), [(None, b"GOGC=50"), ("200", b"GOGC=200")])
def test_a_server_collects_garbage_early_unless_the_environment_says_otherwise(
    make: Make, monkeypatch: pytest.MonkeyPatch, own: str | None, used: bytes
) -> None:
    monkeypatch.delenv("GOGC", raising=False)
    if own is not None:
        monkeypatch.setenv("GOGC", own)
    server = make(one())
    server.start()
    assert used in Path(f"/proc/{find_server_pid(server.folder)}/environ").read_bytes().split(b"\0")


def test_a_restarted_server_has_its_name_and_address_again(make: Make) -> None:
    server = make(one())
    server.start()
    before = server.server_name, server.url, server.password
    server.stop()
    server.start()
    assert (server.server_name, server.url, server.password) == before
    assert not server.adopted


def test_a_restarted_node_adopts_the_server_of_its_killed_predecessor(make: Make) -> None:
    members = one()
    server = make(members)
    name, pid = left_by_a_killed_node(server.folder, members)
    server.start()
    assert server.adopted
    assert (server.server_name, find_server_pid(server.folder)) == (name, pid)
    server.wait_until_formed(60)
    server.stop()
    assert find_server_pid(server.folder) is None


def test_copies_of_the_log_folder_that_an_administrator_made_are_kept(make: Make) -> None:
    """Their names say nothing about the logs either."""
    server = make(one())
    server.start()
    server.wait_until_formed(60)  # until then it makes and deletes files
    copies = [server.folder / name for name in ("streams-old", "streams.bak", "streams-7")]
    for copy in copies:
        shutil.copytree(server.folder / "streams", copy)
    server.stop()
    server.start()
    assert server.data.generation == 1
    assert server.begin_generation(2)
    assert [copy for copy in copies if not (copy / "server_name").exists()] == []
    assert not (server.folder / "streams").exists()
    server.stop()
    (server.folder / "server.json").unlink()
    (server.folder / "streams-7").rename(server.folder / "streams-seven")
    again = make(one())
    again.start()
    assert again.data.generation == 2


def test_a_server_that_is_killed_is_started_again(make: Make) -> None:
    server = make(one())
    server.start()
    for _ in range(2):
        pid = find_server_pid(server.folder)
        assert pid is not None
        os.kill(pid, signal.SIGKILL)
        until(lambda pid=pid: find_server_pid(server.folder) not in (None, pid))
        server.wait_until_formed(60)  # at the address that its node has
    server.stop()
    assert find_server_pid(server.folder) is None


def test_a_server_with_another_configuration_is_replaced(make: Make) -> None:
    members = three()
    server = make(members, secret="another secret of these tests")
    name, pid = left_by_a_killed_node(server.folder, members)
    server.start()
    assert not server.adopted
    assert server.server_name == name
    assert find_server_pid(server.folder) != pid


def test_a_paused_server_is_replaced(make: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pyesdb.cluster.nats.monitoring.TIMEOUT_S", 0.1)
    members = one()
    server = make(members)
    _, pid = left_by_a_killed_node(server.folder, members)
    os.kill(pid, signal.SIGSTOP)
    server.start()
    assert not server.adopted
    assert find_server_pid(server.folder) != pid


def test_a_pid_that_another_program_reuses_is_not_signalled(make: Make) -> None:
    server = make(one())
    server.start()
    server.stop()
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as other:
        (server.folder / "nats-server.pid").write_text(str(other.pid))
        server.start()
        server.stop()
        assert other.poll() is None
        other.communicate(b"\n")
    assert other.returncode == 0


def test_two_nodes_cannot_share_a_server(make: Make) -> None:
    members = one()
    server = make(members)
    nodes = ",".join(map(str, members))
    command = [sys.executable, "-c", STARTS, str(server.folder), nodes, SECRET]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as node:
        assert node.stdout is not None
        assert node.stdout.readline()
        with pytest.raises(DatabaseLocked) as caught:
            server.start()
        node.kill()
    assert caught.value.pid == node.pid


def test_ports_that_are_taken_are_replaced(make: Make) -> None:
    server = make(one())
    server.start()
    server.stop()
    port = int(server.url.rpartition(":")[2])
    assert port not in OF_NODES  # `cluster dev` may have chosen it for a node that starts later
    with socket.create_server((LOOPBACK, port)):
        server.start()
        server.wait_until_formed(60)
        assert server.url != f"nats://{LOOPBACK}:{port}"


@pytest.mark.parametrize("which", [0, 1], ids=["clients", "monitoring"])
def test_a_port_that_is_taken_during_the_start_is_replaced(
    make: Make, monkeypatch: pytest.MonkeyPatch, which: int
) -> None:
    taken: list[int] = []
    with ExitStack() as stack:

        def free_then_taken(*wanted: int, among: range) -> list[int]:
            ports = free_ports(*wanted, among=among)
            if not taken:
                stack.enter_context(socket.create_server((LOOPBACK, ports[which])))
                taken.append(ports[which])
            return ports

        monkeypatch.setattr(supervisor, "free_ports", free_then_taken)
        server = make(one())
        server.start()
        server.wait_until_formed(60)
    assert taken


def test_the_error_names_a_log_port_that_is_in_use(make: Make) -> None:
    members = three()
    port = members[0].log_port
    said = f"did not start: .*{port}: address already in use by process {os.getpid()} "
    with socket.create_server((LOOPBACK, port)), pytest.raises(Fault, match=said):
        make(members).start()


def test_the_error_names_the_server_of_a_deleted_directory(make: Make) -> None:
    members = three()
    server = make(members)
    _, pid = left_by_a_killed_node(server.folder, members)
    try:
        until(lambda: find_port_holders(LOOPBACK, members[0].log_port))
        shutil.rmtree(server.folder)
        with pytest.raises(Fault, match=rf"by process {pid} \(.*nats-server.*`kill {pid}`"):
            server.start()
    finally:
        end_process(server.folder, pid)
    server.start()


def test_a_port_holder_is_found_only_at_the_same_address() -> None:
    with socket.create_server((LOOPBACK, 0)) as taken:
        port = taken.getsockname()[1]
        for host in (LOOPBACK, "localhost", "0.0.0.0", "::"):
            assert os.getpid() in find_port_holders(host, port)
        assert os.getpid() not in find_port_holders("127.0.0.2", port)
    assert os.getpid() not in find_port_holders(LOOPBACK, port)


def test_a_forming_cluster_logs_the_missing_node(
    make: Make, caplog: pytest.LogCaptureFixture
) -> None:
    def stop_when_logged() -> None:
        if f"no connection to c (127.0.0.1:{members[2].log_port}). Start" in caplog.text:
            raise InterruptedError

    caplog.set_level("INFO", "pyesdb")
    members = three()
    first, second = make(members, "a"), make(members, "b")
    first.start()
    second.start()
    with pytest.raises(InterruptedError):
        first.wait_until_formed(60, stop_when_logged)


def test_the_monitoring_port_answers_only_under_its_secret_path(make: Make) -> None:
    server, other = make(one()), make(one(), folder="other")
    server.start()
    other.start()
    assert server.monitor.ask("/varz")
    for guess in ("", "/.", "//", other.monitor.base_path):
        guessed = server.monitor._replace(base_path=Secret(guess))
        for path in ("/jsz?streams=true&config=true", "/varz", "/connz", "/healthz", "/debug/vars"):
            assert guessed.ask(path) is None


@pytest.mark.parametrize("other", [{"secret": "another secret of these tests"}, {"name": "shops"}])
def test_a_server_of_another_cluster_cannot_connect(make: Make, other: dict[str, str]) -> None:
    members = three()
    ours, theirs = make(members, "a"), make(members, "b", **other)
    ours.start()
    theirs.start()
    log = ours.folder / "nats-server.log"
    until(lambda: REFUSED.search(log.read_text()) or len(ours.group.find_absent()) < 2)
    assert [member.name for member in ours.group.find_absent()] == ["b", "c"]
    with pytest.raises(LeaderUnavailable, match=r"no connection to b \(127.0.0.1:\d+\), c "):
        ours.wait_until_formed(0)


@pytest.mark.long
def test_three_servers_form_a_cluster(make: Make) -> None:
    members = three()
    servers = [make(members, member.name) for member in members]
    for server in servers:
        server.start()
    for server in servers:
        server.wait_until_formed(60)
        assert server.group.find_absent() == ()


@pytest.mark.slow  # the group takes seconds to accept a server
def test_a_server_that_lost_its_streams_joins_under_a_new_name(make: Make) -> None:
    members = three()
    servers = [make(members, member.name) for member in members]
    for server in servers:
        server.start()
    for server in servers:
        server.wait_until_formed(60)
    first = servers[0]
    before = first.server_name
    first.stop()
    shutil.rmtree(first.folder / "streams")
    first.start()
    assert first.server_name != before
    for server in servers:  # the former server does not count for the majority any more
        server.wait_until_formed(60)


@pytest.mark.parametrize(
    ("answer", "said"),
    [
        ("nats-server: v2.15.0", "is nats-server v2.15.0, which can lose acknowledged events"),
        ("nats-server: v2.15.1-RC.1", "is nats-server v2.15.1-RC.1, which can lose"),
        ("nats-server: v2.15.1-beta", "is nats-server v2.15.1-beta, which can lose"),
        ("nats-server: v2.15.1-preview.2", "is nats-server v2.15.1-preview.2, which can lose"),
        ("nats-server: v2.9.25", "install 2.15.1 or newer"),
        ("hello", "is not a nats-server: it printed 'hello'"),
    ],
)
def test_an_unsuitable_server_program_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, answer: str, said: str
) -> None:
    monkeypatch.setenv("PYESDB_NATS_SERVER", str(fake(tmp_path / "nats-server", answer)))
    with pytest.raises(InvalidConfig, match=said):
        find_program()


def test_the_program_is_found_by_its_variable_and_in_the_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "bin").mkdir()
    newer = fake(tmp_path / "bin" / "nats-server", "nats-server: v2.16.0-RC.1")
    monkeypatch.setattr("sysconfig.get_path", lambda _: str(tmp_path))
    monkeypatch.delenv("PYESDB_NATS_SERVER", raising=False)
    monkeypatch.setenv("PATH", str(newer.parent))
    assert find_program() == (newer, "2.16.0-RC.1")
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(InvalidConfig, match="needs the program nats-server: install"):
        find_program()
    monkeypatch.setenv("PYESDB_NATS_SERVER", str(newer))
    assert find_program()[0] == newer
    monkeypatch.setenv("PYESDB_NATS_SERVER", str(tmp_path / "no"))
    with pytest.raises(InvalidConfig, match=r"no \(PYESDB_NATS_SERVER\) is not a program"):
        find_program()


def test_an_old_nats_server_is_refused_before_any_file_is_created(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = fake(tmp_path / "nats-server", "nats-server: v2.10.1")
    monkeypatch.setenv("PYESDB_NATS_SERVER", str(old))
    server = LogServer(cluster_of("shop", "a", one(), SECRET), tmp_path / "a")
    with pytest.raises(InvalidConfig):
        server.start()
    assert not server.folder.exists()


def test_the_data_of_a_single_server_is_refused_in_a_larger_cluster(make: Make) -> None:
    """Its server has kept its streams in another way, and the others would not find them."""
    server = make(one())
    server.start()
    server.stop()
    with pytest.raises(InvalidConfig, match=r"with one node, .* as before.*cluster add"):
        make(three()).start()
