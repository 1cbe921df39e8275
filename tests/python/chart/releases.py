"""Installs, upgrades and rolls back the Helm chart on a real API server, and runs the commands of its manual there.

Each test runs with Helm 3, which sends patches, and with Helm 4, which uses server-side apply. Each has its own namespace, which enforces
the Pod Security level `restricted`. No container runs: servers.py tests the servers.
"""

import itertools
import json
import os
import re
import tempfile
import unittest
from contextlib import ExitStack, closing
from pathlib import Path

from processes import binary
from support.commands import run
from support.paths import ROOT

from chart.cluster import BROKEN_TAG, TIMEOUT_SECONDS, Cluster, Node, is_ready
from chart.rendering import (
    CHART,
    IMAGE,
    MONITORING,
    SECURE,
    Tree,
    create_files,
    example,
)

RELEASED_VERSION = "0.13.0"
RELEASED_COMMIT = "cddaa949"
WAIT = ("--wait", f"--timeout={TIMEOUT_SECONDS}s")
WARNING = r"Warning|warnings\.go"
POSTGRES: Tree = {
    **SECURE,
    "database": {
        "url": "postgres://locks@db.example/locks",
        "password": {"secret": "login"},
        "ca": {"secret": "database"},
        "clientCertificate": {"secret": "client"},
    },
}
PAIR: Tree = {**POSTGRES, "replicas": 2}
HEADLESS_PAIR: Tree = {**PAIR, "fixedAddresses": False}

cluster: Cluster
released_chart: Path
numbers = itertools.count()


def setUpModule() -> None:
    global cluster, released_chart
    stack = ExitStack()
    unittest.addModuleCleanup(stack.close)
    folder = Path(
        stack.enter_context(tempfile.TemporaryDirectory(prefix="ticketlock-chart-"))
    )
    released_chart = folder / "released.tgz"
    tree = f"{RELEASED_COMMIT}:packaging/helm"
    run("git", "-C", ROOT, "archive", f"--output={released_chart}", tree)

    cluster = Cluster(folder, stack)
    for kind in ("ServiceMonitor", "PrometheusRule"):
        define_resource(kind)


