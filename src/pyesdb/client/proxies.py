"""Decides whether a connection uses the proxy that is configured in the environment."""

import asyncio
import socket
import urllib.request
from ipaddress import IPv6Address, ip_address

_LOOKUP_S = 1.0
"""The timeout for resolving a host name. Often only the proxy can resolve the name."""


async def uses_proxy(host: str, port: int, *, tls: bool) -> bool:
    """Return True if the environment sets a proxy for the host, unless the host is this machine."""
    schemes = ("wss", "socks", "https") if tls else ("ws", "socks", "https", "http")
    if _is_loopback(host) or urllib.request.getproxies().keys().isdisjoint(schemes):
        return False
    if urllib.request.proxy_bypass(f"{host}:{port}"):
        return False
    try:
        async with asyncio.timeout(_LOOKUP_S):
            loop = asyncio.get_running_loop()
            addresses = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError):
        return True
    return not all(_is_loopback(str(address[0])) for *_, address in addresses)


def _is_loopback(host: str) -> bool:
    """Return True for a loopback host, and for 0.0.0.0 and ::, which also reach this machine."""
    try:
        address = ip_address(host)
    except ValueError:
        return host.rstrip(".").rpartition(".")[2] == "localhost"
    if isinstance(address, IPv6Address):
        address = address.ipv4_mapped or address
    return address.is_loopback or address.is_unspecified
