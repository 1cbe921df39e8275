"""Opens TCP connections, directly or through the HTTP proxy in the variables of other
gRPC libraries.

All functions block.
"""

from __future__ import annotations

import base64
import contextlib
import ipaddress
import os
import socket
import time
from collections.abc import Sequence
from urllib.parse import SplitResult, unquote, urlsplit

from ticketlock._settings import is_loopback

# An entry of `getaddrinfo`: family, kind, protocol, canonical name and address.
_AddressInfo = tuple[int, int, int, str, tuple[object, ...]]
# The time for all addresses of a host together, and the minimum for each. A silent one
# must leave time for the next.
_CONNECT_SECONDS = 2.0
_ADDRESS_SECONDS = 0.4
# An attempt can time out during a slow lookup, so the result is cached for its retries.
_SLOW_SECONDS = 1.0
_CACHE_SECONDS = 10.0
_slow_lookups: dict[SplitResult, tuple[float, Sequence[_AddressInfo]]] = {}


def connect(endpoint: SplitResult, tried: dict[object, None]) -> socket.socket:
    """A server that hangs still accepts connections.

    So the addresses in `tried` come last, and each attempt is added to its end.
    """
    proxy = _proxy_for(str(endpoint.hostname))
    addresses = _resolve(proxy or endpoint)
    ranks = {address: rank for rank, address in enumerate(list(tried))}

    def rank_of(address_info: _AddressInfo) -> int:
        *_, address = address_info
        return ranks.get(address, -1)

    for family, kind, protocol, _, address in sorted(addresses, key=rank_of):
        tried.pop(address, None)
        tried[address] = None
        try:
            with contextlib.ExitStack() as on_error:
                connection = on_error.enter_context(
                    socket.socket(family, kind, protocol)
                )
                connection.settimeout(
                    max(_ADDRESS_SECONDS, _CONNECT_SECONDS / len(addresses))
                )
                connection.connect(address)
                if proxy:
                    _open_tunnel(connection, proxy, endpoint.netloc)
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                connection.setblocking(False)
                on_error.pop_all()
                return connection
        except OSError as error:
            last_error = error
    raise last_error


def _resolve(peer: SplitResult) -> Sequence[_AddressInfo]:
    started = time.monotonic()
    cached_until, addresses = _slow_lookups.get(peer, (started, []))
    if started >= cached_until:
        addresses = socket.getaddrinfo(
            peer.hostname, peer.port or 80, type=socket.SOCK_STREAM
        )
        if time.monotonic() > started + _SLOW_SECONDS:
            _slow_lookups[peer] = time.monotonic() + _CACHE_SECONDS, addresses
    return addresses


def _proxy_for(host: str) -> SplitResult | None:
    proxy = urlsplit(_first_variable("grpc_proxy", "https_proxy", "http_proxy"))
    if proxy.scheme != "http" or is_loopback(host):
        return None
    no_proxy = _first_variable("no_grpc_proxy", "no_proxy")
    exceptions = no_proxy.lower().replace(",", " ").split()
    if any(_matches(host, exception) for exception in exceptions):
        return None
    return proxy


def _first_variable(*names: str) -> str:
    """Returns the value of the first variable that is set, even if it is empty."""
    for name in names:
        if name in os.environ:
            return os.environ[name]
    return ""


def _open_tunnel(connection: socket.socket, proxy: SplitResult, address: str) -> None:
    request = f"CONNECT {address} HTTP/1.1\r\nHost: {address}\r\n"
    if user := unquote(proxy.netloc.rpartition("@")[0]):
        credentials = base64.b64encode(user.encode()).decode()
        request += f"Proxy-Authorization: Basic {credentials}\r\n"
    connection.settimeout(_CONNECT_SECONDS)
    connection.sendall(f"{request}\r\n".encode())
    response = b""
    # The first bytes of the server can follow at once, and must stay in the socket.
    while not response.endswith(b"\r\n\r\n"):
        byte = connection.recv(1)
        if not byte:
            break
        response += byte
    status = response.partition(b" ")[2][:3].decode("latin-1")
    if not status.startswith("2"):
        raise ConnectionError(
            f"the proxy {proxy.hostname} refuses with status {status!r}; "
            "add the server to no_proxy"
        )


def _matches(host: str, exception: str) -> bool:
    try:
        address = ipaddress.ip_address(host)
        return address in ipaddress.ip_network(exception, strict=False)
    except ValueError:
        return exception == "*" or f".{host}".endswith("." + exception.lstrip("*."))
