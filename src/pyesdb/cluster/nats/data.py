"""The folder of a node's nats-server: its name, its streams, its configuration and its output.

server.json     name, ports and passwords
nats.conf       the configuration, written at each start
certificate.pem, authority.pem   validated copies of the TLS files, present while the node runs
nats-server.log, .pid, .out
streams/        JetStream's data; the file server_name in it names the server that wrote the data
streams-N/      replaces streams/ in log generation N, from 2 on
"""

import os
import re
import secrets
import shutil
import socket
import subprocess
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import msgspec

from pyesdb.cluster.certificates import CertificateCopy
from pyesdb.cluster.members import Cluster
from pyesdb.cluster.nats.configuration import NatsSettings, name_server, render_configuration
from pyesdb.cluster.nats.process import CONFIGURATION
from pyesdb.cluster.private_files import write_private
from pyesdb.engine.sqlite.files import size_of
from pyesdb.engine.sqlite.locks import LockFile
from pyesdb.model.error_text import SEE_ERRORS
from pyesdb.model.errors import DatabaseLocked, Fault, InvalidConfig
from pyesdb.platform.files import remove_tree, rename
from pyesdb.platform.processes import describe_command
from pyesdb.runtime.telemetry.log import cluster_logger as logger

MAX_FILE_MIN = 16 << 30
"""The minimum size limit for all logs together. A smaller disk fills up first."""
_DAMAGE = re.compile(r"(?:\[FTL\] |\[WRN\] (?=Stream create failed))(.*: raft: .*corrupt.*)")
_DISCARDED = "discarded"
_GENERATION = re.compile(r"streams-([0-9]{1,4})")


