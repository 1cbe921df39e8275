"""Keeps a standby in the state of loading, for the tests of the web UI and of the Helm chart."""

import contextlib
import json
import sys
import urllib.request
from collections.abc import Iterator

from processes import BOUND_SECONDS, Server
from support.paths import ROOT

sys.path.append(str(ROOT / "tools/benches"))
from failover.links import Link, link_to


@contextlib.contextmanager
def slow_link(active: Server, database: str) -> Iterator[Link]:
    """Fills the store, and returns a link over which it loads in about a minute. Status reports still get through."""
    for number in range(500):
        body = {
            "key": f"{number:0200}",
            "owner": "ann",
            "ttl": "3600s",
            "metadata": {"pad": "m" * 900},
        }
        url = f"http://{active.grpc}/v1/try-lock"
        request = urllib.request.Request(url, json.dumps(body).encode())
        urllib.request.urlopen(request, timeout=BOUND_SECONDS).close()

    with link_to(database) as link:
        link.bytes_per_second = 10_000
        yield link
