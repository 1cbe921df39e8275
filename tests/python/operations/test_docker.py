"""The commands of the demo and of the guide for Docker work. They run without an engine, and without Grafana."""

import argparse
import json
import shlex
import tempfile
import time
import unittest
from pathlib import Path

import dashboard
import yaml
from manual.examples import blocks, check_output, shown_commands
from processes import Child, binary
from support.commands import run
from support.containers import (
    DEFAULT_ARGUMENTS,
    HEALTH,
    PROGRAM,
    Image,
    address_warnings,
    enter_new_network,
    final_log,
    with_mounts,
)
from support.paths import ROOT
from support.pauses import wait_for

from operations.screen import Screen

GUIDE = "docs/start/docker.md"
GRAFANA = ROOT / "grafana"
SERVICES = yaml.safe_load((GRAFANA / "docker-compose.yml").read_text())["services"]
LOAD = ["busy", "calm", "job"]
GRAPHS = [
    panel["title"]
    for panel in dashboard.load()["panels"]
    if panel["type"] == "timeseries"
]


def wait_until_healthy(container: list[str]) -> None:
    wait_for(
        "the health check",
        lambda: run(*container, *HEALTH, status=None).returncode == 0,
    )


def mounted_file(service: str, path: str) -> Path:
    """Returns the file of the repository that a service sees at this path."""
    for volume in SERVICES[service]["volumes"]:
        source, target, _ = volume.split(":")
        if Path(path).is_relative_to(target):
            return Path(GRAFANA, source, Path(path).relative_to(target))
    raise AssertionError(f"{service} has no volume with {path}")


class DemoTest(unittest.TestCase):
    def start(self, name: str) -> Child:
        service = SERVICES[name]
        self.assertEqual(service["image"], SERVICES["ticketlock"]["image"])
        container = self.image.command(name, **service["environment"])
        arguments = shlex.split(service.get("command", "")) or DEFAULT_ARGUMENTS
        return self.enterContext(Child(*container, *arguments))

    def start_demo(self) -> None:
        enter_new_network()
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.image = Image(folder, list(SERVICES))
        self.start("ticketlock")
        wait_until_healthy(self.image.command("ticketlock"))
        self.load = {name: self.start(name) for name in LOAD}

        options = dict(
            option.split("=") for option in SERVICES["prometheus"]["command"]
        )
        options["--config.file"] = mounted_file("prometheus", options["--config.file"])
        options["--storage.tsdb.path"] = folder / "prometheus"
        prometheus = Child(
            *with_mounts(f"--bind {self.image.hosts} /etc/hosts"),
            binary("PROMETHEUS_BIN"),
            *(f"{name}={value}" for name, value in options.items()),
        )
        self.enterContext(prometheus).expect("Server is ready")

    def restart_finished_services(self) -> None:
        for name, child in self.load.items():
            if child.process.poll() is not None:
                self.assertEqual(child.stop(), 0, name)
                self.assertEqual(SERVICES[name]["restart"], "unless-stopped")
                self.load[name] = self.start(name)

    def test_each_graph_of_the_first_screen_shows_the_load_within_two_minutes(
        self,
    ) -> None:
        deadline = time.monotonic() + 120
        self.start_demo()
        screen = Screen(dashboard.Prometheus("http://127.0.0.1:9090"), "ticketlock")
        expected = [(title, "billing/") for title in GRAPHS]
        expected += [("Acquisition rate", "search/"), ("Mean hold time", "jobs/")]

        def shows_the_load() -> bool:
            self.restart_finished_services()
            return all(
                screen.panel(title).get(prefix, 0) > 0 for title, prefix in expected
            )

        wait_for(
            "the load in each graph",
            shows_the_load,
            1,
            timeout_seconds=deadline - time.monotonic(),
            details=lambda: str({title: screen.panel(title) for title in GRAPHS}),
        )
        self.assertEqual(screen.panel("Contention")["search/"], 0)
        self.assertEqual(screen.panel("Monitored jobs"), {"all jobs": 0})
        rules = run("curl", "-fsS", "http://127.0.0.1:9090/api/v1/rules").stdout
        self.assertIn('"type":"alerting"', rules)

        # Grafana assigns colours by position, so each graph needs a series for each prefix, also for an idle one.
        for title in GRAPHS:
            self.assertCountEqual(
                screen.panel(title), ["billing/", "jobs/", "other", "search/"], title
            )

    def test_the_dashboard_is_the_home_page(self) -> None:
        variables = SERVICES["grafana"]["environment"]
        path = variables["GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH"]
        self.assertEqual(mounted_file("grafana", path), dashboard.PATH)


