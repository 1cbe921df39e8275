"""A TCP proxy between clients and a server that can break connections in the same ways as a network.

Like TCP, it never reorders bytes or leaves gaps: after it has dropped some bytes of one direction, it forwards nothing
more in that direction, and the connection ends sooner or later.
"""

import asyncio
import contextlib
import socket
import struct

from processes import free_port

CHUNK_BYTES = 65_536
# With this value of SO_LINGER, closing a socket sends a reset.
LINGER_RESET = struct.pack("ii", 1, 0)


class Direction:
    """One direction of a connection."""

    def __init__(self, source, target):
        self.source, self.target = source, target
        self.drops = False


class Connection:
    """A connection of a client, with the connection of the proxy to the server that belongs to it."""

    def __init__(self, proxy, client, server):
        self._proxy = proxy
        self._sockets = [client, server]
        self.to_server, self.to_client = Direction(client, server), Direction(server, client)
        self._tasks = [
            asyncio.create_task(self._forward(self.to_server, self.to_client)),
            asyncio.create_task(self._forward(self.to_client, self.to_server)),
        ]
        self.ended = asyncio.gather(*self._tasks, return_exceptions=True)
        self.ended.add_done_callback(lambda _: self._close_sockets())

    @property
    def is_intact(self):
        """True if the connection is open and forwards bytes in both directions."""
        return not self.to_server.drops and not self.to_client.drops and not self.ended.done()

    def close(self):
        """Sends a FIN in both directions. Bytes that still arrive are read, because unread bytes would cause a reset."""
        for direction in (self.to_server, self.to_client):
            direction.drops = True
            self._send_fin(direction)

    def reset(self):
        """Sends a reset in both directions."""
        for one in self._sockets:
            with contextlib.suppress(OSError):
                one.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, LINGER_RESET)
        for task in self._tasks:
            task.cancel()

    def _close_sockets(self):
        self._proxy.connections.remove(self)
        for one in self._sockets:
            one.close()

    @staticmethod
    def _send_fin(direction):
        # The socket may already be closed.
        with contextlib.suppress(OSError):
            direction.target.shutdown(socket.SHUT_WR)

    async def _forward(self, direction, opposite):
        loop = asyncio.get_running_loop()
        try:
            while chunk := await loop.sock_recv(direction.source, CHUNK_BYTES):
                await self._proxy.wait_until_allowed()
                if direction.drops:
                    continue
                try:
                    await loop.sock_sendall(direction.target, chunk)
                except OSError:
                    if not opposite.drops:
                        raise
                    # The receiver answers with a reset, but the opposite direction drops it.
                    direction.drops = True
                self._proxy.count_chunk()
            await self._proxy.wait_until_allowed()
            if not direction.drops:
                self._send_fin(direction)
        except OSError:
            if not direction.drops:
                self.reset()


class Proxy:
    """Accepts connections and forwards them to `target`. It runs in the current event loop."""

    def __init__(self, target):
        host, port = target.rsplit(":", 1)
        self._target = (host, int(port))
        # In the order in which they were accepted.
        self.connections = []
        self.address = f"127.0.0.1:{free_port()}"
        # The additional latency of each chunk.
        self.delay_seconds = 0.0
        self._is_running = asyncio.Event()
        self._is_running.set()
        # The number of chunks until `wait_for_chunks` returns.
        self._awaited_chunks = 0
        self._has_forwarded = asyncio.Event()
        self._accepting = None
        self.accept()

    def accept(self):
        """Starts to accept connections. The address stays the same after a call of `refuse`."""
        listener = socket.socket()
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        host, port = self.address.rsplit(":", 1)
        listener.bind((host, int(port)))
        listener.listen()
        listener.setblocking(False)
        self.address = ":".join(map(str, listener.getsockname()))
        self._accepting = asyncio.create_task(self._accept(listener))

    async def refuse(self):
        """Refuses new connections. Existing connections stay open."""
        self._accepting.cancel()
        await asyncio.gather(self._accepting, return_exceptions=True)

    async def _accept(self, listener):
        loop = asyncio.get_running_loop()
        with listener:
            while True:
                client, _ = await loop.sock_accept(listener)
                server = socket.socket()
                for one in (client, server):
                    one.setblocking(False)
                    one.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                try:
                    await loop.sock_connect(server, self._target)
                except OSError:
                    client.close()
                    server.close()
                    continue
                self.connections.append(Connection(self, client, server))

    async def intact_connections(self):
        """Returns all intact connections. Waits if there is none: after a pause of this process, the server has closed all."""
        while not (connections := [connection for connection in self.connections if connection.is_intact]):
            await self.wait_for_chunks(1)
        return connections

    def stall(self):
        """Stops forwarding on all current and new connections, without dropping anything."""
        self._is_running.clear()

    def resume(self):
        """Ends a stall."""
        self._is_running.set()

    async def wait_until_allowed(self):
        """Waits until a received chunk may be forwarded."""
        await self._is_running.wait()
        if self.delay_seconds:
            await asyncio.sleep(self.delay_seconds)
            await self._is_running.wait()

    def count_chunk(self):
        """Called after each forwarded chunk."""
        self._awaited_chunks -= 1
        if self._awaited_chunks <= 0:
            self._has_forwarded.set()

    async def wait_for_chunks(self, count):
        """Waits until this number of further chunks was forwarded. Only one task may wait at a time."""
        self._awaited_chunks = count
        self._has_forwarded.clear()
        await self._has_forwarded.wait()

    async def close(self):
        """Stops the proxy, and resets all connections."""
        await self.refuse()
        connections = list(self.connections)
        for connection in connections:
            connection.reset()
        await asyncio.gather(*(connection.ended for connection in connections), return_exceptions=True)
