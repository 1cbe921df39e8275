"""Tests that everything an operator looks at names its partition, and that a partition without a server is noticed."""

import json
import os
import subprocess
import urllib.error
import urllib.request
from typing import Any

import dashboard
import yaml
from page.site import PageTest
from playwright.sync_api import expect
from processes import BOUND_SECONDS, Child, Server, binary, free_port
from support.commands import run
from support.etcd import running_etcd
from support.pauses import wait_for
from test_dashboard import GRAFANA


class PartitionViewsTest(PageTest):
    """The partition `orders` owns `shop/orders/`, in which `ann` holds a lock. Commands and the page use the partition `default`."""

    def setUp(self) -> None:
        super().setUp()
        client = f"127.0.0.1:{free_port()}"
        self.store = f"etcd://{client}"
        # This server starts before its database.
        options = [
            f"--store={self.store}?partition=default",
            "--listen=127.0.0.1:0",
            "--http=127.0.0.1:0",
            "--wait-for-store=5m",
        ]
        self.default = self.stack.enter_context(
            Child(binary("TICKETLOCK_BIN"), "serve", *options)
        )
        self.default.expect("waiting for the database")
        etcd = running_etcd(self.folder / "etcd", url=f"http://{client}")
        self.stack.enter_context(etcd)
        self.stack.callback(self.default.stop)
        address, self.monitoring = self.default.expect(
            r"listening grpc=(\S+) http=(\S+)"
        ).groups()
        self.url = f"http://{address}"
        self.environment = {
            **os.environ,
            "TICKETLOCK_ENDPOINT": self.url,
            "TICKETLOCK_STORE": self.store,
        }
        self.orders = self.stack.enter_context(
            Server(store=f"{self.store}?partition=orders")
        )
        self.command("lock", "shop/cart", "--detach", "--ttl=1h", "--wait=30s")
        self.command("lock", "shop/orders/1", "--wait=30s", "true")
        self.command("move", "shop/orders/", "orders")
        self.command(
            "lock", "shop/orders/1", "--detach", "--ttl=1h", "--wait=30s", "--owner=ann"
        )

    def command(
        self, *arguments: str, status: int = 0
    ) -> subprocess.CompletedProcess[str]:
        return run(
            binary("TICKETLOCK_BIN"),
            *arguments,
            status=status,
            env=self.environment,
            timeout_seconds=60,
        )

    def get(self, path: str) -> Any:
        with urllib.request.urlopen(
            f"{self.url}/v1/{path}", timeout=BOUND_SECONDS
        ) as response:
            return json.load(response)

    def test_views_name_their_partition(self) -> None:
        self.default.expect_since_start("serving")
        self.assertRegex("\n".join(self.default.seen), 'serving.* partition="default"')
        self.assertIn(
            "ready\npartition default\n",
            dashboard.get(f"http://{self.monitoring}/readyz"),
        )
        self.assertEqual(self.get("info")["partition"], "default")
        self.assertIn(" partition=default ", self.command("health").stdout)
        self.assertEqual(
            json.loads(self.command("health", "-o", "json").stdout)["partition"],
            "default",
        )
        for path in ("locks?", "locks?most_contended=true&", "overview?", "history?"):
            for prefix, others in (
                ("", ["orders"]),
                ("shop/", ["orders"]),
                ("shop/cart", []),
            ):
                scope = self.get(f"{path}prefix={prefix}")["scope"]
                servers = scope.pop("other_servers")
                self.assertEqual([it["partition"] for it in servers], others)
                self.assertEqual(
                    scope, {"partition": "default", "other_partitions": others}
                )
            with self.assertRaisesRegex(urllib.error.HTTPError, "421"):
                self.get(f"{path}prefix=shop/orders/")
        listed = self.command("ls", "shop/", "-o", "json")
        self.assertEqual(json.loads(listed.stdout)["partition"], "default")
        self.assertIn("partition default; other keys belong to orders", listed.stderr)
        for command, expected in (
            ("ls", "ann"),
            ("why", "held by ann"),
            ("history", "RESULT"),
        ):
            done = self.command(command, "shop/orders/1")
            self.assertIn(expected, done.stdout)
            self.assertIn("partition orders", done.stderr)
        self.command("wait", "shop/orders/1", "--wait=2s", status=75)

        self.page.goto(self.url)
        expect(self.page.locator("#scope")).to_contain_text(
            "partition default. Keys in other partitions (orders)"
        )
        self.page.goto(f"{self.url}/#view=locks&prefix=shop/mail/")
        expect(self.page.locator("#view")).to_contain_text(
            "No matching keys have holders or waiters in this partition"
        )
        watch = self.stack.enter_context(
            Child(binary("TICKETLOCK_BIN"), "watch", "shop/m", env=self.environment)
        )
        watch.expect("keys in partition default$")
        self.command("move", "shop/mail/", "orders")
        self.command("lock", "shop/music", "true")
        watch.expect("other keys belong to orders")
        expect(self.page.locator("#problem")).to_contain_text(
            "belongs to partition orders"
        )
        expect(self.page.locator("#view")).to_be_empty()

    def test_prometheus_notices_a_move_and_a_missing_partition(self) -> None:
        """Each partition is a job, and the dashboard only selects that of `default`."""
        jobs = [
            {"job_name": name, "static_configs": [{"targets": [it]}]}
            for name, it in (("a", self.monitoring), ("b", self.orders.http))
        ]
        config = {"global": {"scrape_interval": "1s"}, "scrape_configs": jobs}
        (self.folder / "prometheus.yml").write_text(json.dumps(config))
        address = f"127.0.0.1:{free_port()}"
        flags = [
            f"--config.file={self.folder}/prometheus.yml",
            f"--storage.tsdb.path={self.folder}/data",
        ]
        flags += [f"--web.listen-address={address}"]
        self.stack.enter_context(Child(binary("PROMETHEUS_BIN"), *flags)).expect(
            "Server is ready to receive web requests"
        )
        queries = {
            title: dashboard.expand(it, {"job": "a", "instance": ".+"})
            for title, it, _ in dashboard.queries(dashboard.load())
        }
        (group,) = yaml.safe_load((GRAFANA / "alerts.yml").read_text())["groups"]
        queries |= {rule["alert"]: rule["expr"] for rule in group["rules"]}

        def until(name: str, expected: dict[str | None, str]) -> None:
            """Waits until a panel or an alert has these values, by partition."""

            def values() -> dict[str | None, str]:
                found = dashboard.Prometheus(f"http://{address}").api(
                    "query", query=queries[name]
                )["result"]
                return {it["metric"].get("partition"): it["value"][1] for it in found}

            wait_for(f"{name} to be {expected}", lambda: values() == expected)

        until("Ready", {None: "1"})
        until("Prefixes by partition", {"default": "1", "orders": "1"})
        until("TicketlockPartitionDown", {})
        self.command("move", "shop/cart", "orders", "--wait=1ms", status=75)
        until("Prefixes being moved", {None: "1"})
        self.orders.process.kill()
        until("TicketlockPartitionDown", {"orders": "1"})
        until("Ready", {None: "0"})
