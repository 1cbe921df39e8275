"""Runs the operators' guides that need no package. The tests in `installation` follow the others."""

import re
import shlex
import signal
import sys
import tomllib

from support.paths import ROOT, TARGET

from manual.examples import ManualTest, blocks, section

RUN_POSTGRES = """import signal, sys
from support.postgres import empty_postgres
signal.signal(signal.SIGTERM, lambda *_: sys.exit())
with empty_postgres() as url:
    print(url, flush=True)
    signal.pause()"""


class OperateTest(ManualTest):
    def use_a_network_without_a_server(self) -> None:
        """Keeps the network of the test, and frees its default ports."""
        keeper = self.start("echo started; exec sleep infinity")
        keeper.expect("started")
        self.server.stop()
        self.server = keeper

    def test_health_shows_the_version_after_an_update(self) -> None:
        self.check_console(*blocks("docs/operate/updates.md", "console"))

    def test_init_creates_the_files_for_the_secrets_of_kubernetes(self) -> None:
        page = "docs/operate/kubernetes.md"
        self.check_console(*blocks(page, "console"))

        (install,) = blocks(page, "sh", "One server")
        files = re.findall(r"locks/[\w.]+", install)
        self.assertEqual(len(files), 4)
        self.output_of(shlex.join(["ls", *files]))

    def test_a_prefix_moves_to_a_second_partition(self) -> None:
        page = "docs/operate/partitions.md"
        self.use_a_network_without_a_server()
        database = self.start(
            shlex.join([sys.executable, "-c", RUN_POSTGRES]),
            PYTHONPATH=str(ROOT / "tests/python"),
            CARGO_TARGET_DIR=str(TARGET),
        )
        self.variables["TICKETLOCK_STORE"] = database.expect("postgres://.*", 120)[0]

        (start,) = blocks(page, "sh", "Add a partition")
        for serve in start.splitlines()[1:]:
            self.start(serve).expect("listening")
        for port in 8476, 8486:
            self.output_of(
                f"until ticketlock health --endpoint http://127.0.0.1:{port}; do sleep 0.1; done"
            )
        self.check_console(*blocks(page, "console"))

    def test_a_reload_applies_what_the_table_says(self) -> None:
        table = section("docs/reference/server.md", "Changing a running server")

        def names(effect: str) -> set[str]:
            rows = [row for row in table.splitlines() if row.endswith(f"{effect} |")]
            return set(re.findall(r"`(.*?)`", "".join(rows)))

        defaults = tomllib.loads(self.output_of("ticketlock serve --print-config"))
        values = {
            "log": "debug",
            "monitored-jobs": "jobs/nightly",
            "overdue-after": "jobs/weekly=8d",
            "ttl-max": "1h",
            "unsynced-lease-max": "20s",
        }
        for name in names("restart") - values.keys():
            values[name] = str(int(defaults[name]) + 1)

        self.use_a_network_without_a_server()
        settings = self.folder / "settings.toml"
        settings.touch()
        server = self.start(
            "exec ticketlock serve --config settings.toml --sync background"
        )
        server.expect("listening grpc=")
        settings.write_text(
            "".join(f'{name} = "{value}"\n' for name, value in values.items())
        )
        server.process.send_signal(signal.SIGHUP)

        for effect, field in ("reload", "changed_since_start"), ("restart", "settings"):
            logged = server.expect(f'{field}="(.*?)"')[1]
            self.assertEqual(set(logged.split(", ")), names(effect))
