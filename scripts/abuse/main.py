#!/usr/bin/env python3
"""Attacks servers with each function of attacks.py, while ordinary clients use them.

Each server may use 2 GiB of memory and 1,024 files. It is attacked for five seconds and observed for ten further seconds. Then it is
attacked again, and must end within ten seconds after SIGTERM. Without names, all attacks run.
"""

import argparse
import json
import os
import pathlib
import resource
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time

import attacks

ATTACK_SECONDS = 5
REST_SECONDS = 10
JOBS = 4
MIB = 1024


def limit_resources():
    resource.setrlimit(resource.RLIMIT_NOFILE, (1024, 1024))
    resource.setrlimit(resource.RLIMIT_DATA, (2 << 30, 2 << 30))


class Server:
    def __init__(self, program, folder, with_tokens):
        self.log = pathlib.Path(folder) / "log"
        serve = [program, "serve", "--store", f"file:{folder}/store", "--listen", "[::]:0", "--insecure", "--http", "127.0.0.1:0"]
        tokens = {}
        if with_tokens:
            access = pathlib.Path(folder) / "access.toml"
            for identity in ("ordinary", "attacker"):
                new_token = [program, "new-token", identity, "--access", access]
                tokens[identity] = {"TICKETLOCK_TOKEN": subprocess.check_output(new_token, text=True).strip()}
            with access.open("a", encoding="ascii") as file:
                file.write('[[rule]]\nidentity = "*"\nallow = ["acquire"]\n')
            serve += ["--access", access]
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(serve, stdout=subprocess.PIPE, stderr=log, text=True, preexec_fn=limit_resources)
        addresses = dict(word.split("=") for word in self.process.stdout.readline().split()[1:])
        # Some limits apply to each client address, so the attacker has another one than the ordinary clients.
        port = addresses["grpc"].rsplit(":", 1)[1]
        self.grpc, self.http = f"[::1]:{port}", addresses["http"]
        self.environment = dict(os.environ, TICKETLOCK_ENDPOINT=f"http://127.0.0.1:{port}", TICKETLOCK_OWNER="ordinary")
        self.environment.update(tokens.get("ordinary", {}))
        self.attacker_environment = dict(os.environ, **tokens.get("attacker", {}))

    def sample(self):
        """Returns memory in KiB, and the numbers of files and threads."""
        proc = pathlib.Path(f"/proc/{self.process.pid}")
        fields = dict(line.split(":", 1) for line in (proc / "status").read_text(encoding="ascii").splitlines())
        if "VmRSS" not in fields:
            raise RuntimeError("the server has ended")
        return int(fields["VmRSS"].split()[0]), len(os.listdir(proc / "fd")), int(fields["Threads"])


