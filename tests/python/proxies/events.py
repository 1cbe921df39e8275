"""The rows of the table in test_proxies.py: what can happen between clients and their server."""

import signal
import time

from support.pauses import pause, wait_for

from proxies.reverse_proxies import REFUSAL_SECONDS
from proxies.site import Site, is_ready

# A refusal may begin when a third of the lease is over, and the command gives up a sixth before its end. So half of the lease has to
# cover `REFUSAL_SECONDS`, the restart of the proxy, and the delays of a busy machine.
LEASE_SECONDS = 24


class Event:
    name: str
    # The proxy ends streams that are quiet for this time.
    timeout_seconds = 60

    def happen(self, site: Site) -> None:
        """Called when all clients hold and wait."""

    def confirm(self, site: Site, client: str) -> None:
        """Fails if the event has not reached this client. Not needed if `happen` has seen the end of the proxy's processes."""


class Restart(Event):
    name = "restart"

    def happen(self, site: Site) -> None:
        site.proxy.stop()
        site.proxy.start()


class Reload(Event):
    name = "reload"

    def happen(self, site: Site) -> None:
        site.proxy.reload()


class Kill(Event):
    name = "SIGKILL"
    OUTAGE_SECONDS = 1

    def happen(self, site: Site) -> None:
        site.proxy.kill()
        pause(self.OUTAGE_SECONDS)
        site.proxy.start()


class Cut(Event):
    name = "cut connection"

    def happen(self, site: Site) -> None:
        for relay in site.relays.values():
            relay.cut_before = time.monotonic()

    def confirm(self, site: Site, client: str) -> None:
        assert site.relays[client].cuts, "no connection was cut"


class Reset(Event):
    name = "reset at age 3 s"

    def happen(self, site: Site) -> None:
        for relay in site.relays.values():
            relay.stream_age_max_seconds = 3

    def confirm(self, site: Site, client: str) -> None:
        site.relays[client].stream_age_max_seconds = float("inf")
        assert site.relays[client].resets > 1, "streams were not reset repeatedly"


class Silence(Event):
    """Nothing happens for longer than the proxy's timeout. The empty messages of the server must keep all streams open."""

    name = "silence"
    # Less than the time between two renewals, which would keep a session open too.
    timeout_seconds = 3
    SERVER_FLAGS = ("--keepalive-interval", "400ms")

    def happen(self, site: Site) -> None:
        self.ended_before = {
            agent.client: ended_streams(site, agent.client) for agent in site.agents
        }

    def confirm(self, site: Site, client: str) -> None:
        assert ended_streams(site, client) == self.ended_before[client], (
            "a quiet stream has ended"
        )


class Timeout(Silence):
    """The same with a server whose empty messages are too rare, so that the proxy ends the streams."""

    name = "timeout"

    def confirm(self, site: Site, client: str) -> None:
        assert ended_streams(site, client) > self.ended_before[client], (
            "the proxy has not ended a stream"
        )


class Refusal(Event):
    """The proxy answers all requests itself, for so long that each holder has to renew."""

    # By default, a waiter keeps its place for only a second more than the refusal lasts.
    SERVER_FLAGS = ("--grace-default", "20s")

    def __init__(self, status: int) -> None:
        self.name, self.status = f"status {status}", status

    def happen(self, site: Site) -> None:
        site.proxy.stop()
        site.proxy.start(refusal=self.status)
        pause(REFUSAL_SECONDS)

    def confirm(self, site: Site, client: str) -> None:
        assert site.proxy.has_refused(client, self.status), "no request was refused"


class TakeOver(Event):
    """The active server hangs until the other one has taken over, and continues as a standby."""

    name = "another server"

    def happen(self, site: Site) -> None:
        new, self.old = sorted(site.servers, key=is_ready)
        self.old.process.send_signal(signal.SIGSTOP)
        try:
            wait_for("the take-over", lambda: is_ready(new))
        finally:
            self.old.process.send_signal(signal.SIGCONT)
        self.old.expect("stepped down to standby")

    def confirm(self, site: Site, client: str) -> None:
        assert self.old.process.poll() is None, "the old server has ended"


def ended_streams(site: Site, client: str) -> int:
    return sum(
        path.endswith(("/Lock", "/Session", "/v1/lock"))
        for _, path in site.proxy.ended_requests(client)
    )