def define_resource(kind: str) -> None:
    """Defines a resource of the Prometheus Operator, with a schema that accepts all fields."""
    plural, group = f"{kind.lower()}s", "monitoring.coreos.com"
    schema = {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
    version = {
        "name": "v1",
        "served": True,
        "storage": True,
        "schema": {"openAPIV3Schema": schema},
    }
    definition = {
        "metadata": {"name": f"{plural}.{group}"},
        "spec": {
            "group": group,
            "scope": "Namespaced",
            "names": {"kind": kind, "plural": plural},
            "versions": [version],
        },
    }
    path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
    cluster.call("POST", path, definition)
    cluster.watch_until(
        path, f"metadata.name={plural}.{group}", '"InitialNamesAccepted"'
    )


def with_tag(values: Tree, tag: str) -> Tree:
    return {**values, "image": {**values["image"], "tag": tag}}


class Helm4Test(unittest.TestCase):
    helm_variable = "HELM4_BIN"

    def setUp(self) -> None:
        self.namespace = f"test-{next(numbers)}"
        labels = {
            f"pod-security.kubernetes.io/{mode}": "restricted"
            for mode in ("enforce", "warn")
        }
        metadata = {"name": self.namespace, "labels": labels}
        cluster.call("POST", "/api/v1/namespaces", {"metadata": metadata})
        self.node = self.enterContext(closing(Node(cluster, self.namespace)))
        self.folder = cluster.folder / self.namespace
        (self.folder / "bin").mkdir(parents=True)
        (self.folder / "bin/kubectl").symlink_to(binary("KUBECTL_BIN"))
        (self.folder / "bin/ticketlock").symlink_to(binary("TICKETLOCK_BIN"))
        (self.folder / "packaging").symlink_to(ROOT / "packaging")
        self.use_helm(self.helm_variable)
        self.env = {
            "PATH": f"{self.folder}/bin:{os.environ['PATH']}",
            "HOME": str(cluster.folder),
            "KUBECONFIG": str(cluster.kubeconfig(self.namespace)),
        }
        self.wait("serviceaccount/default", "create")

    def use_helm(self, variable: str) -> None:
        (self.folder / "bin/helm").unlink(missing_ok=True)
        (self.folder / "bin/helm").symlink_to(binary(variable))

    def execute(self, *command: str | Path, status: int = 0) -> str:
        """Checks the exit status, and returns the output together with the warnings and errors."""
        result = run(
            *command,
            status=status,
            cwd=self.folder,
            env=self.env,
            merge_stderr=True,
            timeout_seconds=2 * TIMEOUT_SECONDS,
        )
        return result.stdout

    def shell(self, script: str) -> None:
        self.execute("bash", "-euo", "pipefail", "-c", script)

    def wait(self, name: str, condition: str) -> None:
        timeout = f"--timeout={TIMEOUT_SECONDS}s"
        self.execute("kubectl", "wait", name, f"--for={condition}", timeout)

    def get(self, *names: str) -> Tree:
        result: Tree = json.loads(self.execute("kubectl", "get", *names, "-ojson"))
        return result

    def apply(
        self, values: Tree, *options: str, chart: Path = CHART, status: int = 0
    ) -> str:
        """Installs or upgrades the release, without waiting for its pods."""
        (self.folder / "values.json").write_text(json.dumps(values))
        command = ["helm", "upgrade", "--install", "ticketlock", str(chart)]
        return self.execute(*command, "--values=values.json", *options, status=status)

    def deploy(self, values: Tree, chart: Path = CHART) -> None:
        """Installs or upgrades the release, and checks that the API server has no warnings."""
        output = self.apply(values, *WAIT, chart=chart)
        self.assertNotRegex(output, WARNING)
        self.settle()

    def roll_back(self) -> None:
        self.execute("helm", "rollback", "ticketlock", *WAIT)
        self.settle()

    def observed(self) -> Tree:
        """Returns the StatefulSet when its controller has seen the latest change."""
        name = "statefulset/ticketlock"
        generation = self.get(name)["metadata"]["generation"]
        self.wait(name, f"jsonpath={{.status.observedGeneration}}={generation}")
        return self.get(name)

    def settle(self) -> None:
        """Waits until the StatefulSet has exactly the pods of its specification, and all of them are ready."""
        found = self.observed()
        expected = [found["status"]["updateRevision"]] * found["spec"]["replicas"]

        def is_settled(pods: dict[str, Tree]) -> bool:
            revisions = [
                is_ready(it) and it["metadata"]["labels"]["controller-revision-hash"]
                for it in pods.values()
            ]
            return revisions == expected

        self.node.wait_for(is_settled)

    def specifications(self) -> Tree:
        """Returns the content of the release's objects, by their kind."""
        kinds = "statefulset,service,pdb,configmap,servicemonitor,prometheusrule"
        objects = self.get(kinds, "--selector=app.kubernetes.io/instance=ticketlock")
        return {it["kind"]: it.get("spec") or it["data"] for it in objects["items"]}

    def ids(self, kind: str) -> dict[str, str]:
        objects = self.get(kind)["items"]
        return {it["metadata"]["name"]: it["metadata"]["uid"] for it in objects}

    def containers(self) -> list[Tree]:
        return [it["spec"]["containers"][0] for it in self.node.pods().values()]

    def tags(self) -> set[str]:
        return {it["image"].split(":")[-1] for it in self.containers()}

    def check_mode(self, values: Tree) -> None:
        """An upgrade from the released chart and its rollback replace one pod at a time. A new installation finds the same volume."""
        self.deploy(values, released_chart)
        released, claims = self.specifications(), self.ids("pvc")
        self.assertEqual(len(claims), 0 if "database" in values else 1)
        with self.node.keeps_ready(values.get("replicas", 1) - 1):
            self.deploy(with_tag(values, "next"))
            self.assertEqual(self.tags(), {"next"})
            upgraded = self.specifications()
            self.roll_back()
        self.assertEqual(self.tags(), {RELEASED_VERSION})
        self.assertEqual(self.specifications(), released)

        self.execute("helm", "uninstall", "ticketlock", *WAIT)
        self.node.wait_for(lambda pods: not pods)
        self.assertEqual(self.specifications(), {})
        self.deploy(with_tag(values, "next"))
        installed = self.specifications()
        self.assertEqual(installed["StatefulSet"], upgraded["StatefulSet"])
        self.assertEqual(self.ids("pvc"), claims)

    def test_an_insecure_server_on_a_volume(self) -> None:
        self.check_mode({**IMAGE, "insecure": True})

    def test_one_server_on_a_volume(self) -> None:
        volume = {"size": "1.5Gi", "storageClass": "fast"}
        self.check_mode({**SECURE, **MONITORING, "volume": volume})

    def test_one_server_on_postgresql(self) -> None:
        """The cluster assigns the ids of the user and its groups."""
        ids = {"runAsUser": None, "runAsGroup": None, "fsGroup": None}
        self.check_mode({**POSTGRES, "podSecurityContext": ids})

    def test_two_servers_on_postgresql(self) -> None:
        self.check_mode({**PAIR, **MONITORING, "settings": {"ttl-max": "1h"}})

    def test_three_servers_on_etcd(self) -> None:
        database = {"url": "etcd://etcd.example:2379"}
        self.check_mode({**SECURE, "replicas": 3, "database": database})

    def test_fixed_addresses_outlast_an_update_and_follow_the_replicas(self) -> None:
        self.deploy(HEADLESS_PAIR, released_chart)
        released = self.addresses()
        with self.node.keeps_ready(1):
            self.shell(example("--set fixedAddresses=true"))
            self.settle()
            fixed = self.addresses()
            self.deploy(with_tag({**PAIR, "fixedAddresses": True}, "next"))
        self.assertEqual(fixed.keys() - released.keys(), self.node.pods().keys())
        self.assertEqual(self.addresses(), fixed)
        for name, pod in self.node.pods().items():
            selector = self.get(f"service/{name}")["spec"]["selector"]
            self.assertLessEqual(selector.items(), pod["metadata"]["labels"].items())

        self.deploy(with_tag({**POSTGRES, "fixedAddresses": True}, "next"))
        del fixed["ticketlock-1"]
        self.assertEqual(self.addresses(), fixed)

    def check_upgrades_keep_hostnames(self) -> None:
        """Upgrades in each way that leaves `fixedAddresses` unset, rolls back, and recreates the StatefulSet."""

        def hostnames() -> tuple[dict[str, str], list[str], list[str]]:
            template = self.get("statefulset/ticketlock")["spec"]["template"]
            notes = self.execute("helm", "get", "notes", "ticketlock")
            printed = re.findall(r"TICKETLOCK_ENDPOINT=\S+", notes)
            return self.addresses(), template["spec"]["containers"][0]["args"], printed

        installed = hostnames()
        upgrade = ("helm", "upgrade", "ticketlock", CHART)
        for command in (
            (*upgrade, "--reuse-values"),
            ("helm", "rollback", "ticketlock"),
            upgrade,
            (*upgrade, "--reset-then-reuse-values"),
            (*upgrade, "--values=values.json"),
        ):
            self.execute(*command)
            self.assertEqual(hostnames(), installed, command)
        self.execute("kubectl", "delete", "statefulset/ticketlock")
        self.apply(PAIR)
        self.assertEqual(hostnames(), installed)

    def test_a_new_installation_gets_and_keeps_fixed_addresses(self) -> None:
        self.deploy(PAIR)
        self.assertLess(self.node.pods().keys(), self.addresses().keys())
        self.check_upgrades_keep_hostnames()

    def test_an_upgrade_does_not_switch_to_fixed_addresses(self) -> None:
        # This leaves an installation without per-pod Services, whose values do not mention them.
        self.deploy(HEADLESS_PAIR, released_chart)
        self.deploy(PAIR, released_chart)
        self.check_upgrades_keep_hostnames()
        self.assertEqual(self.addresses(), {"ticketlock": "None"})

        # After a rollback of the switch, the rolled-back value counts as installed.
        self.apply({**PAIR, "fixedAddresses": True})
        self.execute("helm", "rollback", "ticketlock")
        self.apply(PAIR)
        self.assertEqual(self.addresses(), {"ticketlock": "None"})

    def addresses(self) -> dict[str, str]:
        services = self.get("service")["items"]
        return {it["metadata"]["name"]: it["spec"]["clusterIP"] for it in services}

    def test_helm_4_takes_over_a_release(self) -> None:
        self.deploy(PAIR, released_chart)
        self.use_helm("HELM4_BIN")
        with self.node.keeps_ready(1):
            self.deploy(with_tag(PAIR, "next"))
            self.roll_back()
        self.assertEqual(self.tags(), {RELEASED_VERSION})

    def test_the_namespace_refuses_a_pod_that_is_not_restricted(self) -> None:
        """Otherwise, the other tests would say nothing about the level."""
        output = self.apply({**SECURE, "podSecurityContext": {"runAsNonRoot": False}})
        self.assertRegex(output, WARNING)
        path = f"/api/v1/namespaces/{self.namespace}/events"
        cluster.watch_until(path, "reason=FailedCreate", "violates PodSecurity")
        self.assertEqual(self.node.pods(), {})

    def variables(self, name: str) -> list[str]:
        """Returns all values that the first pod has for a variable."""
        return [it["value"] for it in self.containers()[0]["env"] if it["name"] == name]

    def test_a_variable_replaces_that_of_the_chart(self) -> None:
        wait = "TICKETLOCK_WAIT_FOR_STORE"
        pod_name = {"fieldRef": {"fieldPath": "metadata.name"}}
        env = [
            {"name": wait, "value": "1m"},
            {"name": "POD_NAME", "valueFrom": pod_name},
            {"name": wait, "value": "2m"},
        ]
        self.deploy(POSTGRES)
        self.deploy({**POSTGRES, "env": env})
        self.assertEqual(self.variables(wait), ["2m"])
        self.roll_back()
        self.assertEqual(self.variables(wait), ["15m"])

    def test_a_change_of_replicas_restarts_no_server(self) -> None:
        self.deploy(PAIR)
        first = self.ids("pods")["ticketlock-0"]
        with self.node.keeps_ready(1):
            self.deploy(POSTGRES)
            self.assertEqual(self.ids("pods"), {"ticketlock-0": first})
            self.roll_back()
        self.assertEqual(self.ids("pods")["ticketlock-0"], first)

    def test_an_upgrade_after_a_restart_and_after_scaling(self) -> None:
        self.deploy(PAIR)
        with self.node.keeps_ready(1):
            self.execute("kubectl", "rollout", "restart", "statefulset/ticketlock")
            self.settle()
            self.deploy(with_tag(PAIR, "next"))
        self.execute("kubectl", "scale", "statefulset/ticketlock", "--replicas=3")
        if self.helm_variable == "HELM4_BIN":
            self.assertIn("conflict", self.apply(PAIR, status=1))
            self.apply(PAIR, "--force-conflicts")
        else:
            self.apply(PAIR)
        self.settle()
        self.assertEqual(len(self.node.pods()), 2)

    def break_update(self) -> None:
        """Installs two servers, and starts an update that stops at the second one, because its new pod does not become ready."""
        self.deploy(with_tag(PAIR, "good"))
        self.wait("pdb/ticketlock", "jsonpath={.status.currentHealthy}=2")
        self.apply(with_tag(PAIR, BROKEN_TAG))
        self.node.wait_for(lambda pods: f":{BROKEN_TAG}" in json.dumps(pods))
        self.wait("pod/ticketlock-1", "jsonpath={.status.phase}=Running")

    def test_a_rollback_ends_a_failed_update(self) -> None:
        self.break_update()
        with self.node.keeps_ready(1):
            self.roll_back()
        self.assertEqual(self.tags(), {"good"})

    def test_the_manual_update_repairs_a_pod(self) -> None:
        self.break_update()
        with self.node.keeps_ready(1):
            self.shell(example('"OnDelete"'))
            self.apply(with_tag(PAIR, "repaired"))
            self.observed()
            self.execute("kubectl", "delete", "pod", "ticketlock-1")
            self.node.wait_for(lambda pods: sum(map(is_ready, pods.values())) == 2)
            self.assertEqual(self.tags(), {"good", "repaired"})
            self.shell(example('"RollingUpdate"'))
            self.settle()
            self.assertEqual(self.tags(), {"repaired"})
            self.deploy(with_tag(PAIR, "next"))
        strategy = self.observed()["spec"]["updateStrategy"]
        self.assertEqual(strategy["rollingUpdate"], {"partition": 0})

    def test_an_eviction_spares_the_last_ready_server(self) -> None:
        self.break_update()
        self.wait("pdb/ticketlock", "jsonpath={.status.currentHealthy}=1")
        for name, status in (("ticketlock-0", 429), ("ticketlock-1", 201)):
            eviction = {
                "apiVersion": "policy/v1",
                "kind": "Eviction",
                "metadata": {"name": name},
            }
            path = f"/api/v1/namespaces/{self.namespace}/pods/{name}/eviction"
            cluster.call("POST", path, eviction, (status,))

    def test_a_change_of_the_store_is_refused_before_it_changes_anything(self) -> None:
        for installed, changed in ((SECURE, PAIR), (PAIR, SECURE)):
            self.deploy(installed)
            before = self.specifications()
            message = self.apply(changed, status=1)
            self.assertIn("kubectl delete statefulset,service ticketlock", message)
            self.assertEqual(self.specifications(), before)
            self.execute("helm", "uninstall", "ticketlock", *WAIT)
            self.node.wait_for(lambda pods: not pods)

    def install_by_the_guide(self) -> None:
        create_files(self.folder)
        self.shell(example("helm install").replace("REGISTRY", "registry.example"))

    def test_the_guide_lets_the_servers_fetch_the_clusters_keys(self) -> None:
        self.install_by_the_guide()
        self.shell(example("fetchClusterKeys=true"))
        volumes = self.get("pod/ticketlock-0")["spec"]["volumes"]
        self.assertIn("kubernetes", [volume["name"] for volume in volumes])
        self.assertIn("ca.pem", self.get("configmap/locks-ca")["data"])

    def test_the_manual_replaces_the_secrets(self) -> None:
        self.install_by_the_guide()
        names = ("secret/locks-tls", "secret/locks-access")
        before = self.get(*names)["items"]
        self.shell(example("mv locks"))
        self.shell(example("locks/ca.pem \\\n  --dry-run"))
        for earlier, later in zip(before, self.get(*names)["items"], strict=True):
            self.assertEqual(earlier["data"].keys(), later["data"].keys())
            self.assertNotEqual(earlier["data"], later["data"])

    def test_the_manual_replaces_the_volume_for_a_restore(self) -> None:
        """Runs the commands that need no container. servers.py restores the backup."""
        self.install_by_the_guide()
        installed, claims = self.specifications(), self.ids("pvc")
        begin, _restore, end = example("volume.restoring=true").split("&&")
        self.shell(begin)
        self.shell(example("pvc/data-ticketlock-0"))
        self.shell(begin)
        self.assertIn("--store=memory:", self.containers()[0]["args"])
        self.shell(end)
        self.assertEqual(self.specifications(), installed)
        self.assertEqual(self.ids("pvc").keys(), claims.keys())
        self.assertNotEqual(self.ids("pvc"), claims)

    def test_the_manual_moves_from_a_volume_to_a_database(self) -> None:
        """Runs the commands that need no container. servers.py takes the backup and restores it."""
        self.install_by_the_guide()

        (self.folder / "database.yaml").write_text(example("fixedAddresses: true"))
        delete, _restore, upgrade = example("restore locks.backup").split("&&")
        self.shell(delete)
        self.assertEqual(self.node.pods(), {})
        self.shell(upgrade)
        self.settle()
        moved = self.specifications()
        self.assertEqual(self.addresses()["ticketlock"], "None")
        self.assertEqual(len(self.node.pods()), 2)
        self.assertEqual(self.ids("pvc").keys(), {"data-ticketlock-0"})

        self.execute("helm", "rollback", "ticketlock", status=1)
        self.assertEqual(self.specifications(), moved)
        self.shell(upgrade)


class Helm3Test(Helm4Test):
    helm_variable = "HELM3_BIN"
