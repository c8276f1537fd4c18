"""Starts and restarts the nats-server of a node, which stores the logs as JetStream streams.

The server runs in its own session. It therefore survives a crash of this process, unless a service
manager also kills it, and the other nodes keep their majority. At the next start, the node finds
the server through its monitoring port, and adopts it if its name, configuration and release match.
"""

import os
import re
import shutil
import subprocess
import threading
import time
from collections.abc import Callable
from contextlib import closing
from math import inf
from pathlib import Path

from pyesdb.cluster.members import Cluster, Member
from pyesdb.cluster.nats.configuration import USER, NatsSettings
from pyesdb.cluster.nats.data import ServerData
from pyesdb.cluster.nats.group import NodeKnowledge, ServerGroup, describe_missing
from pyesdb.cluster.nats.monitoring import Monitor
from pyesdb.cluster.nats.ports import (
    LOOPBACK,
    OF_LOG_SERVERS,
    explain_busy_port,
    free_ports,
    wait_for_log_port,
)
from pyesdb.cluster.nats.process import (
    describe_if_untested,
    end_process,
    find_program,
    find_server_pid,
)
from pyesdb.cluster.nats.replies import JetStreamState, Routes, ServerIdentity
from pyesdb.cluster.nats.stopped_replicas import StoppedReplicaWatch
from pyesdb.engine.sqlite.files import size_of
from pyesdb.engine.sqlite.locks import LockFile
from pyesdb.model.access import Secret
from pyesdb.model.error_text import SEE_ERRORS
from pyesdb.model.errors import Fault, InvalidConfig, LeaderUnavailable, PyesdbError
from pyesdb.platform.processes import DETACHED
from pyesdb.platform.signals import request_reload
from pyesdb.runtime.concurrency.threads import spawn_thread
from pyesdb.runtime.telemetry.log import cluster_logger as logger

START_S = 60.0
"""Timeout for the monitoring port to answer at startup. The server opens its streams afterwards."""
POLL_S = 0.05
CHECK_S = 1.0
REMIND_S = 30.0
"""How often to repeat the message that lists the nodes that a forming cluster is waiting for."""
TIDY_S = 2.0
"""How often to check for former servers after a check has found none."""
WATCH_S = 0.5
"""How often to check whether the server is running, and whether a former server must be removed.
The group accepts only one membership change at a time."""
STATE_S = 2.0
"""How often to check whether the server is disabled by a full disk, or has lost all its peers.

The server starts an election no earlier than 3 s after losing its peers.
"""
_DISABLED_CHECKS = 2
"""Require this many consecutive "disabled" reports: every start briefly reports that state."""
ROOM_BYTES = 64 << 20
"""The free disk space required to restart a server that a full disk has disabled."""
CATCH_UP_S = 15.0
"""The time allowed for restarting a disabled server, and for catching up with the logs."""
REPAIR_S = 3.0
"""The pause before a damaged server that could not be repaired is started again."""
SETTLE_S = 20.0
"""How long a leader may stay in office after it has lost its majority."""
ATTEMPTS = 5
_ENVIRONMENT = {"GOGC": "50"}
"""Defaults for the server's environment. By default, Go lets garbage double the heap, which
is most of a node's memory when hundreds of streams come and go."""
_PORT_TAKEN = re.compile(r"Error listening on port|listen to the monitor port")


