"""The nats-server of a node: it stores the streams in which the logs of the stores are.

It runs in a session of its own and outlives a crash of this process, so that the other nodes keep
their majority. The next start finds it through its monitoring port, and goes on with it if it has
the same name, configuration and release.

server.json     name, ports and passwords
nats.conf       its configuration, written at each start
certificate.pem, authority.pem   checked copies of the files for TLS, while the node runs
nats-server.log, .pid, .out
streams/        its data; streams/server_name says whose they are. After `begin_again`: streams-2/
"""

import errno
import os
import re
import secrets
import shutil
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from math import inf
from pathlib import Path
from typing import Any

import msgspec

from pyesdb.cluster.certificates import CheckedCopy
from pyesdb.cluster.members import Cluster, Member, in_url, listen_host
from pyesdb.cluster.nats.administration import remove_server
from pyesdb.cluster.nats.configuration import (
    SYSTEM_USER,
    USER,
    Kept,
    configuration,
    new_server_name,
    node_of,
)
from pyesdb.cluster.nats.monitoring import Monitor
from pyesdb.cluster.nats.port_holder import holders_of
from pyesdb.cluster.nats.ports import LOOPBACK, OF_LOG_SERVERS, free_ports
from pyesdb.cluster.nats.process import CONFIGURATION, end_process, process_of
from pyesdb.cluster.nats.program import find_program
from pyesdb.cluster.nats.stopped_replicas import StoppedReplicas
from pyesdb.cluster.private_files import write_private
from pyesdb.model.access import Secret
from pyesdb.model.errors import DatabaseLocked, Fault, InvalidConfig, LeaderUnavailable, PyesdbError
from pyesdb.model.results import RemoteLogServer
from pyesdb.sqlite.locks import LockFile, command_of
from pyesdb.telemetry.log import logger

START_S = 60.0
"""How long it may take until the monitoring port answers. Streams are opened after that."""
POLL_S = 0.05
CHECK_S = 1.0
REMIND_S = 30.0
"""How often to log which nodes a forming cluster is waiting for, if that does not change."""
TIDY_S = 30.0
"""How often to look for former servers, once there are none."""
WATCH_S = 0.5
"""How often to see whether the server runs, and whether another one must leave the group. The
group makes one change at a time."""
STATE_S = 2.0
"""How often to see whether the server has stopped for want of disk space, or has lost all others.
Its first election comes 3 s after that loss at the earliest."""
PORT_S = 1.0
"""How long a server that was ended may still have its port."""

MAX_FILE_MIN = 16 << 30
"""The limit for all logs together is at least this; a smaller disk is full before."""
_CERTAIN = 2
"""How often in a row it must say that. One that starts says it for a moment."""
ROOM_BYTES = 64 << 20
"""How much disk space a server needs that has stopped for want of it."""
ATTEMPTS = 5
_REFUSED = re.compile(
    r"(\S+) - rid:\d+ - (?:Route Error 'Authorization Violation'|.*Cluster Name Conflict)"
)
"""The address of another server that this one has connected to. Those that connect to this one have
other ports."""
_GENERATION = re.compile(r"streams-([0-9]{1,4})")
_PORT_TAKEN = re.compile(r"Error listening on port|Can't listen to the monitor port")


