"""A proxy in front of a server that can cut off all its clients, while the server still reaches its database."""

import asyncio
import contextlib
import threading
from collections.abc import Callable, Coroutine, Iterator
from typing import Any, NamedTuple

from proxy import Proxy


class Route(NamedTuple):
    url: str
    cut: Callable[[], None]


async def go_silent(proxy: Proxy) -> None:
    """Forwards nothing any more, not even the end of a connection."""
    proxy.stall()
    for connection in proxy.connections:
        connection.to_server.drops = True
        connection.to_client.drops = True


async def refuse(proxy: Proxy) -> None:
    """Resets all connections, and refuses new ones."""
    await proxy.close()


CUTS = {"silent": go_silent, "refused": refuse}


@contextlib.contextmanager
def route_to(address: str, cut: str) -> Iterator[Route]:
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever, daemon=True)
    thread.start()

    def call(coroutine: Coroutine[Any, Any, Any]) -> Any:
        return asyncio.run_coroutine_threadsafe(coroutine, loop).result()

    async def start() -> Proxy:
        return Proxy(address)

    proxy = call(start())
    try:
        yield Route(f"http://{proxy.address}", lambda: call(CUTS[cut](proxy)))
    finally:
        call(proxy.close())
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()
