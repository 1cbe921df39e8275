"""Goal: the event loop of the blocking client keeps working with any timer."""

import math
import socket
import sys
import threading
import unittest

from processes import BOUND_SECONDS
from support.paths import ROOT

sys.path.insert(0, str(ROOT / "clients/python/src"))

from ticketlock._threads import ThreadLoop  # noqa: E402


class Receiver:
    def __init__(self) -> None:
        self.has_data = threading.Event()

    def on_data(self, data: bytes) -> None:
        self.has_data.set()

    def on_closed(self, error: Exception | None) -> None:
        pass


class ThreadLoopTest(unittest.TestCase):
    def test_it_reads_its_sockets_while_a_timer_is_infinitely_far_away(self) -> None:
        loop = ThreadLoop(needs_spare=lambda: False)
        receiver = Receiver()
        ours, theirs = socket.socketpair()
        self.enterContext(theirs)

        def start() -> None:
            wire = loop.attach(ours, receiver)
            timer = loop.call_later(math.inf, lambda: None)
            for task in (loop.stop, timer.cancel, wire.close):
                self.addCleanup(loop.post, task)
            theirs.send(b"data")

        with self.assertNoLogs("ticketlock"):
            loop.post(start)
            self.assertTrue(receiver.has_data.wait(BOUND_SECONDS))