class HealthCheck(threading.Thread):
    """Measures the slowest response of /healthz."""

    def __init__(self, address):
        super().__init__(daemon=True)
        self.address = address
        self.slowest = 0.0
        self.ended = threading.Event()
        self.start()

    def run(self):
        while not self.ended.wait(0.1):
            started = time.monotonic()
            try:
                with attacks.tcp(self.address) as connection:
                    connection.sendall(b"GET /healthz HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
                    answered = b"200 OK" in connection.recv(1000)
            except (OSError, socket.timeout):
                answered = False
            took = time.monotonic() - started
            self.slowest = max(self.slowest, took if answered else max(took, 99.0))


def ordinary_load(program, server, seconds):
    """Starts an ordinary client: 200 pairs of lock and unlock per second."""
    bench = [program, "bench", "pairs", "--workers", "64", "--connections", "1", "--rate", "200", "-o", "json"]
    return subprocess.Popen(
        [*bench, "--duration", f"{seconds}s"], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=server.environment
    )


def result_of(load):
    """Returns the p99 latency in ms and the number of errors."""
    output, errors = load.communicate()
    try:
        result = json.loads(output)
    except json.JSONDecodeError:
        print(errors[-300:], file=sys.stderr)
        return float("inf"), 1
    phase = result["phases"][0]
    return phase["p99_ns"] / 1e6 if phase["count"] else float("inf"), result["errors"]


def start_attack(name, server):
    """Starts an attack with the lowest priority, because attackers usually have a machine of their own."""
    attack = subprocess.Popen(
        [sys.executable, attacks.__file__, name, server.grpc, server.http],
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        text=True,
        start_new_session=True,
        env=server.attacker_environment,
    )
    pathlib.Path(f"/proc/{attack.pid}/autogroup").write_text("19", encoding="ascii")
    if attack.stdout.readline() != "ready\n":
        raise RuntimeError(f"the attack {name} could not be prepared")
    return attack


def run(name, program, folder, with_tokens):
    """Returns the measurements, and the requirements that were not met."""
    server = Server(program, folder, with_tokens)
    job = [program, "lock", "--ttl", "5s", "--no-wait"]
    jobs = [subprocess.Popen([*job, f"job/{number}", "--", "sleep", "600"], env=server.environment) for number in range(JOBS)]
    children = [server.process, *jobs]
    try:
        usual_p99, _ = result_of(ordinary_load(program, server, 3))
        before = server.sample()
        attack = start_attack(name, server)
        children.append(attack)
        prepared, log_before = server.sample(), server.log.stat().st_size
        health = HealthCheck(server.http)
        load = ordinary_load(program, server, ATTACK_SECONDS)
        peak = prepared[0]
        while load.poll() is None:
            peak = max(peak, server.sample()[0])
            time.sleep(0.05)
        attack.kill()
        p99, errors = result_of(load)
        log_growth = server.log.stat().st_size - log_before
        time.sleep(REST_SECONDS)
        health.ended.set()
        after = server.sample()
        lost = sum(process.poll() is not None for process in jobs)
        children.append(start_attack(name, server))
        time.sleep(1)
        started = time.monotonic()
        server.process.send_signal(signal.SIGTERM)
        server.process.wait(60)
        stopped = time.monotonic() - started
    finally:
        for child in children:
            child.kill()
            child.wait()
    values = {
        "p99 ms": round(p99, 1), "usual": round(usual_p99, 1), "errors": errors, "lost jobs": lost,
        "healthz s": round(health.slowest, 2), "memory MiB": (peak - prepared[0]) // MIB,
        "kept MiB": (after[0] - prepared[0]) // MIB, "files": after[1] - before[1], "threads": after[2] - before[2],
        "log KiB": log_growth // 1024, "SIGTERM s": round(stopped, 1),
    }
    # Locks that need no connection stay after the attack, and so do the results of ended requests.
    kept_max = {"holds": 256, "lost_locks": 96}.get(name, 64)
    # With unread_requests, each of 400 connections may keep about 1 MiB of requests and responses. With open_calls, each of 100 may
    # keep 256 calls of 10 KiB, and the address another 10,000.
    memory_max = {"unread_requests": 512, "open_calls": 400}.get(name, 256)
    # docs/reference/access.md describes these two exceptions.
    p99_max = 1000 if name in ("holds", "absent_waiters") else max(3 * usual_p99, 50)
    limits = {
        "p99 ms": p99_max, "errors": 0, "lost jobs": 0, "healthz s": 1, "memory MiB": memory_max, "kept MiB": kept_max,
        "files": 2, "threads": 2, "log KiB": 1024, "SIGTERM s": 10.5,
    }
    return values, [field for field, limit in limits.items() if values[field] > limit]


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    names = [attack.__name__ for attack in attacks.ALL]
    parser.add_argument("names", nargs="*", metavar="ATTACK", help=", ".join(names))
    parser.add_argument("--ticketlock", default="target/release/ticketlock")
    parser.add_argument("--with-tokens", action="store_true", help="all clients have tokens, which only allow to acquire locks")
    arguments = parser.parse_args()
    program = os.path.abspath(arguments.ticketlock)
    failed = False
    for name in arguments.names or names:
        with tempfile.TemporaryDirectory(prefix="ticketlock-abuse-") as folder:
            try:
                values, exceeded = run(name, program, folder, arguments.with_tokens)
            except (RuntimeError, subprocess.TimeoutExpired) as error:
                values, exceeded = {}, [str(error)]
        text = ", ".join(f"{field} {value}" for field, value in values.items())
        print(f"{name}: {text}" + (f" -- FAILED: {', '.join(exceeded)}" if exceeded else ""), flush=True)
        failed |= bool(exceeded)
    sys.exit(failed)


if __name__ == "__main__":
    main()