class ServerData:
    """The files of one nats-server. Only the process that holds the lock may change them."""

    def __init__(self, cluster: Cluster, folder: Path) -> None:
        self._cluster, self._folder = cluster, folder
        self.file, self.log = folder / CONFIGURATION, folder / "nats-server.log"
        self.out = folder / "nats-server.out"
        self.generation = 1
        """The generation of the logs (`log_generation`)."""
        self.began = 0
        """The size of nats-server.log when the node or the current log generation started."""
        self.is_guest = False
        """True while the other nodes may not list this node. Its server then gets no logs."""
        self._lock: LockFile | None = None
        self._certificate = cluster.tls and CertificateCopy(cluster.tls, cluster.own.host, folder)

    @property
    def certificate(self) -> CertificateCopy | None:
        """The copy of the TLS files. A single node has no routes, and needs none."""
        return self._certificate if self._cluster.others else None

    def lock(self) -> None:
        """Create and lock the folder. Raises DatabaseLocked if another process uses it."""
        self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        lock = LockFile(self._folder / "lock")
        if not lock.try_acquire(self):
            pid = lock.holder() or 0
            lock.close()
            command = describe_command(pid)
            raise DatabaseLocked(
                f"The log server directory {self._folder} is locked by process {pid} ({command}): "
                "stop it first.",
                pid=pid,
                host=socket.gethostname(),
                command=command,
            )
        self._lock = lock

    def unlock(self) -> None:
        """Release the folder, if this object has locked it."""
        if self._lock is not None:
            if self.certificate is not None:
                self.certificate.delete()
            self._lock.release(self)
            self._lock.close()
            self._lock = None

    def load(self) -> NatsSettings:
        """Read or create server.json. If the server has lost its streams, assign it a new name."""
        path = self._folder / "server.json"
        try:
            settings = msgspec.json.decode(path.read_bytes(), type=NatsSettings)
        except FileNotFoundError:
            settings = NatsSettings(
                "", 0, 0, secrets.token_urlsafe(32), secrets.token_urlsafe(32), 0
            )
            matches = map(_GENERATION.fullmatch, os.listdir(self._folder))
            settings.generation = max([1, *(int(name[1]) for name in matches if name)])
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise Fault(
                f"{path} is damaged ({error}): delete the file, and the node will create it again "
                "at its next start."
            ) from error
        is_alone = len(self._cluster.members) == 1
        keeps_streams = self.generation <= settings.generation
        # the streams of a single server and those of a group have different formats
        if keeps_streams and settings.is_alone and not is_alone:
            raise InvalidConfig(
                f"The cluster {self._cluster.name} was started with one node, and the logs of a "
                "single node cannot be replicated to others. Start it as before, then run `pyesdb "
                f"cluster add`. {SEE_ERRORS}"
            )
        if keeps_streams and settings.is_alone is False and is_alone:
            raise InvalidConfig(
                f"The cluster {self._cluster.name} was started with several nodes, and cannot "
                "shrink to one node: start a new cluster, and restore this cluster's backups "
                "into it."
            )
        settings.is_alone = is_alone
        self.generation = settings.generation = max(settings.generation, self.generation)
        streams, name = self.streams, ""
        if (streams / "jetstream").is_dir():
            with suppress(FileNotFoundError):
                name = (streams / "server_name").read_text("utf-8")
        if not name or name != settings.server_name:
            if settings.server_name:
                logger.warning(
                    "The streams of %s are lost: it rejoins under a new name.", settings.server_name
                )
            settings.server_name = name = name_server(self._cluster.node)
            (streams / "jetstream").mkdir(mode=0o700, parents=True, exist_ok=True)
            write_private(streams / "server_name", name)
            self._save(settings)
        return settings

    def _save(self, settings: NatsSettings) -> None:
        write_private(self._folder / "server.json", msgspec.json.encode(settings).decode())

    @property
    def streams(self) -> Path:
        """The folder of JetStream's data."""
        return self._streams_dir(self.generation)

    def _streams_dir(self, generation: int) -> Path:
        return self._folder / ("streams" if generation == 1 else f"streams-{generation}")

    def find_damage(self, start: int) -> str:
        """Return the last corruption error that the server logged after offset `start`, or "".

        Only the server's log reports damage. If its wording changes, this finds nothing, and no
        data is discarded.
        """
        return next(reversed(_DAMAGE.findall(self.read_log_tail(start))), "")

    def discard_streams(self) -> None:
        """Discard a stopped server's streams atomically. `load` then assigns a new server name."""
        rename(self.streams / "jetstream", self.streams / _DISCARDED)

    def make_room(self, settings: NatsSettings) -> None:
        """Delete the discarded streams, and raise the size limit if space allows."""
        for folder in *map(self._streams_dir, range(1, self.generation)), self.streams / _DISCARDED:
            # delete only these folders: an operator's copies may be beside them
            if folder.exists():
                remove_tree(folder.resolve())
        free = shutil.disk_usage(self._folder).free
        used = sum(map(size_of, self.streams.rglob("*")))
        settings.max_file = max(settings.max_file, MAX_FILE_MIN, used + free // 4 * 3)

    def configure(self, program: Path, settings: NatsSettings, *, save: bool = True) -> str:
        """Write and validate nats.conf, and return its digest. `save` also writes server.json."""
        if save:
            self._save(settings)
        cluster, streams = self._cluster, self.streams
        if self.certificate is not None:
            cluster = replace(cluster, tls=self.certificate.tls)
        settings = msgspec.structs.replace(
            settings, takes_no_logs=settings.takes_no_logs or self.is_guest
        )
        write_private(self.file, render_configuration(cluster, settings, self._folder, streams))
        return self.validate(program)

    def validate(self, program: Path) -> str:
        """Check the configuration with nats-server, and return its digest. Raises InvalidConfig."""
        command = [program, "-t", "-c", self.file]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        output = f"{result.stdout}{result.stderr}".strip()
        digest = re.search(r"sha256:[0-9a-f]{64}", output)
        if result.returncode or not digest:
            raise InvalidConfig(f"nats-server refuses its configuration: {output:.500}")
        return digest[0]

    def explain_exit(self, start: int = 0) -> str:
        """Return why the server exited: its last error after log offset `start`, or its output."""
        if errors := re.findall(r"\[(?:FTL|ERR)\] (.*)", self.read_log_tail(start)):
            return errors[-1]
        with suppress(OSError):
            if output := self.out.read_text("utf-8", "replace").strip():
                return output[:500]
        return f"see {self.log}"

    def read_log_tail(self, start: int) -> str:
        """Return the tail of nats-server.log, starting no earlier than offset `start`."""
        with suppress(OSError), open(self.log, "rb") as log:
            if start <= size_of(self.log):  # otherwise the file was rotated
                log.seek(max(start, size_of(self.log) - 65536))
            return log.read().decode("utf-8", "replace")
        return ""
