"""Runs the operators' guides that need no package. The tests in `installation` follow the others."""

import re
import shlex
import signal
import tomllib

from manual.examples import LocalTest, blocks, section


class OwnServersTest(LocalTest):
    def test_init_creates_the_files_for_the_secrets_of_kubernetes(self) -> None:
        page = "docs/operate/kubernetes.md"
        self.check_console(*blocks(page, "console"))

        (install,) = blocks(page, "sh", "Install a single server")
        files = re.findall(r"locks/[\w.]+", install)
        self.assertEqual(len(files), 4)
        self.output_of(shlex.join(["ls", *files]))

    def test_a_prefix_moves_to_a_second_partition(self) -> None:
        page = "docs/operate/partitions.md"
        self.site.server.stop()
        self.variables["TICKETLOCK_STORE"] = self.start_postgres()

        (start,) = blocks(page, "sh", "Add a partition")
        for serve in start.splitlines()[1:]:
            self.start(serve).expect("listening")
        for port in 8476, 8486:
            self.output_of(
                f"until ticketlock health --endpoint http://127.0.0.1:{port}; do sleep 0.1; done"
            )
        self.check_console(*blocks(page, "console"))

    def test_a_reload_applies_what_the_table_says(self) -> None:
        table = section("docs/reference/server.md", "Reloading the configuration")

        def names(effect: str) -> set[str]:
            rows = [row for row in table.splitlines() if row.endswith(f"{effect} |")]
            return set(re.findall(r"`(.*?)`", "".join(rows)))

        defaults = tomllib.loads(self.output_of("ticketlock serve --print-config"))
        values = {
            "log": "debug",
            "monitored-jobs": "jobs/nightly",
            "overdue-after": "jobs/weekly=8d",
            "monitored-prefixes": "jobs/",
            "monitor-access-prefixes": "true",
            "permanent-prefixes": "jobs/leader/",
            "ttl-max": "1h",
            "unsynced-lease-max": "20s",
        }
        for name in names("restart") - values.keys():
            values[name] = str(int(defaults[name]) + 1)

        self.site.server.stop()
        settings = self.folder / "settings.toml"
        settings.write_text("# The defaults.\n")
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
