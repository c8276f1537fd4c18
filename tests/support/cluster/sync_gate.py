"""`sync_gate.py FILE COMMAND...` runs a command whose syncs hang while FILE exists.

The strace of `stalled_disk` can attach to a running process, but it slows down all system calls,
which spoils measurements on a busy machine. This seccomp filter intercepts only the syncs, also in
child processes. See seccomp_unotify(2).
"""

import ctypes
import fcntl
import os
import platform
import select
import socket
import struct
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

_SYSTEM_CALLS = {"x86_64": (317, 74, 75), "aarch64": (277, 82, 83)}
"""The numbers of seccomp, fsync and fdatasync."""
_LOAD, _JUMP_IF_EQUAL, _RETURN = 0x20, 0x15, 0x06
_ALLOW, _NOTIFY = 0x7FFF0000, 0x7FC00000
_NO_NEW_PRIVS, _SET_MODE_FILTER, _NEW_LISTENER = 38, 1, 8
_RECEIVE, _SEND, _CONTINUE = 0xC0502100, 0xC0182101, 1


def wrapper(file: Path) -> list[str]:
    """The words to put before a command."""
    return [sys.executable, "-P", __file__, str(file)]


def is_supported() -> bool:
    command = [*wrapper(Path(os.devnull)), "true"]
    return sys.platform == "linux" and not subprocess.call(command, stderr=subprocess.DEVNULL)


def _intercept_syncs() -> int:
    """Install the filter, and return the descriptor that reports each sync."""
    seccomp, fsync, fdatasync = _SYSTEM_CALLS[platform.machine()]
    steps = [
        (_LOAD, 0, 0, 0),
        (_JUMP_IF_EQUAL, 2, 0, fsync),
        (_JUMP_IF_EQUAL, 1, 0, fdatasync),
        (_RETURN, 0, 0, _ALLOW),
        (_RETURN, 0, 0, _NOTIFY),
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
    program = struct.pack("HP", len(steps), ctypes.addressof(code))
    libc = ctypes.CDLL(None, use_errno=True)
    libc.prctl(_NO_NEW_PRIVS, 1, 0, 0, 0)
    listener = libc.syscall(seccomp, _SET_MODE_FILTER, _NEW_LISTENER, program)
    assert listener >= 0, os.strerror(ctypes.get_errno())
    return listener


def _admit_syncs(listener: int, file: Path) -> None:
    """Let each sync continue once the file is absent, until all filtered processes have ended."""
    poller = select.poll()
    poller.register(listener, select.POLLIN)
    while not poller.poll()[0][1] & select.POLLHUP:
        if file.exists():
            time.sleep(0.05)
            continue
        with suppress(FileNotFoundError):  # a signal has interrupted the sync
            call_id = fcntl.ioctl(listener, _RECEIVE, bytes(80))[:8]
            fcntl.ioctl(listener, _SEND, call_id + struct.pack("qiI", 0, 0, _CONTINUE))


def main(file: str, *command: str) -> None:
    sender, receiver = socket.socketpair()
    if os.fork():
        socket.send_fds(sender, [b"."], [_intercept_syncs()])
        os.execvp(command[0], command)
    sender.close()
    for listener in socket.recv_fds(receiver, 1, 1)[1]:
        _admit_syncs(listener, Path(file))


if __name__ == "__main__":
    main(*sys.argv[1:])
