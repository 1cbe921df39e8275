"""What each minimal program has to do. drivers/driver.py describes the program that most of these situations control."""

import re
import signal
import unittest
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from itertools import product

from manual.examples import blocks, check_output
from manual.sites import LocalSite
from support.pauses import wait_for

from minimal_stubs import programs
from minimal_stubs.programs import GUIDE, Minimal
from stub_examples.scene import KEY, Scene
from stub_examples.services import check_free
from stub_examples.table import Situation, check_runs, play

CROWD = 2000


class Driver:
    def __init__(self, scene: Scene) -> None:
        self.scene = scene
        self.program = scene.start()

    def send(self, line: str) -> None:
        self.program.process.stdin.write(f"{line}\n")
        self.program.process.stdin.flush()

    def hold(self, key: str = KEY) -> int:
        """Returns the fencing token of a new call, once its work has started."""
        self.send(f"lock {key} 1")
        return int(self.program.expect(rf"^enter {key} (\d+)$")[1])

    def queue(self, count: int) -> None:
        for _ in range(count):
            self.send(f"lock {KEY} 1")
        self.await_queue(count)

    def await_queue(self, length: int) -> None:
        wait_for(
            f"{length} waiters",
            lambda: int(self.scene.show(KEY)["waiters_total"]) == length,
        )

    def check_results(self, pattern: str, count: int = 1) -> None:
        for _ in range(count):
            result = self.program.expect("^done (.*)")[1]
            assert re.match(pattern, result), result

    def check_turns(self, count: int) -> None:
        """Checks that this many critical sections have run one after the other, with increasing tokens."""
        lines = [it.split() for it in self.program.seen if re.match("enter|leave", it)]
        assert [it[0] for it in lines] == ["enter", "leave"] * count, lines
        tokens = [int(it[2]) for it in lines[::2]]
        assert tokens == sorted(set(tokens)), tokens

    def count_connections(self) -> int:
        sockets = self.scene.site.run("ss --no-header --tcp --numeric --processes")
        return sockets.count(f"pid={self.program.process.pid},")


def as_printed(scene: Scene) -> None:
    status, output = scene.start().finish()
    assert status == 0, output
    # In the site's network, Netty first warns that there is no hardware address.
    check_output(blocks(GUIDE, "text")[0], output.splitlines()[-1])
    scene.check_released()


def four_threads(scene: Scene) -> None:
    driver = Driver(scene)
    driver.send("open")
    for _ in range(4):
        driver.send(f"lock {KEY} 250")
    driver.check_results("ok", 4)
    driver.check_turns(1000)
    scene.check_released()


def fail_a_wait(scene: Scene, failure: Callable[[], object]) -> None:
    scene.take()
    driver = Driver(scene)
    driver.queue(1)
    failure()
    driver.check_results("failed")
    driver.check_turns(0)


def cancelled_by_an_operator(scene: Scene) -> None:
    fail_a_wait(
        scene,
        lambda: scene.command(
            f"cancel {KEY} --ticket {scene.tickets()[0]} --reason test"
        ),
    )


def server_stopped_during_a_wait(scene: Scene) -> None:
    fail_a_wait(scene, scene.site.server.process.terminate)


def server_killed_during_a_wait(scene: Scene) -> None:
    fail_a_wait(scene, scene.site.server.process.kill)


def rejected_request(scene: Scene) -> None:
    driver = Driver(scene)
    driver.send(f"lock {'k' * 513} 1")
    driver.check_results("failed .*512")
    driver.check_turns(0)


def lost_lock(scene: Scene) -> None:
    """The program fails, and leaves the next holder's lock alone."""
    driver = Driver(scene)
    scene.command(f"force-unlock {KEY} --token {driver.hold()} --reason test")
    successor = scene.take()
    driver.send("open")
    driver.check_results("failed .*the lock was lost")
    assert scene.tokens() == [successor]


def server_killed_during_the_work(scene: Scene) -> None:
    driver = Driver(scene)
    driver.hold()
    scene.end_server(signal.SIGKILL)
    driver.send("open")
    driver.check_results("failed")


def failed_work(scene: Scene) -> None:
    driver = Driver(scene)
    driver.hold("failing")
    driver.send("open")
    driver.check_results("failed .*the work failed")
    check_free(scene, "failing")


def hot_key(scene: Scene) -> None:
    """2,000 waiters share a channel with their holder, and all get their turn."""
    driver = Driver(scene)
    driver.hold()
    driver.queue(CROWD)
    assert driver.count_connections() == 1
    driver.send("open")
    driver.check_results("ok", CROWD + 1)
    driver.check_turns(CROWD + 1)
    scene.check_released()


def cancelled_crowd(scene: Scene) -> None:
    """2,000 waiters give up at once, and the holder on their channel keeps its stream and its lock."""
    driver = Driver(scene)
    token = driver.hold()
    driver.queue(CROWD)
    driver.send("cancel")
    driver.check_results("failed", CROWD)
    driver.await_queue(0)
    (holder,) = scene.show(KEY)["holders"]
    assert int(holder["fencing_token"]) == token and holder["connected"], holder

    driver.send("open")
    driver.check_results("ok")
    driver.check_turns(1)
    scene.check_released()


def check(
    test: unittest.TestCase,
    situations: Iterable[Situation],
    languages: list[Minimal],
    *,
    at_once: int,
) -> None:
    """Plays each situation in each language, each with a server of its own."""
    runs = {}
    with ThreadPoolExecutor(at_once) as pool:
        for situation, language in product(situations, languages):
            build = programs.unchanged if situation is as_printed else programs.driven
            name = f"{situation.__name__} in {language.heading}"
            runs[name] = pool.submit(play, situation, LocalSite, build(language))
    check_runs(test, runs)
