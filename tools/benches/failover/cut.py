"""A proxy in front of a server that can cut off all its clients, while the server still reaches its database."""

import contextlib
from collections.abc import Callable, Iterator
from typing import NamedTuple

from proxy import Proxy

from failover.loops import background_loop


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
    async def start() -> Proxy:
        return Proxy(address)

    with background_loop() as call:
        proxy = call(start())
        try:
            yield Route(f"http://{proxy.address}", lambda: call(CUTS[cut](proxy)))
        finally:
            call(proxy.close())
