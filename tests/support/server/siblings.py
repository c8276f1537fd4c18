"""Makes a server in the test's process the process 0 of several; see the option `--processes`.

The test keeps its handle, and its patches still apply to HTTP and to all else that process 0 does.
The other processes are forks of the test's process, so they have only the earlier patches.
"""

import os
import stat
import threading
import traceback
import warnings
from collections.abc import Callable, Generator
from contextlib import closing, contextmanager, suppress
from multiprocessing import Pipe
from typing import Any, NoReturn

import pyesdb
from pyesdb.embedded.database import node_of
from pyesdb.server.access.rights import Identity
from pyesdb.server.access.tokens import PEER
from pyesdb.server.calls.shared import ServiceOptions
from pyesdb.server.processes import ProcessGroup
from pyesdb.server.running import Server
from pyesdb.wire.processes import find_owner
from tests.support.clock import follow_shared_clock, shared_clock

_pipes: dict[int, list[Any]] = {}
"""By the id of a served database: a pipe to each process, for `run_in_owner`."""


def run_in_owner(database: Any, store_id: str, function: Callable[[Any, str], Any]) -> Any:
    """Call a module's function in the process that owns a store, with that process's database."""
    pipes = _pipes.get(id(database))
    if not pipes or not (owner := find_owner(store_id, len(pipes))):
        return function(database, store_id)
    ours, _ = pipes[owner]
    ours.send((function, store_id))
    return ours.recv()


@contextmanager
def forked_siblings(
    count: int, database: Any, options: ServiceOptions
) -> Generator[tuple[ProcessGroup, ServiceOptions]]:
    """Fork the other processes. Yields their group, and the options for process 0."""
    data, clock, inherited = node_of(database).layout.base, shared_clock(), _list_channels()
    pipes = _pipes[id(database)] = [Pipe() for _ in range(count)]
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # it has threads
        group = ProcessGroup(count)
    if group.own:
        _serve_as_child(group, data, options, clock, inherited, pipes[group.own][1])
    try:
        yield group, _admit_siblings(options, group.secret)._replace(processes=group.table)
    finally:
        group.close()
        _pipes.pop(id(database), None)
    assert group.failure is None, group.failure


def _list_channels() -> dict[int, int]:
    """Return the inodes of this process's sockets and pipes, by descriptor."""
    inodes: dict[int, int] = {}
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        with suppress(OSError):
            status = os.fstat(descriptor)
            if descriptor > 2 and stat.S_IFMT(status.st_mode) in (stat.S_IFSOCK, stat.S_IFIFO):
                inodes[descriptor] = status.st_ino
    return inodes


def _admit_siblings(options: ServiceOptions, secret: str) -> ServiceOptions:
    own_check = options.authenticate

    def authenticate(scope: Any) -> Identity | None:
        if (b"authorization", f"Bearer {secret}".encode()) in scope["headers"]:
            return Identity(PEER, is_peer=True)
        return own_check and own_check(scope)

    access = options.access | {"peer": secret}
    return options._replace(access=access, authenticate=own_check and authenticate)


def _answer(pipe: Any, database: Any) -> None:
    while True:
        function, store_id = pipe.recv()
        pipe.send(function(database, store_id))


def _serve_as_child(
    group: ProcessGroup,
    data: Any,
    options: ServiceOptions,
    clock: int,
    inherited: dict[int, int],
    pipe: Any,
) -> NoReturn:
    try:
        nothing = os.open(os.devnull, os.O_RDWR)
        for descriptor, _ in inherited.items() & _list_channels().items():
            os.dup2(nothing, descriptor)  # or it would stay open after the test has closed it
        follow_shared_clock(clock)
        options = _admit_siblings(options, group.secret)
        if group.receive_access() is not None:
            with pyesdb.open(data, durability="os") as database:
                group.share_lock(node_of(database))
                threading.Thread(target=_answer, args=(pipe, database), daemon=True).start()
                server = Server(database, group.client_listener, options, None, None, group=group)
                with closing(server):
                    server.run(group.report_ready)
                    group.report_closing()
        os._exit(0)
    except BaseException:  # noqa: BLE001  (a forked child must not return to pytest)
        traceback.print_exc()
    finally:
        os._exit(1)