class LogServer:
    """The nats-server of one node, with its files in `folder`.

    `program`: nats-server, if it is not the one that PYESDB_NATS_SERVER or PATH has.
    """

    def __init__(
        self, cluster: Cluster, folder: Path, program: str | os.PathLike[str] | None = None
    ) -> None:
        self.cluster = cluster
        self.folder = Path(folder).resolve()
        self.server_name = ""
        self.url = ""
        """For clients of this machine, as `user` with `password`."""
        self.user = USER
        self.password = Secret("")
        self.system_user = SYSTEM_USER
        self.system_password = Secret("")
        self.adopted = False
        """Whether it was running already."""
        self._given = program
        self.generation = 1
        """That of the logs."""
        self._file = self.folder / CONFIGURATION
        self._log = self.folder / "nats-server.log"
        self._lock: LockFile | None = None
        self._process: subprocess.Popen[bytes] | None = None
        self._port = 0
        self.monitor = Monitor(0, Secret(""))
        self._stopping = threading.Event()
        self._watcher: threading.Thread | None = None
        self._changing = threading.Lock()
        """Held while the process is replaced."""
        self._began = 0
        """The size of the log when the node started."""
        self.emptied: frozenset[str] = frozenset()
        """Nodes that were drained, and whose servers have no logs any more."""
        self.is_full = False
        """Whether the logs have reached the server's limit, so that it takes no entries."""
        self._disabled = 0
        """How often in a row the server has said that it takes no entries."""
        self._had_others = False
        """Whether the server has been connected to another one since it started."""
        self._certificate: CheckedCopy | None = None
        if cluster.tls is not None and cluster.others:
            self._certificate = CheckedCopy(cluster.tls, cluster.own.host, self.folder)

    def start(self, check: Callable[[], None] = lambda: None) -> None:
        """Start the server, or go on with the one that this node has left.

        `check` is called before a new process starts, and prevents that by raising an error.
        Raises InvalidConfig without a suitable nats-server, DatabaseLocked while another process
        uses the folder, Fault if the server does not start.
        """
        program, version = find_program(self._given)
        self.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._take_lock()
        try:
            self._start(program, version, check)
        except BaseException:
            self._release()
            raise

    def _start(self, program: Path, version: str, check: Callable[[], None]) -> None:
        kept = self._kept()
        self._began = _size(self._log)
        if self._certificate is not None:
            self._certificate.make()
        pid = self._pid()
        self.adopted = False
        if pid is not None:
            self.adopted = _answers(kept, self._configure(program, kept), version)
            if not self.adopted:
                logger.info("replacing the nats-server that was left, process %d", pid)
                end_process(self.folder, pid)
        if not self.adopted:
            self._wait_for_log_port()  # first: if a local process is in the way, name it
            check()
            self._launch(program, version, kept)
        elif self._certificate is not None:  # it may have an older one
            self._reload()
        self.server_name = kept.server_name
        self.url = f"nats://{LOOPBACK}:{kept.port}"
        self.password, self.system_password = Secret(kept.password), Secret(kept.system_password)
        self._port, self.monitor = kept.port, kept.monitor
        self._stopping = threading.Event()
        self._watcher = threading.Thread(
            target=self._watch, args=(self._stopping,), name="pyesdb-log-server", daemon=True
        )
        self._watcher.start()

    def take_no_logs(self, *, yes: bool) -> None:
        """Let the server get no new logs, because its node is drained; or get them again."""
        with self._changing:
            kept, pid = self._kept(), self._pid()
            if kept.takes_no_logs != yes and pid is not None:
                kept.takes_no_logs = yes
                write_private(self.folder / "server.json", msgspec.json.encode(kept).decode())
                self._configure(find_program(self._given)[0], kept)
                self._reload()

    def begin_again(self, generation: int) -> bool:
        """Delete the logs of this node unless they are of this generation; returns whether it did.

        Then new ones can be made, together with the others that do the same.
        """
        with self._changing:
            if generation <= self.generation:
                return False
            self.generation = generation
            if self._watcher is None:
                return True  # `start` does the rest
            logger.warning("the logs of this node are deleted, and begin anew (%d)", generation)
            self._end()
            self._began = _size(self._log)
            self._start_again()
            return True

    def check_sync(self) -> None:
        """Raise InvalidConfig unless the server, which takes clients by now, syncs each entry."""
        answers = (self.monitor.ask("/jsz") for _ in range(3))
        state = next(filter(None, answers), None)
        if state is None:
            raise Fault(f"nats-server does not tell its settings: see {self._log}, and start again")
        settings: dict[str, Any] = state.get("config") or {}
        if settings and not state.get("disabled") and not settings.get("sync_always"):
            raise InvalidConfig(
                "nats-server would acknowledge entries before they are on the disk, though "
                f"{self._file} says sync_interval: always: use a release that knows it"
            )

    def has_majority(self) -> bool:
        """Whether the group of the servers can decide anything, as far as this one knows."""
        if len(self.cluster.members) == 1:
            return True
        state = self.monitor.ask("/jsz") or {}
        group: dict[str, Any] = state.get("meta_cluster") or {}
        others: list[dict[str, Any]] = group.get("replicas") or []
        running = 1 + sum(1 for each in others if not each.get("offline"))
        return bool(group.get("leader")) and 2 * running > int(group.get("cluster_size", 0))

    def wait_until_formed(self, timeout_s: float, check: Callable[[], None] | None = None) -> None:
        """Wait until the servers of all members have formed a cluster that has a leader.

        `check` is called now and then, and may end that by an error.
        Raises LeaderUnavailable at the deadline, which names the members that are missing; Fault
        if the server has stopped; InvalidConfig if it would acknowledge entries before an fsync.
        """
        end = time.monotonic() + timeout_s
        checked = reported = time.monotonic()
        awaited: tuple[Member, ...] = ()
        while True:
            if time.monotonic() > checked + CHECK_S:
                if check is not None:
                    check()
                before, awaited = awaited, self.missing()
                if awaited and (awaited != before or time.monotonic() > reported + REMIND_S):
                    logger.info("the cluster is not complete: %s", _no_connection(awaited))
                    reported = time.monotonic()
                checked = time.monotonic()
            state = self.monitor.ask("/jsz")
            if state is not None and self._formed(state):
                self.check_sync()
                return
            with self._changing:
                stopped = self._pid() is None
            if stopped:
                raise Fault(f"nats-server has stopped: {self._reason()}")
            if time.monotonic() >= end:
                raise LeaderUnavailable(self._unformed(state, timeout_s))
            time.sleep(POLL_S)

    def stop(self) -> None:
        """End the server gracefully, also one that another process started."""
        self._stopping.set()
        if self._watcher is not None:
            self._watcher.join()
        self._end()
        self._release()

    def _end(self) -> None:
        """End the process, also one that another process started."""
        pid = self._pid()
        if pid is not None:
            end_process(self.folder, pid)
        if self._process is not None:
            self._process.wait()
            self._process = None

    # --- files ----------------------------------------------------------------------------------

    def _take_lock(self) -> None:
        lock = LockFile(self.folder / "lock")
        if not lock.try_acquire(self):
            pid = lock.holder() or 0
            lock.close()
            command = command_of(pid)
            raise DatabaseLocked(
                f"the log server in {self.folder} belongs to process {pid} ({command}): stop it "
                "first",
                pid=pid,
                host=socket.gethostname(),
                command=command,
            )
        self._lock = lock

    def _release(self) -> None:
        if self._lock is not None:
            if self._certificate is not None:
                self._certificate.delete()
            self._lock.release(self)
            self._lock.close()
            self._lock = None

    def _kept(self) -> Kept:
        """What is known of the server from earlier starts, or what a new one begins with."""
        path = self.folder / "server.json"
        try:
            kept = msgspec.json.decode(path.read_bytes(), type=Kept)
        except FileNotFoundError:
            kept = Kept("", 0, 0, secrets.token_urlsafe(32), secrets.token_urlsafe(32), 0)
            found = map(_GENERATION.fullmatch, os.listdir(self.folder))
            kept.generation = max([1, *(int(name[1]) for name in found if name)])
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise Fault(
                f"{path} is damaged ({error}): delete it, and a new one is written"
            ) from error
        is_alone = len(self.cluster.members) == 1
        if kept.is_alone not in (None, is_alone):  # its streams would be lost
            raise InvalidConfig(self._other_number(was_alone=bool(kept.is_alone)))
        kept.is_alone = is_alone
        self.generation = kept.generation = max(kept.generation, self.generation)
        name = self._name_of_streams()
        if not name or name != kept.server_name:
            if kept.server_name:
                logger.warning("the streams of %s are lost: it joins anew", kept.server_name)
            kept.server_name = name = new_server_name(self.cluster.node)
            (self._streams / "jetstream").mkdir(mode=0o700, parents=True, exist_ok=True)
            write_private(self._streams / "server_name", name)
            write_private(path, msgspec.json.encode(kept).decode())
        return kept

    def _other_number(self, *, was_alone: bool) -> str:
        if was_alone:
            return (
                f"the cluster {self.cluster.name} was started with one node, whose logs others "
                f"cannot share: delete {self.folder}, start all nodes, then make new logs by "
                "`pyesdb cluster recover`"
            )
        return (
            f"the cluster {self.cluster.name} was started with several nodes, and cannot change to "
            "one: start a new cluster, and give it the backups of this one"
        )

    @property
    def _streams(self) -> Path:
        return self._streams_of(self.generation)

    def _streams_of(self, generation: int) -> Path:
        return self.folder / ("streams" if generation == 1 else f"streams-{generation}")

    def _name_of_streams(self) -> str:
        """Which server wrote the streams; "" if there are none."""
        if not (self._streams / "jetstream").is_dir():
            return ""
        try:
            return (self._streams / "server_name").read_text("utf-8")
        except FileNotFoundError:
            return ""

    def _configure(self, program: Path, kept: Kept) -> str:
        """Write the configuration, let the program check it, and return its digest."""
        cluster = self.cluster
        if self._certificate is not None:
            cluster = cluster._replace(tls=self._certificate.tls)
        write_private(self._file, configuration(cluster, kept, self.folder, self._streams))
        return self._validate(program)

    def _validate(self, program: Path) -> str:
        """Let the program check its configuration, and return the digest. Raises InvalidConfig."""
        done = subprocess.run(
            [program, "-t", "-c", self._file], capture_output=True, text=True, check=False
        )
        said = f"{done.stdout}{done.stderr}".strip()
        found = re.search(r"sha256:[0-9a-f]{64}", said)
        if done.returncode or not found:
            raise InvalidConfig(f"nats-server refuses its configuration: {said:.500}")
        return found[0]

    # --- the process ----------------------------------------------------------------------------

    def _pid(self) -> int | None:
        """The pid of this folder's server, also if an earlier process started it."""
        if self._process is not None and self._process.poll() is None:
            return self._process.pid  # it may not have written its pid yet
        return process_of(self.folder)

    def _launch(self, program: Path, version: str, kept: Kept, *, move: bool = True) -> None:
        """Start the program on free ports, the same as before if possible.

        Without `move` it is an error if another program uses one of them.
        """
        self._had_others = False
        self._wait_for_log_port()
        for former in map(self._streams_of, range(1, self.generation)):
            if former.exists():  # nothing else: an administrator may have made copies beside them
                shutil.rmtree(former.resolve())
        free = shutil.disk_usage(self.folder).free
        used = sum(map(_size, self._streams.rglob("*")))
        kept.max_file = max(kept.max_file, MAX_FILE_MIN, used + free // 4 * 3)
        reason = ""
        for _ in range(ATTEMPTS):
            ports = free_ports(kept.port, kept.monitor_port, among=OF_LOG_SERVERS)
            if not move and ports != [kept.port, kept.monitor_port]:
                taken = kept.port if ports[0] != kept.port else kept.monitor_port
                raise Fault(_in_use(LOOPBACK, taken))
            kept.port, kept.monitor_port = ports
            write_private(self.folder / "server.json", msgspec.json.encode(kept).decode())
            digest = self._configure(program, kept)
            logged = _size(self._log)
            process = self._process = self._spawn(program)
            end = time.monotonic() + START_S
            while process.poll() is None:
                if _answers(kept, digest, version):
                    return
                if time.monotonic() >= end:
                    end_process(self.folder, process.pid)
                    process.wait()
                    raise Fault(
                        f"nats-server did not answer within {START_S:.0f} s, and was ended: see "
                        f"{self._log}"
                    )
                time.sleep(POLL_S)
            reason = self._reason(logged)
            if not _PORT_TAKEN.search(reason):  # by another program, since it was found free
                break
        raise Fault(f"nats-server did not start: {reason}")

    def _wait_for_log_port(self) -> None:
        """Raise Fault if another program has it. The server would notice only after a while."""
        host, port = listen_host(self.cluster.own.host), self.cluster.own.log_port
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        end = time.monotonic() + PORT_S
        while len(self.cluster.members) > 1:
            try:
                socket.create_server((host, port), family=family).close()
            except OSError as error:
                if error.errno == errno.EADDRINUSE:
                    if time.monotonic() < end:
                        time.sleep(POLL_S)
                        continue
                    raise Fault(f"nats-server did not start: {_in_use(host, port)}") from None
            return

    def _spawn(self, program: Path) -> subprocess.Popen[bytes]:
        with open(self.folder / "nats-server.out", "wb") as out:
            return subprocess.Popen(
                [program, "-c", self._file],
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=out,
                start_new_session=True,
            )

    def _reason(self, start: int = 0) -> str:
        """Why the server has ended: the last error that it logged since `start`, or its output."""
        errors = re.findall(r"\[(?:FTL|ERR)\] (.*)", self._logged(start))
        if errors:
            return errors[-1]
        with suppress(OSError):
            if said := (self.folder / "nats-server.out").read_text("utf-8", "replace").strip():
                return said[:500]
        return f"see {self._log}"

    def _logged(self, start: int) -> str:
        """The end of the server's log, from `start` on."""
        with suppress(OSError), open(self._log, "rb") as log:
            if start <= _size(self._log):  # else it has begun a new file
                log.seek(max(start, _size(self._log) - 65536))
            return log.read().decode("utf-8", "replace")
        return ""

    # --- the cluster ----------------------------------------------------------------------------

    def _formed(self, state: dict[str, Any]) -> bool:
        """Whether streams can be used, as far as this server knows."""
        if state.get("disabled") or not state.get("config"):
            return False
        if len(self.cluster.members) > 1:
            group: dict[str, Any] = state.get("meta_cluster") or {}
            if not group.get("leader"):
                return False
            if group.get("cluster_size") != len(self.cluster.members):
                return False
        with suppress(OSError), socket.create_connection((LOOPBACK, self._port), 1):
            return True  # it listens for clients as soon as it has opened all streams
        return False

    def _watch(self, stopping: threading.Event) -> None:
        """Restart the server if it ends or stops working, and remove former servers."""
        tidied = asked = -inf
        replicas = StoppedReplicas(self.cluster)
        while not stopping.wait(WATCH_S):
            try:
                if time.monotonic() > asked + STATE_S:
                    state = self.monitor.ask("/jsz") or {}
                    self._note_if_full(state)
                    self._end_if_disabled(state)
                    self._start_again_if_alone()
                    asked = time.monotonic()
                if replicas.needs_restart(self.monitor):
                    with self._changing:
                        self._end()
                        self._start_again()
                with self._changing:
                    runs = self._pid() is not None
                    if not runs:
                        self._report_end()
                        self._start_again()
                if not runs:
                    tidied = -inf
                else:
                    self._renew_certificate()
                    now = time.monotonic()
                    if now > tidied + TIDY_S and self._tidy():
                        tidied = now
            except (PyesdbError, OSError) as error:
                logger.warning("watching nats-server: %s", error)
            except Exception:  # noqa: BLE001  (this thread must go on)
                logger.exception("watching nats-server")

    def _note_if_full(self, state: dict[str, Any]) -> None:
        settings: dict[str, Any] = state.get("config") or {}
        was_full, limit = self.is_full, settings.get("max_storage", inf)
        self.is_full = state.get("storage", 0) > limit
        if self.is_full and not was_full:
            logger.error(
                "The logs in %s have reached their limit of %d MiB, so this node takes no entries. "
                "Make room on its disk and restart it, which raises the limit.",
                self.folder,
                limit >> 20,
            )

    def _end_if_disabled(self, state: dict[str, Any]) -> None:
        """End a server that takes no entries since its disk was full, as soon as there is room.

        It would not begin again by itself.
        """
        self._disabled = self._disabled + 1 if state.get("disabled") else 0
        if self._disabled < _CERTAIN:
            return
        if shutil.disk_usage(self.folder).free >= ROOM_BYTES:
            logger.warning(
                "nats-server takes no entries, and is started again: %s", self._reason(self._began)
            )
            with self._changing:
                self._end()
            self._disabled = 0
        elif self._disabled == _CERTAIN:
            logger.error(
                "the disk with %s is full, so this node takes no entries. The others go on. Make "
                "room: then it goes on by itself",
                self.folder,
            )

    def _start_again_if_alone(self) -> None:
        """Keep a server that has lost all others from holding elections until one is back.

        Each election counts up its term. With a higher term it would depose the first leaders that
        the others elect, which doubles the pause. A new process waits for a connection first.
        """
        asked = self._process
        routes = self.monitor.ask("/routez") if self.cluster.others else None
        with self._changing:
            if routes is None or asked is not self._process:  # `begin_again` has replaced it
                return
            had_others, self._had_others = self._had_others, bool(routes.get("routes"))
            if had_others and not self._had_others:
                logger.warning("nats-server has lost all others, and starts again to wait for them")
                self._end()
                self._start_again()

    def _report_end(self) -> None:
        status = None if self._process is None else self._process.returncode
        reason = f": {self._reason()}" if status and status > 0 else ""
        logger.warning("nats-server has ended, and is started again%s", reason)

    def _start_again(self) -> None:
        """On the same ports, because the node is connected to them."""
        kept = self._kept()
        self._launch(*find_program(self._given), kept, move=False)
        self.server_name = kept.server_name

    def _reload(self) -> None:
        """Let the server read its configuration and its certificate again."""
        if (pid := self._pid()) is not None:
            os.kill(pid, signal.SIGHUP)

    def _renew_certificate(self) -> None:
        """Let the server read its certificate again if the files have changed."""
        if self._certificate is None:
            return
        with self._changing:
            if self._certificate.renew(lambda: self._validate(find_program(self._given)[0])):
                self._reload()
                logger.info("nats-server reads its certificate again")

    def _tidy(self) -> bool:
        """Remove former servers from the group; returns whether there are none."""
        if len(self.cluster.members) == 1:
            return True
        state = self.monitor.ask("/jsz") or {}
        group: dict[str, Any] = state.get("meta_cluster") or {}
        if not group.get("leader"):
            return False
        if group.get("cluster_size") == len(self.cluster.members) and not self.emptied:
            return True
        self._remove_former(group)
        return False

    def _remove_former(self, group: dict[str, Any]) -> None:
        """Remove servers that will not come back: of nodes that were replaced, or lost their data.

        They count for the majority. When every member has a server that is connected, the others
        are such ones. A member that was drained may have left, too.
        """
        replicas: list[dict[str, Any]] = group.get("replicas") or []
        online = sorted(
            [node_of(str(each["name"])) for each in replicas if not each.get("offline")]
        )
        left = self.emptied.difference(online)
        if online != [member.name for member in self.cluster.others if member.name not in left]:
            return
        if any(member.name not in left for member in self.missing()):
            return
        for former in replicas:
            if former.get("offline"):
                why = remove_server(
                    self.url, self.system_user, self.system_password, str(former["peer"])
                )
                logger.info("removing the server %s: %s", former["name"], why or "done")

    def missing(self) -> tuple[Member, ...]:
        """The other members to whose servers this one has no connection."""
        found = set(map(node_of, self.connected()))
        return tuple([member for member in self.cluster.others if member.name not in found])

    def connected(self) -> set[str]:
        """The names of the servers to which this one has connections."""
        return {server.name for server in self.remote_servers()}

    def remote_servers(self) -> list[RemoteLogServer]:
        """The servers to which this one has connections. Two of them may have the same name."""
        routes: list[dict[str, Any]] = (self.monitor.ask("/routez") or {}).get("routes") or []
        found = {
            route.get("remote_id"): RemoteLogServer(str(route["remote_name"]), str(route.get("ip")))
            for route in routes
            if route.get("remote_name")  # else the handshake is not over
        }
        return list(found.values())

    def has_met_its_name(self) -> bool:
        """Whether a server with the same name has connected to this one since the node started."""
        return "Remote server has a duplicate name" in self._logged(self._began)

    def refusing(self) -> list[Member]:
        """The other members whose servers belong to another cluster, or have another secret."""
        places = set(_REFUSED.findall(self._logged(self._began)))
        return [member for member in self.missing() if places & _places(member)]

    def _unformed(self, state: dict[str, Any] | None, timeout_s: float) -> str:
        name = self.cluster.name
        late = f"the log servers of the cluster {name!r} were not ready within {timeout_s:g} s: "
        if state is None:
            return f"{late}that of this node does not answer; see {self._log}"
        if state.get("disabled"):
            return f"{late}that of this node cannot use its disk: {self._reason()}"
        if missing := self.missing():
            return late + _no_connection(missing)
        group: dict[str, Any] = state.get("meta_cluster") or {}
        size, leader = group.get("cluster_size"), group.get("leader")
        return (
            f"{late}all are connected; their group has {size} servers and "
            f"{f'the leader {leader}' if leader else 'no leader'}. See {self._log}. If most nodes "
            "have lost their logs, `pyesdb cluster recover` makes new ones. If no node has stores "
            f"yet, stop all and delete the directory {self.folder.name} of each"
        )


def _no_connection(missing: tuple[Member, ...]) -> str:
    places = ", ".join([f"{each.name} ({in_url(each.host)}:{each.log_port})" for each in missing])
    return (
        f"no connection to {places}. Start these nodes with the same cluster name, secret and list "
        "of nodes, and check that the ports can be reached"
    )


def _in_use(host: str, port: int) -> str:
    """The message for an address at which another process listens."""
    what = f"{in_url(host)}:{port}: address already in use"
    pids = holders_of(host, port)
    if not pids:
        return (
            f"{what} by a process that this user cannot see. Find it as root with "
            f"`lsof -iTCP:{port}`, and stop it"
        )
    holders = " and ".join([f"process {pid} ({command_of(pid)})" for pid in pids])
    return (
        f"{what} by {holders}. A nats-server keeps running when its node is killed, even if the "
        f"directory is deleted. If nothing needs it, stop it: `kill {' '.join(map(str, pids))}`"
    )


def _places(member: Member) -> set[str]:
    """The addresses of a member's server, as nats-server logs them."""
    try:
        found = socket.getaddrinfo(member.host, member.log_port, type=socket.SOCK_STREAM)
    except OSError:
        return set()
    return {f"{in_url(str(address[0]))}:{member.log_port}" for *_, address in found}


def end_left_server(folder: Path) -> None:
    """End the server that a killed node has left in a folder, unless a new process has it."""
    lock = LockFile(folder / "lock")
    try:
        if lock.try_acquire(lock) and (pid := process_of(folder)) is not None:
            end_process(folder, pid)
    finally:
        lock.close()


def _answers(kept: Kept, digest: str, version: str) -> bool:
    """Whether a server with this name, configuration and release answers."""
    found = kept.monitor.ask("/varz") or {}
    return (found.get("server_name"), found.get("config_digest"), found.get("version")) == (
        kept.server_name,
        digest,
        version,
    )


def _size(path: Path) -> int:
    try:
        return path.stat().st_size
    except FileNotFoundError:
        return 0
