"""Tests the dashboard and the alert rules with a real Prometheus that scrapes a real server under load."""

import copy
import json
import pathlib
import re
import subprocess
import tempfile
import threading
import unittest

import dashboard
from load import Load
from processes import Child, Server, binary, free_port

GRAFANA = dashboard.PATH.parents[1]
SCRAPES_MIN = 12
BOUND_SECONDS = 90.0
# Panels that show zero for a healthy server.
ZERO_PANELS = {"Store failures", "Prefixes being moved", "Warnings", "Monitored jobs"}
PANELS_WITH_DEFAULT = {"Ready", "Warnings", "Monitored jobs"}

CONFIG = """
global: {{scrape_interval: 1s, evaluation_interval: 1s}}
rule_files: ["{alerts}"]
scrape_configs:
  - job_name: ticketlock
    static_configs: [{{targets: ["{target}"]}}]
"""


def wait_until(condition, description):
    """Polls a condition until it is true. It must poll because other processes cannot notify the test."""
    pause = threading.Event()
    for _ in range(int(BOUND_SECONDS / 0.1)):
        if condition():
            return
        pause.wait(0.1)
    raise AssertionError(f"timeout after {BOUND_SECONDS} s while waiting for {description}")


class DashboardTest(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        """Starts a server, Prometheus and load on the server, and waits for enough scrapes. The load runs until all tests end."""
        folder = cls.enterClassContext(tempfile.TemporaryDirectory(prefix="ticketlock-prometheus-"))
        server = cls.enterClassContext(Server("--monitored-jobs", "job", store=f"file:{folder}/store"))
        cls.run_jobs_and_freeze(server)
        config = pathlib.Path(folder, "prometheus.yml")
        config.write_text(CONFIG.format(alerts=GRAFANA / "alerts.yml", target=server.http), encoding="utf-8")
        address = f"127.0.0.1:{free_port()}"
        flags = [f"--config.file={config}", f"--storage.tsdb.path={folder}/data", f"--web.listen-address={address}"]
        process = cls.enterClassContext(Child(binary("PROMETHEUS_BIN"), *flags))
        process.expect("Server is ready to receive web requests")
        cls.prometheus = dashboard.Prometheus(f"http://{address}")
        cls.metrics_url = f"http://{server.http}/metrics"
        cls.load = cls.enterClassContext(Load(server.grpc))
        sessions = ["verify", "--for", "10m", "--rate", "50", "--workers", "4", "--connections", "1"]
        cls.enterClassContext(Child(binary("TICKETLOCK_BIN"), *sessions, "--against", f"http://{server.grpc}"))
        wait_until(lambda: cls.scrapes() >= SCRAPES_MIN, f"{SCRAPES_MIN} scrapes of the server under load")
        cls.end = float(cls.instant("time()"))
        cls.start = cls.end - SCRAPES_MIN
        cls.exposed = dashboard.exposed_names(dashboard.get(cls.metrics_url))

    @classmethod
    def run_jobs_and_freeze(cls, server):
        """Lets the monitored job fail and succeed, and leaves a request waiting for a freeze."""
        program = binary("TICKETLOCK_BIN")
        endpoint = f"--endpoint=http://{server.grpc}"
        subprocess.run([program, "lock", endpoint, "job", "--", "false"], check=False)
        subprocess.run([program, "lock", endpoint, "job", "--", "true"], check=True)
        subprocess.run([program, "freeze", endpoint, "job", "--for=1h", "--reason=test"], check=True, capture_output=True)
        cls.enterClassContext(Child(program, "lock", endpoint, "job", "--", "true")).expect("frozen")

    @classmethod
    def instant(cls, expr):
        answer = cls.prometheus.api("query", query=expr)
        if answer["resultType"] == "scalar":
            return answer["result"][1]
        return answer["result"][0]["value"][1] if answer["result"] else "0"

    @classmethod
    def scrapes(cls):
        """Counts the scrapes since the first loss of a lock. By then, the slowest part of the load has started."""
        return int(cls.instant("max(count_over_time(ticketlock_losses_total[1h]))"))

    def find_problems(self, board):
        found = dashboard.find_missing_data(board, self.prometheus, self.exposed, self.start, self.end, quiet=ZERO_PANELS)
        return [*dashboard.find_format_problems(board), *found]

    def test_every_query_has_data(self):
        """Every panel has data under load, every metric of a panel is in /metrics, and the load had no errors."""
        found = self.find_problems(dashboard.load())
        # Checked first, because a failed worker of the load explains missing data.
        self.assertEqual(self.load.errors, [])
        self.assertEqual(found, [], "\n" + "\n".join(found))

    def test_a_renamed_metric_is_noticed(self):
        """The check above detects each metric that is renamed in a copy of the dashboard."""
        text = json.dumps(dashboard.load())
        exposed = dashboard.metric_names(json.loads(text)) - dashboard.PARTITION_METRICS
        names = sorted({dashboard.HISTOGRAM_PARTS.sub("", name) for name in exposed})
        self.assertGreater(len(names), 10)
        for name in names:
            renamed = json.loads(re.sub(rf"\b{name}", f"{name}_renamed", text))
            found = self.find_problems(select_panels(renamed, f"{name}_renamed"))
            missing = [line for line in found if f"{name}_renamed" in line and "no such metric" in line]
            empty = [line for line in found if f"{name}_renamed" in line and "no data" in line]
            titles = {title for title, expr, _ in dashboard.queries(renamed) if f"{name}_renamed" in expr}
            self.assertTrue(missing and (empty or titles <= PANELS_WITH_DEFAULT), f"renaming {name} was not noticed: {found}")

    def test_an_unknown_variable_is_noticed(self):
        """The check above detects a query with an undefined variable."""
        board = copy.deepcopy(dashboard.load())
        panel = next(dashboard.panels(board))
        panel["targets"][0]["expr"] = panel["targets"][0]["expr"].replace("$job", "$jop")
        found = self.find_problems(board)
        self.assertTrue([line for line in found if "unknown variable" in line], found)

    def test_alert_rules_are_evaluated(self):
        """Prometheus loads and evaluates the alert rules, and their unit tests pass."""
        groups = self.prometheus.api("rules")["groups"]
        rules = [rule for group in groups for rule in group["rules"]]
        self.assertGreater(len(rules), 0)
        self.assertEqual([rule["name"] for rule in rules if rule["health"] == "err"], [])
        for command in (("check", "config", GRAFANA / "prometheus.yml"), ("test", "rules", GRAFANA / "alerts_test.yml")):
            done = subprocess.run(
                [binary("PROMTOOL_BIN"), *command], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
            )
            self.assertEqual(done.returncode, 0, done.stdout)


def select_panels(board, word):
    """Returns a copy of the dashboard with only those panels whose queries contain the word."""
    panels = dashboard.panels(board)
    return {**board, "panels": [p for p in panels if any(word in target["expr"] for target in p["targets"])]}