class LogServer:
    """The nats-server of one node, with its files in `folder`."""

    group: ServerGroup
    """Set by `start`."""

    def __init__(self, cluster: Cluster, folder: Path) -> None:
        self.cluster, self.folder = cluster, Path(folder).resolve()
        self.data = ServerData(cluster, self.folder)
        self.server_name = ""
        self.version = ""
        """The release of the server. A restart may find an upgraded program."""
        self.url, self.user, self.password = "", USER, Secret("")
        """The address and the credentials for clients on this machine."""
        self.monitor = Monitor(0, Secret(""))
        self.adopted = False
        """True if the server was running already."""
        self._process: subprocess.Popen[bytes] | None = None
        self._stopping = threading.Event()
        self._watcher: threading.Thread | None = None
        self._process_lock = threading.Lock()
        """Held while nats-server is reconfigured or restarted."""
        self.is_full = False
        """True if the logs have reached the server's size limit, so that it accepts no entries."""
        self._disabled = 0
        """The number of consecutive checks in which the server reported that it is disabled."""
        self._caught_up_at = -inf
        """When a server that was disabled counts as working again (monotonic seconds)."""
        self._had_others = False
        """True if the running server process was connected to another server at the last check."""
        self.check_replaceable: Callable[[], None] | None = None
        """Raises PyesdbError unless other nodes have all logs. If None, damaged data is kept."""
        self.knowledge = NodeKnowledge()
        self._launch_offset = 0
        """The size of the server's log file when its process started."""
        self._damage = ""
        """The last error logged about corruption that could not be repaired, or ""."""

    def start(self, check: Callable[[], None] = lambda: None) -> None:
        """Start the server, or adopt a server that an earlier process of this node left running.

        `check` is called before a new process starts, and can prevent the start by raising an
        error. Raises InvalidConfig if no suitable nats-server is found, DatabaseLocked if another
        process uses the folder, and Fault if the server does not start.
        """
        program, version = find_program()
        self.data.lock()
        try:
            settings = self._adopt_or_launch(program, version, check)
        except BaseException:
            self.data.unlock()
            raise
        self._record_version(version)
        self.server_name, self.monitor = settings.server_name, settings.monitor
        self.url, self.password = settings.url, Secret(settings.password)
        self.group = ServerGroup(self.cluster, settings, self.data)
        self._stopping = threading.Event()
        self._watcher = spawn_thread("pyesdb-log-server", self._watch)

    def _record_version(self, version: str) -> None:
        if version != self.version and (warning := describe_if_untested(version)):
            logger.warning("%s. If you can, hold its package at a tested version.", warning)
        self.version = version

    def _adopt_or_launch(
        self, program: Path, version: str, check: Callable[[], None]
    ) -> NatsSettings:
        settings = self.data.load()
        self._launch_offset = self.data.began = size_of(self.data.log)
        if self.data.certificate is not None:
            self.data.certificate.make()
        self.adopted = False
        if (pid := self._pid()) is not None:
            digest = self.data.configure(program, settings, save=False)
            self.adopted = _is_answering(settings, digest, version)
            if not self.adopted:
                logger.info("Replacing a leftover nats-server, process %d.", pid)
                end_process(self.folder, pid)
        if not self.adopted:
            wait_for_log_port(self.cluster)  # first, so that the error names a local process
            check()
            self._launch(program, version, settings)
        elif self.data.certificate is not None:  # the server may use an older certificate
            self._reload()
        return settings

    def set_draining(self, *, yes: bool) -> None:
        """Stop (`yes`) or resume placing new logs on this server. Used to drain a node."""
        with self._process_lock:
            settings = self.data.load()
            if settings.takes_no_logs != yes and self._pid() is not None:
                settings.takes_no_logs = yes
                self.data.configure(find_program()[0], settings)
                self._reload()

    def reconfigure(self, *, is_guest: bool) -> None:
        """Update the running server's routes to the current members, and set its guest tag."""
        with self._process_lock:
            self.data.is_guest = is_guest
            if self._pid() is not None:
                before = self.data.file.read_bytes()
                self.data.configure(find_program()[0], self.data.load())
                if self.data.file.read_bytes() != before:
                    self._reload()

    def begin_generation(self, generation: int, prepare: Callable[[], None] = lambda: None) -> bool:
        """Delete this node's logs if they are older than `generation`. Return True if deleted.

        New logs can be created once the other nodes have also deleted their logs. `prepare` is
        called while a running server is stopped. If it raises an error, the logs are kept.
        """
        with self._process_lock:
            if generation <= self.data.generation:
                return False
            if self._watcher is None:
                self.data.generation = generation
                return True  # `start` does the rest
            self._stop_process()
            was_alone = not self.cluster.others
            prepare()
            self.data.generation = generation
            logger.warning(
                "The logs of this node are deleted, and generation %d begins.", generation
            )
            if was_alone and self.data.certificate is not None:
                self.data.certificate.make()
            self.data.began = size_of(self.data.log)
            self._restart()
            return True

    def wait_until_started(self) -> None:
        """Wait until the server accepts clients, which may need a repair. Raises Fault."""
        deadline = time.monotonic() + START_S
        while not self.group.accepts_clients():
            if time.monotonic() >= deadline or (self._damage and not self.cluster.others):
                reason = self.data.explain_exit(self.data.began)
                raise Fault(self._damage or f"nats-server did not start: {reason}")
            time.sleep(POLL_S)

    def check_sync(self) -> None:
        """Raise InvalidConfig unless the server syncs each entry. Call once clients can connect."""
        attempts = (self.monitor.read("/jsz", JetStreamState) for _ in range(3))
        if (state := next(filter(None, attempts), None)) is None:
            raise Fault(f"nats-server did not report its settings: see {self.data.log}, and retry.")
        if state.config and not state.disabled and not state.config.sync_always:
            raise InvalidConfig(
                "nats-server would acknowledge entries before they are on the disk, though "
                f"{self.data.file} says sync_interval: always: use a release that supports this "
                "setting."
            )

    def wait_until_formed(
        self,
        timeout_s: float,
        check: Callable[[], None] = lambda: None,
        is_joining: Callable[[], bool] = lambda: False,
    ) -> None:
        """Wait until the members' servers have formed a group that has a leader.

        The group must have no former servers, unless this node `is_joining` a running cluster.
        `check` is called about once a second, and may end the wait by raising an error.
        At the deadline, raises LeaderUnavailable with the names of the missing members. Raises
        Fault if the server has stopped, and InvalidConfig if it would acknowledge entries before an
        fsync.
        """
        began = checked_at = reported_at = time.monotonic()
        awaited: tuple[Member, ...] = ()
        while True:
            if time.monotonic() > checked_at + CHECK_S:
                check()
                before, awaited = awaited, self.group.find_absent()
                if awaited and (awaited != before or time.monotonic() > reported_at + REMIND_S):
                    logger.info("The cluster is not complete: %s", describe_missing(awaited))
                    reported_at = time.monotonic()
                checked_at = time.monotonic()
            state = self.monitor.read("/jsz", JetStreamState)
            if state is not None and self.group.is_formed(state, is_joining=is_joining()):
                self.check_sync()
                return
            with self._process_lock:
                if self._pid() is None:
                    raise Fault(f"nats-server has stopped: {self.data.explain_exit()}")
            if time.monotonic() >= began + timeout_s:
                raise LeaderUnavailable(self.group.explain_timeout(state, timeout_s))
            time.sleep(POLL_S)

    def stop(self) -> None:
        """Stop the server gracefully, even if another process started it."""
        self._stopping.set()
        if self._watcher is not None:
            self._watcher.join()
        self._stop_process()
        self.data.unlock()

    def _stop_process(self) -> None:
        if (pid := self._pid()) is not None:
            end_process(self.folder, pid)
        if self._process is not None:
            self._process.wait()
            self._process = None

    def _pid(self) -> int | None:
        """Return the pid of this folder's server, even if an earlier process started the server."""
        if self._process is not None and self._process.poll() is None:
            return self._process.pid  # the server may not have written its pid yet
        return find_server_pid(self.folder)

    def _launch(
        self, program: Path, version: str, settings: NatsSettings, *, may_move: bool = True
    ) -> None:
        """Start nats-server on its previous ports if they are free, or else on other ports.

        If `may_move` is false, raises Fault instead of changing a port.
        """
        self._had_others = False
        self._record_version(version)
        wait_for_log_port(self.cluster)
        self.data.make_room(settings)
        reason = ""
        for _ in range(ATTEMPTS):
            ports = free_ports(settings.port, settings.monitor_port, among=OF_LOG_SERVERS)
            if not may_move and ports != [settings.port, settings.monitor_port]:
                port = settings.port if ports[0] != settings.port else settings.monitor_port
                raise Fault(explain_busy_port(LOOPBACK, port))
            settings.port, settings.monitor_port = ports
            digest = self.data.configure(program, settings)
            log_offset = self._launch_offset = size_of(self.data.log)
            with open(self.data.out, "wb") as out:
                process = self._process = subprocess.Popen(
                    [program, "-c", self.data.file],
                    stdin=subprocess.DEVNULL,
                    stdout=out,
                    stderr=out,
                    env=_ENVIRONMENT | os.environ,
                    **DETACHED,
                )
            deadline = time.monotonic() + START_S
            while process.poll() is None:
                if _is_answering(settings, digest, version):
                    return
                if time.monotonic() >= deadline:
                    end_process(self.folder, process.pid)
                    process.wait()
                    raise Fault(
                        f"nats-server did not answer within {START_S:.0f} s, and was stopped: see "
                        f"{self.data.log}"
                    )
                time.sleep(POLL_S)
            if self.data.find_damage(log_offset):
                return  # treat the server as started; `_watch` repairs the damage
            reason = self.data.explain_exit(log_offset)
            if not _PORT_TAKEN.search(reason):  # another program may have just taken the port
                break
        raise Fault(f"nats-server did not start: {reason}")

    def _watch(self) -> None:
        """Restart the server if it exits or stops working; remove former servers from the group."""
        cleaned_at = polled_at = -inf
        replicas = StoppedReplicaWatch(self.cluster)
        while not self._stopping.wait(WATCH_S):
            try:
                if time.monotonic() > polled_at + STATE_S:
                    state = self.monitor.read("/jsz", JetStreamState) or JetStreamState()
                    self._check_full(state)
                    self._stop_if_disabled(state)
                    self._restart_if_alone()
                    polled_at = time.monotonic()
                if replicas.needs_restart(self.monitor):
                    self._restart_replicas()
                if not self._repair():
                    self._stopping.wait(REPAIR_S)
                if self._stopping.is_set():
                    return
                with self._process_lock:
                    if self._pid() is None:
                        code = self._process.returncode if self._process else None
                        reason = f": {self.data.explain_exit()}" if code and code > 0 else ""
                        logger.warning("nats-server has ended, and is started again%s", reason)
                        self._restart()
                        cleaned_at = -inf
                        continue
                self._renew_certificate()
                if time.monotonic() > cleaned_at + TIDY_S and self.group.remove_former_servers(
                    self.server_name, self.knowledge
                ):
                    cleaned_at = time.monotonic()
            except (PyesdbError, OSError) as error:
                logger.warning("Monitoring nats-server failed: %s", error)
            except Exception:  # noqa: BLE001  (this thread must keep running)
                logger.exception("Monitoring nats-server failed.")

    def _restart_replicas(self) -> None:
        """Restart the server. If the data is corrupt, only stop it, so that `_repair` runs."""
        with self._process_lock:
            if self.data.find_damage(self._launch_offset):
                self._stop_process()
            else:
                self._restart()

    def _repair(self) -> bool:
        """Discard the data of a damaged server that has ended. Return False if that is not safe.

        The server rejoins under a new name. Deleting only the damaged file would let the server
        vote under its old name, without entries that it has acknowledged. The data is not set
        aside, because no erasure would reach it there.
        """
        with self._process_lock:
            process = self._process
            damage = self.data.find_damage(self._launch_offset) if self._pid() is None else ""
        if not damage or self.check_replaceable is None:
            return not damage
        if self._had_others and self._stopping.wait(SETTLE_S):  # leaders may have depended on it
            return False
        with self._process_lock:
            if process is not self._process:  # `begin_generation` has replaced the data
                return True
            try:
                self.check_replaceable()
            except PyesdbError as error:
                self._report_damage(damage, error)
                return False
            logger.warning(
                "The logs of this node are damaged (%s), so it deletes them and copies them from "
                "the other nodes. Check its disk.",
                damage,
            )
            self.data.discard_streams()
            self._launch_offset, self._damage = size_of(self.data.log), ""
            return True

    def _report_damage(self, damage: str, obstacle: PyesdbError) -> None:
        message = (
            f"The logs of this node are damaged ({damage}), and it cannot copy them from other "
            f"nodes: {str(obstacle).rstrip('.')}. Nothing was deleted. Start all nodes. "
            f"{SEE_ERRORS}"
        )
        if message != self._damage:
            self._damage = message
            logger.error("%s", message)

    def _check_full(self, state: JetStreamState) -> None:
        was_full, limit = self.is_full, state.config.max_storage if state.config else None
        self.is_full = limit is not None and state.storage > limit
        if limit is not None and self.is_full and not was_full:
            logger.error(
                "The logs in %s have reached their limit of %d MiB, so this node takes no entries. "
                "Make room on its disk and restart it, which raises the limit.",
                self.folder,
                limit >> 20,
            )

    def is_disabled(self) -> bool:
        """Return True if the server is disabled, or was disabled by a full disk within CATCH_UP_S.

        One check is enough, so that clients move to other nodes early. A server that is still
        opening its streams counts too, because it accepts no entries either.
        """
        return self._disabled > 0 or time.monotonic() < self._caught_up_at

    def _stop_if_disabled(self, state: JetStreamState) -> None:
        """Stop a server that a full disk has disabled, once space is available.

        The server would never resume by itself. `_watch` starts it again.
        """
        self._disabled = self._disabled + 1 if state.disabled else 0
        if self._disabled < _DISABLED_CHECKS:
            return
        self._caught_up_at = time.monotonic() + CATCH_UP_S
        if shutil.disk_usage(self.folder).free >= ROOM_BYTES:
            reason = self.data.explain_exit(self.data.began)
            logger.warning("nats-server takes no entries, and is started again: %s", reason)
            with self._process_lock:
                self._stop_process()
            self._disabled = 0
        elif self._disabled == _DISABLED_CHECKS:
            logger.error(
                "The disk with %s is full, so this node takes no entries. The others continue. "
                "Make room, and this node resumes by itself.",
                self.folder,
            )

    def _restart_if_alone(self) -> None:
        """Restart a server that has lost all its peers, so that it holds no elections while alone.

        Each election increments the server's term. With a higher term, it would later depose the
        first leaders that its peers elect, which doubles the outage. A new process waits for a
        connection before it starts an election.
        """
        process = self._process
        routes = self.monitor.read("/routez", Routes) if self.cluster.others else None
        with self._process_lock:
            # `begin_generation` replaced the process
            if routes is None or process is not self._process:
                return
            had_others, self._had_others = self._had_others, bool(routes.routes)
            if had_others and not self._had_others:
                logger.warning("nats-server has lost all its peers, and restarts to wait for them.")
                self._restart()

    def _restart(self) -> None:
        """Restart the server on the same ports, because the node's connections use them."""
        self._stop_process()
        settings = self.data.load()
        self._launch(*find_program(), settings, may_move=False)
        self.server_name = settings.server_name

    def _reload(self) -> None:
        if (pid := self._pid()) is not None:
            request_reload(pid)

    def _renew_certificate(self) -> None:
        copy = self.data.certificate
        with self._process_lock:
            if copy and copy.renew(lambda: self.data.validate(find_program()[0])):
                self._reload()
                logger.info("nats-server reads its certificate again.")


def stop_orphaned_server(folder: Path) -> None:
    """Stop the server that a killed node left running, unless a new node has locked the folder."""
    with closing(LockFile(folder / "lock")) as lock:
        if lock.try_acquire(lock) and (pid := find_server_pid(folder)) is not None:
            end_process(folder, pid)


def _is_answering(settings: NatsSettings, digest: str, version: str) -> bool:
    """True if a server with this name, configuration and release answers."""
    expected = ServerIdentity(settings.server_name, digest, version)
    return settings.monitor.read("/varz", ServerIdentity) == expected
