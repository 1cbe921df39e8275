"""The network link between one server and its database, whose bandwidth can be limited."""

import asyncio
import contextlib
import functools
import math
import re
import time
from collections.abc import Iterator

from failover.loops import background_loop

CHUNK_BYTES_MAX = 65_536
# One chunk occupies the link for at most this long. The link also catches up by this much after a late timer.
BURST_SECONDS = 0.01


class Link:
    """All connections share the bandwidth, as do both directions. It is unlimited at first."""

    def __init__(self, url: str) -> None:
        # The URL of the store through this link.
        self.url = url
        self.bytes_per_second = math.inf
        self._busy_until = 0.0

    async def connect(
        self, port: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Forwards an accepted connection to this port of the database, until either side closes it."""
        with contextlib.closing(writer), contextlib.suppress(OSError):
            replies, requests = await asyncio.open_connection("127.0.0.1", port)
            await asyncio.gather(
                self._forward(reader, requests), self._forward(replies, writer)
            )

    async def _forward(
        self, source: asyncio.StreamReader, target: asyncio.StreamWriter
    ) -> None:
        with contextlib.closing(target), contextlib.suppress(OSError):
            while chunk := await source.read(self._chunk_bytes()):
                now = time.monotonic()
                start = max(self._busy_until, now - BURST_SECONDS)
                self._busy_until = start + len(chunk) / self.bytes_per_second
                await asyncio.sleep(self._busy_until - now)
                target.write(chunk)
                await target.drain()

    def _chunk_bytes(self) -> int:
        return int(min(CHUNK_BYTES_MAX, self.bytes_per_second * BURST_SECONDS))


@contextlib.contextmanager
def link_to(url: str) -> Iterator[Link]:
    """Puts a proxy in front of each address in the URL of a store."""
    link = Link(url)
    with background_loop() as call, contextlib.ExitStack() as stack:

        def proxy_for(address: re.Match[str]) -> str:
            connect = functools.partial(link.connect, int(address[1]))
            listener = call(asyncio.start_server(connect, "127.0.0.1"))
            stack.callback(lambda: call(close(listener)))
            return f"127.0.0.1:{listener.sockets[0].getsockname()[1]}"

        link.url = re.sub(r"127\.0\.0\.1:(\d+)", proxy_for, url)
        yield link


async def close(listener: asyncio.Server) -> None:
    listener.close()
    listener.abort_clients()
