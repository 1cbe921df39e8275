"""2,000 holders on one channel keep their locks for five minutes, in which the server sends them 20,000 keepalive messages."""

import os
import unittest

from support.pauses import pause

from minimal_stubs.programs import GO, JAVA, NODE, RUST
from minimal_stubs.situations import CROWD, Driver, check
from stub_examples.scene import Scene

HOLD_SECONDS = float(os.environ.get("TICKETLOCK_HOLD_SECONDS", "300"))


def many_holders(scene: Scene) -> None:
    driver = Driver(scene)
    for number in range(CROWD):
        driver.send(f"lock key/{number} 1")
    for _ in range(CROWD):
        driver.program.expect("^enter ")

    pause(HOLD_SECONDS)
    assert driver.count_connections() == 1
    assert scene.show("key/0")["holders"][0]["connected"]
    driver.send("open")
    driver.check_results("ok", CROWD)


class ManyHoldersTest(unittest.TestCase):
    def test_2000_holders_on_one_channel(self) -> None:
        check(self, [many_holders], [GO, NODE, JAVA, RUST], at_once=4)
