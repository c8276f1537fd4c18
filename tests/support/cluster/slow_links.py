"""Slow links between the machines of a test. Needs root.

Not every kernel has `netem`, so a thread delays the packets. Each machine routes its traffic for
the other machines through a TUN device, whose rate `tc` limits. Clients keep the fast bridge.
"""

import os
import select
import socket
import struct
import subprocess
import threading
import time
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass

from tests.support.chaos.machines import Machines

_TUNSETIFF, _IFF_TUN_WITHOUT_HEADER = 0x400454CA, 0x1001
_MTU = 9000
_DESTINATION = slice(16, 20)
"""Where an IPv4 packet has its destination."""


@dataclass
class Traffic:
    """What the machines have sent to each other."""

    bytes: int = 0


@contextmanager
def slow_links(
    machines: Machines, names: Sequence[str], round_trip_s: float, rate: str
) -> Iterator[Traffic]:
    """Delay the packets between the machines, and let each machine send at most at `rate`."""
    with ExitStack() as stack:
        devices: dict[bytes, int] = {}
        for name in names:
            device = os.open("/dev/net/tun", os.O_RDWR)
            stack.callback(os.close, device)
            _attach(device, machines, name, names, rate)
            devices[socket.inet_aton(machines.host(name))] = device
        traffic = Traffic()
        stopped = threading.Event()
        thread = threading.Thread(target=_relay, args=(devices, round_trip_s / 2, traffic, stopped))
        thread.start()
        stack.callback(thread.join)
        stack.callback(stopped.set)
        yield traffic


def _attach(device: int, machines: Machines, name: str, names: Sequence[str], rate: str) -> None:
    import fcntl

    link = f"slow{os.getpid() % 100_000}{name}"
    fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH22x", link.encode(), _IFF_TUN_WITHOUT_HEADER))
    subprocess.run(["ip", "link", "set", link, "netns", machines.wrapper(name)[-1]], check=True)
    commands = [
        f"ip link set {link} mtu {_MTU} up",
        f"tc qdisc add dev {link} root tbf rate {rate} burst 64k latency 100ms",
    ]
    for other in names:
        if other != name:
            route = f"{machines.host(other)}/32 dev {link} src {machines.host(name)}"
            commands.append(f"ip route add {route}")
    for command in commands:
        subprocess.run([*machines.wrapper(name), *command.split()], check=True)


def _relay(
    devices: dict[bytes, int], delay_s: float, traffic: Traffic, stopped: threading.Event
) -> None:
    packets = deque[tuple[float, bytes]]()
    while not stopped.is_set():
        wait_s = max(0, packets[0][0] - time.monotonic()) if packets else 0.1
        for device in select.select(devices.values(), [], [], wait_s)[0]:
            packets.append((time.monotonic() + delay_s, os.read(device, _MTU)))
        while packets and packets[0][0] <= time.monotonic():
            packet = packets.popleft()[1]
            traffic.bytes += len(packet)
            with suppress(KeyError):  # IPv6 looks for routers
                os.write(devices[packet[_DESTINATION]], packet)
