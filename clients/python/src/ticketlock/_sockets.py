"""Opens TCP connections, directly or through an HTTP proxy."""

from __future__ import annotations

import contextlib
import socket
import time
from collections.abc import Callable, Sequence
from urllib.parse import SplitResult

from ticketlock._headers import USER_AGENT
from ticketlock._names import AddressInfo, UnfinishedLookup
from ticketlock._proxies import Proxy, ways_to
from ticketlock._servers import Servers

# The time for all addresses of a host together, and the minimum for each. A silent one
# must leave time for the next. A remembered address gets only the minimum while another
# endpoint resolves.
_CONNECT_SECONDS = 2.0
_ADDRESS_SECONDS = 0.4
# The time in which a proxy has to open the tunnel, if the direct way is still untried.
_OPTIONAL_PROXY_SECONDS = 1.0
# A socket with a timeout of 0 would not block.
_TIMEOUT_MIN_SECONDS = 0.01
_PROXY_RESPONSE_BYTES_MAX = 64 * 1024


class Attempt:
    """One attempt to connect, on all ways to the current one of `servers`.

    A server that hangs still accepts connections. So the addresses in `servers.tried`
    come last, and each one that this attempt uses is added to its end.

    `prefers_proxy` says for each endpoint of the client which way comes first.
    """

    def __init__(
        self, servers: Servers, prefers_proxy: dict[SplitResult, bool]
    ) -> None:
        # Set if the address is only remembered: the server has to show this store id.
        self.required_store_id = b""
        # The wait for a lookup has a limit of its own, and says nothing about a server.
        self.is_looking_up = False
        # A way was left untried, because its lookup had not finished.
        self.lacks_address = False
        self._endpoint = servers.current()
        self._others = [it for it in servers.endpoints if it != self._endpoint]
        self._tried = servers.tried
        self._resolver = servers.resolver
        self._store_id = servers.store_id()
        self._prefers_proxy = prefers_proxy
        # The present way. `None` is the direct one.
        self._proxy: Proxy | None = None

    def connect(self, on_next_way: Callable[[], object]) -> socket.socket:
        """Blocks until one of the ways has led to a connection."""
        # After a take-over, a holder may have no time for a slow lookup.
        for other in self._others:
            first_proxy, *_ = ways_to(other)
            if not first_proxy:
                self._resolver.prepare(other)

        ways = ways_to(self._endpoint)
        if ways == [None]:
            return self._connect(self._endpoint)
        starts_with_proxy = ways[0] is not None
        prefers_proxy = self._prefers_proxy.get(self._endpoint, starts_with_proxy)
        if prefers_proxy != starts_with_proxy:
            ways.reverse()
        problems: list[str] = []
        for proxy in ways:
            if problems:
                on_next_way()
            self._proxy = proxy
            try:
                return self._connect_on_present_way()
            except (OSError, UnicodeError) as error:
                way = f"through the proxy in {proxy.variable}" if proxy else "directly"
                problems.append(f"{way}: {error}")
        raise ConnectionError("; ".join(problems))

    def record(self, *, has_worked: bool) -> None:
        """Chooses the way with which the next attempt begins.

        An open tunnel is not enough, because the proxy may replace the certificate, or
        drop the data.
        """
        is_proxied = self._proxy is not None
        prefers_proxy = is_proxied if has_worked else not is_proxied
        self._prefers_proxy[self._endpoint] = prefers_proxy

    def _connect_on_present_way(self) -> socket.socket:
        if not self._proxy:
            return self._connect(self._endpoint)
        # After an earlier attempt, the proxy has worked, the direct way has failed, or
        # the proxy comes last. It may be the only way then, so it gets the whole time.
        is_first_attempt = self._endpoint not in self._prefers_proxy
        is_hurried = is_first_attempt and not self._proxy.is_binding
        return self._connect(self._proxy.url(), is_hurried=is_hurried)

    def _connect(self, peer: SplitResult, *, is_hurried: bool = False) -> socket.socket:
        seconds = _OPTIONAL_PROXY_SECONDS if is_hurried else _CONNECT_SECONDS
        addresses = self._resolve(peer, seconds)
        deadline = time.monotonic() + seconds
        address_seconds = max(_ADDRESS_SECONDS, seconds / len(addresses))
        if self._is_last_resort():
            address_seconds = _ADDRESS_SECONDS
        ranks = {address: rank for rank, address in enumerate(list(self._tried))}

        def rank_of(address_info: AddressInfo) -> int:
            *_, address = address_info
            return ranks.get(address, -1)

        for family, kind, protocol, _, address in sorted(addresses, key=rank_of):
            self._tried.pop(address, None)
            self._tried[address] = None
            try:
                with contextlib.ExitStack() as on_error:
                    connection = on_error.enter_context(
                        socket.socket(family, kind, protocol)
                    )
                    connection.settimeout(address_seconds)
                    connection.connect(address)
                    if self._proxy:
                        time_left = max(
                            _TIMEOUT_MIN_SECONDS, deadline - time.monotonic()
                        )
                        connection.settimeout(time_left if is_hurried else seconds)
                        self._open_tunnel(connection, self._proxy)
                    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    connection.setblocking(False)
                    on_error.pop_all()
                    return connection
            except OSError as error:
                last_error = error
                if time.monotonic() >= deadline:
                    break
        raise last_error

    def _is_last_resort(self) -> bool:
        """Returns true if the addresses are remembered and another endpoint resolves."""
        if self._proxy or not self.required_store_id:
            return False
        return any(self._resolver.resolves(other) for other in self._others)

    def _resolve(self, peer: SplitResult, seconds: float) -> Sequence[AddressInfo]:
        self.is_looking_up = True
        try:
            addresses = self._resolver.resolve(
                peer, seconds, may_remember=bool(self._store_id)
            )
        except UnfinishedLookup:
            self.lacks_address = True
            raise
        finally:
            self.is_looking_up = False
        self.required_store_id = self._store_id if addresses.is_remembered else b""
        return addresses.infos

    def _open_tunnel(self, connection: socket.socket, proxy: Proxy) -> None:
        _, _, target = self._endpoint.netloc.rpartition("@")
        request = f"CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n"
        request += f"User-Agent: {USER_AGENT}\r\n"
        if authorization := proxy.authorization():
            request += f"Proxy-Authorization: {authorization}\r\n"
        connection.sendall(f"{request}\r\n".encode())
        status = _read_status(connection)
        if not status.startswith("2"):
            advice = "add the server to no_proxy"
            if status.startswith("407"):
                advice = "check the proxy username and password"
            raise ConnectionError(
                f"the proxy {proxy.url().hostname} responded with status {status!r}; "
                f"{advice}"
            )


def _read_status(connection: socket.socket) -> str:
    """Reads the response of a proxy."""
    response = b""
    # The first bytes of the server can follow at once, and must stay in the socket.
    while not response.endswith(b"\r\n\r\n"):
        if len(response) >= _PROXY_RESPONSE_BYTES_MAX:
            raise ConnectionError("the proxy's response is too long")
        byte = connection.recv(1)
        if not byte:
            break
        response += byte
    if not response:
        raise ConnectionError("the proxy closed the connection")
    _, _, after_version = response.partition(b" ")
    return after_version[:3].decode("latin-1")