def parse_docker_run(words: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    parser.add_argument("-d", "--detach", action="store_true")
    parser.add_argument("-v", "--volume", required=True)
    for flag in "--rm", "--read-only":
        parser.add_argument(flag, action="store_true")
    for option in "--name", "--restart", "-p", "--cap-drop":
        parser.add_argument(option)
    parser.add_argument("-e", "--env", action="append", default=[])
    parser.add_argument("--add-host", action="append", default=[])
    parser.add_argument("image", choices=["ticketlock"])
    parser.add_argument("arguments", nargs=argparse.REMAINDER)
    return parser.parse_args(words)


class GuideTest(unittest.TestCase):
    def setUp(self) -> None:
        enter_new_network()
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.image = Image(folder / "server", [])
        self.client_image = Image(folder / "client", ["locks", "locks.example.com"])

    def docker_run(self, options: argparse.Namespace) -> None:
        volume, target = options.volume.split(":")
        self.assertEqual(target, "/data")
        hosts = dict(entry.split(":") for entry in options.add_host)
        self.assertLessEqual(set(hosts.values()), {"127.0.0.1"})
        self.image.set_hosts(list(hosts))
        variables = dict(entry.split("=") for entry in options.env)
        container = self.image.command(volume, **variables)
        if not options.detach:
            run(*container, *options.arguments)
            return

        self.container = container
        self.server_options = options
        self.server = self.enterContext(
            Child(*container, *(options.arguments or DEFAULT_ARGUMENTS))
        )
        # A published port does not reach the loopback address of a container.
        self.server.expect(r"listening grpc=(0\.0\.0\.0|\[::\]):8476")
        wait_until_healthy(container)

    def type(self, command: str) -> str:
        match shlex.split(command):
            case ["docker", "run", *words]:
                self.docker_run(parse_docker_run(words))
            case ["docker", "exec", "locks", "ticketlock", *arguments]:
                return run(*self.container, *arguments, merge_stderr=True).stdout
            case ["docker", "stop", "locks"]:
                self.assertEqual(address_warnings(final_log(self.server)), [])
            case _:
                self.assertRegex(command, "^docker (build|rm) ")
        return ""

    def follow(self, heading: str) -> str:
        """Runs the commands of a section, and returns the last output that the guide shows."""
        output = ""
        for block in blocks(GUIDE, "(?:sh|console)", heading):
            if block.startswith("$"):
                for command, shown in shown_commands(block):
                    output = self.type(command)
                    check_output(shown, output)
            else:
                for command in block.replace("\\\n", "").splitlines():
                    self.type(command)
                if block.endswith("docker rm locks\n"):
                    # The guide tells the reader to repeat their last `docker run -d`.
                    self.docker_run(self.server_options)
        return output

    def test_the_default_command_needs_a_choice_and_names_both(self) -> None:
        for variables in {}, {"TICKETLOCK_INSECURE": "false"}:
            container = self.image.command("locks", **variables)
            refusal = run(*container, *DEFAULT_ARGUMENTS, status=78).stderr
            self.assertIn("TICKETLOCK_INSECURE=true", refusal)
            self.assertIn("ticketlock init", refusal)
        self.assertEqual(list((self.image.volumes / "locks").iterdir()), [])

    def test_a_lock_survives_the_secure_setup_and_an_update(self) -> None:
        self.follow("Start a server")
        stranger = self.client_image.command("client")
        token = run(*stranger, "lock", "jobs/a", "--detach", "--ttl=10m").stdout.strip()

        invitation = self.follow("Enable TLS and remote access").split()[-1]
        self.follow("Upgrade the container")

        invited = self.client_image.command("client", TICKETLOCK_INVITATION=invitation)
        self.assertIn(token, run(*invited, "show", "jobs/a").stdout)
        self.assertNotEqual(run(*stranger, "ls", status=None).returncode, 0)

    def test_operator_commands_work_after_the_tls_setup_and_an_upgrade(self) -> None:
        self.follow("Start a server")
        cli = "docker exec locks ticketlock"
        for key in "jobs/a", "jobs/b":
            self.type(f"{cli} lock {key} --detach --ttl 10m")

        for key, heading in [
            ("jobs/a", "Enable TLS and remote access"),
            ("jobs/b", "Upgrade the container"),
        ]:
            self.follow(heading)
            self.assertIn("SERVING https://", self.type(f"{cli} health"))
            self.assertIn(key, self.type(f"{cli} ls"))
            self.type(f"{cli} revoke {key} --within 1s --reason test")
            self.type(f"{cli} freeze {key} --for 1m --reason test")
        self.type(f"{cli} backup --socket-dir /data /data/setup/locks.backup")
        self.type("docker stop locks")

    def test_compose_workers_take_turns_and_release_the_lock_when_stopped(self) -> None:
        services = yaml.safe_load(*blocks(GUIDE, "yaml"))["services"]
        server, worker = services["locks"], services["worker"]
        self.assertEqual(server.keys(), {"image", "environment", "volumes"})
        options = [f"-e {name}={it}" for name, it in server["environment"].items()]
        options += [f"-v {volume}" for volume in server["volumes"]]
        self.type(f"docker run -d {' '.join(options)} {server['image']}")

        (dockerfile,) = blocks(GUIDE, "dockerfile")
        self.assertIn(f"COPY --from=ticketlock {PROGRAM} ", dockerfile)
        _, subcommand = json.loads(dockerfile.partition("ENTRYPOINT")[2])
        key, separator, _script = shlex.split(worker["command"])
        container = self.client_image.command("worker", **worker["environment"])
        # The image has no shell, so a command that blocks stands in for the script.
        run(*container, "lock", "gate", "--detach", "--ttl=10m")
        command = [*container, subcommand, key, separator, PROGRAM, "wait", "gate"]

        def holders_and_waiters() -> tuple[int, int]:
            state = json.loads(run(*container, "show", key, "-o", "json").stdout)
            return len(state["holders"]), len(state["waiters"])

        first = self.enterContext(Child(*command))
        wait_for("a holder", lambda: holders_and_waiters() == (1, 0))
        second = self.enterContext(Child(*command))
        wait_for("a waiter", lambda: holders_and_waiters() == (1, 1))

        first.stop()
        self.assertEqual(holders_and_waiters(), (1, 0))
        second.stop()
        self.assertEqual(holders_and_waiters(), (0, 0))
        self.type("docker stop locks")
