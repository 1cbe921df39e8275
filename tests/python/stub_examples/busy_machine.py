"""The server's default pings leave enough time to gRPC's C library, which only answers every 5 s outside of a call."""

import os
import unittest
from contextlib import ExitStack
from pathlib import Path

from manual.sites import LocalSite
from processes import Child
from support.pauses import pause

from stub_examples.programs import CPP, build
from stub_examples.scene import Scene

HOLD_SECONDS = float(os.environ.get("TICKETLOCK_HOLD_SECONDS", "120"))


class BusyMachineTest(unittest.TestCase):
    def test_16_holders_keep_their_locks_beside_eight_busy_loops(self) -> None:
        code = Path(__file__).with_name("stream_holder.cc").read_text()
        site = LocalSite(self.enterContext(ExitStack()))
        scene = Scene(site, build(CPP, "stream-holder", {CPP.source.name: code}))
        for _ in range(8):
            self.enterContext(Child("sh", "-c", "while :; do :; done"))

        granted = {}
        for number in range(16):
            key = f"busy/{number}"
            token = scene.start(key).expect(r"^token (\d+)$")[1]
            granted[key] = [int(token)]

        pause(HOLD_SECONDS)
        self.assertEqual({key: scene.tokens(key) for key in granted}, granted)
