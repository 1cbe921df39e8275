"""With the keepalive options of the gRPC reference, a holder sees its default stream fail before the key is granted again."""

import ast
import json
import re
import unittest
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import product
from pathlib import Path

from manual.examples import Terminal, blocks
from manual.standby_site import StandbySite
from support.pauses import pause

from stub_examples.programs import NODE, PYTHON, Language, Program, build
from stub_examples.scene import KEY, Client, Scene

(BLOCK,) = blocks("docs/reference/grpc.md", "python")
OPTIONS = ast.literal_eval(BLOCK.removeprefix("options = "))
# Long enough for a library that stops pinging on a stream without data to do so.
HOLD_SECONDS = 15
NEXT_GRANT_SECONDS = 90

Failure = Callable[[Scene, Client], None]


def hung_server(scene: Scene, _: Client) -> None:
    scene.silence_server()


def partition(scene: Scene, holder: Client) -> None:
    """Drops all packets of the holder's connection, in the site's own network."""
    sockets = scene.site.run("ss --no-header --tcp --numeric --processes")
    (port,) = re.findall(rf":(\d+) +\S+:8476 .*pid={holder.process.pid},", sockets)
    for side in "sport", "dport":
        scene.site.run(f"iptables -A INPUT -p tcp --{side} {port} -j DROP")


def play(program: Program, options: str, ttl_seconds: int, failure: Failure) -> None:
    with ExitStack() as cleanup:
        site = StandbySite(cleanup)
        scene = Scene(site, program)
        # The holder creates this file when its stream fails.
        notice = site.folder / "notice"
        holder = scene.start(KEY, str(ttl_seconds), options, str(notice))
        token = int(holder.expect(r"^token (\d+)$")[1])
        rival = Terminal(
            *site.shell(f"exec ticketlock lock {KEY} -- cat notice"),
            env=site.variables,
            start_new_session=True,
        )
        cleanup.enter_context(rival)
        scene.await_waiters(1)

        pause(HOLD_SECONDS)
        assert not notice.exists(), notice.read_text()
        assert scene.tokens() == [token]

        failure(scene, holder)
        status, output = rival.finish(NEXT_GRANT_SECONDS)
        assert status == 0 and "the stream failed" in output, output


class KeepaliveTest(unittest.TestCase):
    def check(self, language: Language, options: dict[str, int]) -> None:
        source = Path(__file__).with_name(f"keepalive_holder{language.source.suffix}")
        program = build(
            language, "keepalive", {language.source.name: source.read_text()}
        )
        with ThreadPoolExecutor(4) as pool:
            runs = {
                (ttl, failure.__name__): pool.submit(
                    play, program, json.dumps(options), ttl, failure
                )
                for ttl, failure in product([5, 30], [hung_server, partition])
            }

        for name, run in runs.items():
            with self.subTest(name):
                run.result()

    def test_python(self) -> None:
        self.check(PYTHON, dict(OPTIONS))

    def test_node_needs_only_the_first_two_options(self) -> None:
        self.check(NODE, dict(OPTIONS[:2]))
