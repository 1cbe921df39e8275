"""Runs nginx and HAProxy with the configurations of docs/operate/proxies.md.

Only addresses, timeouts and the locations of files are replaced. Each client has its own port, so that an access log shows
what has happened to each one.
"""

import abc
import os
import pathlib
import re
import signal
import socket
import subprocess
import time

from agents.clients import CLIENTS, HTTP
from processes import BOUND_SECONDS
from support.commands import run
from support.paths import ROOT, TARGET
from support.pauses import wait_for

# Below the range from which the kernel chooses free ports.
PORTS = {client: port for port, client in enumerate(CLIENTS, start=18_500)}
UNIMPLEMENTED = 12
# The proxy ends a refusal by its own clock, in whole seconds, so that a slow test cannot prolong it.
REFUSAL_SECONDS = 9


def tool_environment(tool: str) -> dict[str, str]:
    """Returns the environment for programs that scripts/prepare.sh has unpacked."""
    return {
        **os.environ,
        "LD_LIBRARY_PATH": ":".join(
            map(str, (TARGET / "tools" / tool).glob("usr/lib/*-linux-gnu"))
        ),
    }


class ReverseProxy(abc.ABC):
    """A proxy on `host`. `servers` has the addresses for clients and for health checks of two servers."""

    name: str
    reload_signal: int

    def __init__(
        self, folder: pathlib.Path, host: str, servers: list[tuple[str, str]]
    ) -> None:
        self.folder, self.host, self.servers = folder, host, servers
        self.configuration, self.log = folder / "proxy.conf", folder / "proxy.log"
        self.start()

    def start(self, timeout_seconds: int = 60, refusal: int | None = None) -> None:
        """With `refusal`, the proxy first answers all requests with this status of HTTP, or with UNIMPLEMENTED of gRPC."""
        text = (
            (ROOT / "docs/operate/proxies.md")
            .read_text(encoding="utf-8")
            .split(f"```{self.name}\n")[1]
            .split("```")[0]
        )
        for old, new in {
            " 10s": " 1s",
            " 60s": f" {timeout_seconds}s",
            **self._replacements(refusal),
        }.items():
            assert old in text, (
                f"the configuration of {self.name} does not contain {old!r}"
            )
            text = text.replace(old, new)
        assert "10.0.0." not in text, (
            "the configuration contains an address that is not ours"
        )
        self.configuration.write_text(text, encoding="utf-8")
        command = [
            str(TARGET / "tools/proxies/usr/sbin" / self.name),
            *self._arguments(),
        ]
        self.log.unlink(missing_ok=True)
        with self.log.open("a") as log:
            self.process = subprocess.Popen(
                command, stdout=log, stderr=log, env=tool_environment("proxies")
            )
        wait_for(
            f"the start of {self.name}",
            lambda: self.process.poll() is not None or self._is_listening(),
        )
        assert self.process.poll() is None, self.log.read_text(encoding="utf-8")

    def stop(self) -> None:
        self.process.terminate()
        self.process.wait(BOUND_SECONDS)
        wait_for(f"the end of {self.name}", lambda: not self._is_listening())

    def kill(self) -> None:
        # Order: the master must not replace its workers, and they must not notice its end.
        self.process.send_signal(signal.SIGSTOP)
        for worker in self._workers():
            os.kill(worker, signal.SIGKILL)
        self.process.kill()
        self.stop()

    def reload(self) -> None:
        """Returns when the old workers have ended, and their connections with them."""
        old = self._workers()
        self.process.send_signal(self.reload_signal)
        wait_for("the end of the old workers", lambda: not old & self._workers())

    def ended_requests(self, client: str) -> list[tuple[int, str]]:
        """Returns the status and the path of each request that has ended since the start of the proxy."""
        found = re.findall(
            rf"^request {PORTS[client]} (\S+) (\S+) ",
            self.log.read_text(encoding="utf-8"),
            re.MULTILINE,
        )
        return [(int(status), path) for status, path in found]

    def has_refused(self, client: str, refusal: int) -> bool:
        """Returns true if the client has received this answer for a request that no server has seen."""
        status = 200 if refusal == UNIMPLEMENTED else refusal
        return bool(
            re.search(
                rf"^request {PORTS[client]} {status} \S+ -$",
                self.log.read_text(encoding="utf-8"),
                re.MULTILINE,
            )
        )

    def _workers(self) -> set[int]:
        children = run("pgrep", "-P", str(self.process.pid), status=None)
        return set(map(int, children.stdout.split()))

    def _is_listening(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex((self.host, PORTS[HTTP])) == 0

    @abc.abstractmethod
    def _arguments(self) -> list[str]: ...

    @abc.abstractmethod
    def _replacements(self, refusal: int | None) -> dict[str, str]: ...


class Nginx(ReverseProxy):
    name = "nginx"
    reload_signal = signal.SIGHUP

    def _arguments(self) -> list[str]:
        return [
            "-p",
            str(self.folder),
            "-c",
            str(self.configuration),
            "-g",
            "daemon off; pid nginx.pid;",
        ]

    def _replacements(self, refusal: int | None) -> dict[str, str]:
        files = "".join(
            f"{kind}_temp_path {kind};"
            for kind in ("client_body", "proxy", "fastcgi", "scgi", "uwsgi")
        )
        fields = "request $server_port $status $uri $upstream_addr"
        replacements = {
            "http {": f"http {{ {files} log_format short '{fields}'; access_log {self.log} short;",
            "listen 8476 http2;": "".join(
                f"listen {self.host}:{port} http2;"
                for client, port in PORTS.items()
                if client != HTTP
            ),
            "listen 8080;": f"listen {self.host}:{PORTS[HTTP]};",
        }
        for number, (api, health) in enumerate(self.servers, start=1):
            replacements |= {
                f"10.0.0.{number}:8476": api,
                f"10.0.0.{number}:8477": health,
            }
        if refusal:
            seconds = "|".join(
                str(round(time.time()) + offset)
                for offset in range(-1, REFUSAL_SECONDS)
            )
            answer = (
                "add_header grpc-status 12; return 200 '';"
                if refusal == UNIMPLEMENTED
                else f"return {refusal};"
            )
            for location in ("location / {", "location /locks/ {"):
                replacements[location] = (
                    f"{location} default_type application/grpc; if ($msec ~ '^({seconds})') {{ {answer} }}"
                )
        return replacements


class HaProxy(ReverseProxy):
    name = "haproxy"
    reload_signal = signal.SIGUSR2

    def _arguments(self) -> list[str]:
        return ["-W", "-db", "-f", str(self.configuration)]

    def _replacements(self, refusal: int | None) -> dict[str, str]:
        lines = [f"bind {self.host}:{port}" for port in PORTS.values()]
        lines += [
            "log stdout format raw daemon",
            "option dontlognull",
            "log-format 'request %fp %ST %HP %si'",
        ]
        if refusal:
            lines += [
                f"http-request set-var(txn.refused) bool(true) if {{ date lt {round(time.time()) + REFUSAL_SECONDS} }}"
            ]
            rules = [
                f"http-request return status {200 if refusal == UNIMPLEMENTED else refusal}"
            ]
            if refusal == UNIMPLEMENTED:
                rules += [
                    f"http-after-response set-header {header}"
                    for header in ("content-type application/grpc", "grpc-status 12")
                ]
            lines += [f"{rule} if {{ var(txn.refused) -m found }}" for rule in rules]
        replacements = {"bind :8476": "\n".join(lines)}
        for number, (api, health) in enumerate(self.servers, start=1):
            replacements[f"10.0.0.{number}:8476 port 8477"] = (
                f"{api} port {health.split(':')[1]}"
            )
        return replacements
