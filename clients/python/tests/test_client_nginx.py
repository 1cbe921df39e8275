"""Goal: the Python client gets all responses and keeps its locks if a proxy ends connections or limits their streams."""

import asyncio
import getpass
import pathlib
import signal
import socket
import sys
import tempfile
import unittest

from agents import ROOT, TARGET, wait_for
from processes import BOUND_SECONDS, Child, Server
from reverse_proxies import tool_environment

sys.path.insert(0, str(ROOT / "clients/python/src"))

import ticketlock  # noqa: E402

CONFIGURATION = """
daemon off; user {user}; pid nginx.pid; error_log stderr notice; events {{}}
http {{
    access_log off; client_max_body_size 0;
    client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .;
    uwsgi_temp_path .; scgi_temp_path .;
    server {{ listen {address} http2; {setting} location / {{ grpc_pass {server}; }} }}
}}
"""


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


class NginxTest(unittest.TestCase):
    def setUp(self) -> None:
        self.server = self.enterContext(Server())

    def start_nginx(self, setting: str = "") -> str:
        """Returns its address."""
        folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        # This socket never listens. It keeps other programs from getting the port.
        reservation = self.enterContext(socket.socket())
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("127.0.0.1", 0))
        _, self.port = reservation.getsockname()
        address = f"127.0.0.1:{self.port}"
        text = CONFIGURATION.format(
            user=getpass.getuser(),
            address=address,
            setting=setting,
            server=self.server.grpc,
        )
        (folder / "nginx.conf").write_text(text)
        command = [TARGET / "tools/proxies/usr/sbin/nginx", "-e", "stderr"]
        command += ["-p", folder, "-c", "nginx.conf"]
        self.nginx = self.enterContext(Child(*command, env=tool_environment("proxies")))
        self.addCleanup(self.nginx.process.terminate)
        self.nginx.expect("start worker process ")
        return address

    def check(self, setting: str) -> None:
        async def run(address: str) -> None:
            async with (
                ticketlock.aio.Client(address) as client,
                client.lock("leader") as leader,
            ):
                requests = (client.lock(f"k/{n}", ttl=600) for n in range(100))
                locks = await asyncio.gather(*requests)
                unlocks = [
                    client.unlock_token(it.key, await it.detach()) for it in locks
                ]
                self.assertEqual(await asyncio.gather(*unlocks), [True] * len(locks))
                await leader.extend()

        address = self.start_nginx(setting)
        asyncio.run(asyncio.wait_for(run(address), BOUND_SECONDS))

    def test_goaway_after_some_calls(self) -> None:
        self.check("keepalive_requests 20;")

    def test_goaway_after_each_call(self) -> None:
        self.check("keepalive_timeout 0;")

    def test_one_stream(self) -> None:
        self.check("http2_max_concurrent_streams 1;")

    def test_ten_streams(self) -> None:
        self.check("http2_max_concurrent_streams 10;")

    def test_calls_avoid_a_proxy_that_only_finishes_the_session(self) -> None:
        address = self.start_nginx()
        both = self.enterContext(ticketlock.Client([address, self.server.grpc]))
        only = self.enterContext(ticketlock.Client(address, timeout=0))
        with both.lock("a"), only.lock("b") as lock:
            self.nginx.process.send_signal(signal.SIGQUIT)
            wait_for("the end of the listener", lambda: not is_listening(self.port))
            self.assertTrue(both.get("a").holders)

            def is_refused() -> bool:
                try:
                    only.get("b")
                except ticketlock.Unavailable:
                    return True
                return False

            # GOAWAY has to arrive first.
            wait_for("a refused call", is_refused)
            lock.extend()
