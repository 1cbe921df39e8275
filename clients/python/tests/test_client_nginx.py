"""Goal: the Python client keeps its locks while a proxy stops gracefully, and sends its calls to another server."""

import getpass
import pathlib
import signal
import socket
import sys
import tempfile
import unittest

from processes import Child, Server
from proxies.reverse_proxies import tool_environment
from support.paths import ROOT, TARGET
from support.pauses import wait_for

sys.path.insert(0, str(ROOT / "clients/python/src"))

import ticketlock  # noqa: E402

CONFIGURATION = """
daemon off; user {user}; pid nginx.pid; error_log stderr notice; events {{}}
http {{
    access_log off; client_max_body_size 0;
    client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .;
    uwsgi_temp_path .; scgi_temp_path .;
    server {{ listen {address} http2; location / {{ grpc_pass {server}; }} }}
}}
"""


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


class NginxTest(unittest.TestCase):
    def setUp(self) -> None:
        self.server = self.enterContext(Server())

    def start_nginx(self) -> str:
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
            server=self.server.grpc,
        )
        (folder / "nginx.conf").write_text(text)
        command = [TARGET / "tools/proxies/usr/sbin/nginx", "-e", "stderr"]
        command += ["-p", folder, "-c", "nginx.conf"]
        self.nginx = self.enterContext(Child(*command, env=tool_environment("proxies")))
        self.addCleanup(self.nginx.process.terminate)
        self.nginx.expect("start worker process ")
        return address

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
