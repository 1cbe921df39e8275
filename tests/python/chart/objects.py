"""Tests the objects that the Helm chart renders, and its messages for wrong values."""

import json
import re
import shutil
import tempfile
import tomllib
import unittest
from pathlib import Path

import kubernetes_validate
import yaml
from processes import binary
from support.commands import run
from support.paths import ROOT

from chart.rendering import (
    CHART,
    IMAGE,
    MONITORING,
    POD_NAME_LABEL,
    SECURE,
    Release,
    Tree,
    example,
    helm,
)

SEVERAL: Tree = {
    **SECURE,
    **MONITORING,
    "replicas": 2,
    "database": {"url": "etcd://etcd:2379"},
}
UNFIXED: Tree = {**SEVERAL, "fixedAddresses": False}
# YAML would read these as numbers, booleans or syntax, unless they are quoted.
NUMBER, SYNTAX = "1e3", 'a: "b" #c\n- {{ .d }} \\ <no value> ü'
EVERYTHING: Tree = {
    "image": {
        "repository": "registry.example/ticketlock",
        "tag": "1.10",
        "pullSecrets": ["no"],
    },
    "tls": {"secret": NUMBER},
    "access": {"secret": "true", "key": "null"},
    "fetchClusterKeys": True,
    "replicas": 3,
    "fixedAddresses": True,
    "database": {
        "url": "postgres://u@db/d",
        **{name: {"secret": "007"} for name in ("password", "ca", "clientCertificate")},
    },
    "settings": {
        "audit-log": f"/tmp/$(POD_NAME){SYNTAX}",
        "permits-max": 2_000_000,
        "trust-owners": False,
    },
    "env": [
        {"name": "A", "value": SYNTAX},
        {"name": "B", "valueFrom": {"secretKeyRef": {"name": "b", "key": "b"}}},
    ],
    **{name: {"enabled": True, "labels": {"release": "1.0"}} for name in MONITORING},
    "podLabels": {"team": "on", "app.kubernetes.io/instance": "other"},
    "podAnnotations": {"note": SYNTAX},
    "priorityClassName": "1",
    "nodeSelector": {"locks": "true"},
    "tolerations": [{"operator": "Exists"}],
    "affinity": {"nodeAffinity": {}},
    "podSecurityContext": {"runAsUser": None, "runAsGroup": None, "fsGroup": None},
}


class ObjectsTest(unittest.TestCase):
    def test_lint_passes_and_objects_are_valid(self) -> None:
        """The oldest version of Kubernetes that the chart allows and the newest one accept the objects."""
        helm("lint", "--strict", CHART, values={})
        single = {**SECURE, "volume": {"storageClass": "1"}}
        for name, values in (
            ("locks", {**IMAGE, "insecure": True}),
            ("no", single),
            ("on", {**SECURE, "volume": {"restoring": True}}),
            ("ticketlock", SEVERAL),
            ("y", EVERYTHING),
        ):
            helm("lint", "--strict", CHART, values=values)
            for version in ("1.25", "1.37"):
                release = Release(values, name, namespace="123", version=version)
                for kind, found in (release.objects | release.pod_services).items():
                    # The schemas of the Prometheus Operator are not available, so only the metadata of its objects are checked.
                    if kind in ("ServiceMonitor", "PrometheusRule"):
                        found = {
                            "apiVersion": "v1",
                            "kind": "ConfigMap",
                            "metadata": found["metadata"],
                        }
                    with self.subTest(name=name, kind=kind, version=version):
                        kubernetes_validate.validate(found, version, strict=True)

    def test_wrong_values_are_refused(self) -> None:
        """Each message names the value, and none contains a password."""
        cases: list[tuple[Tree, str]] = [
            ({"tls": {"secret": ""}}, "tls.secret and access.secret .* insecure=true"),
            (
                {"access": {"secret": ""}},
                "tls.secret and access.secret .* insecure=true",
            ),
            ({"image": {"repository": ""}}, "image.repository is required"),
            ({"insecure": "false"}, "insecure.*string"),
            ({"replica": 2}, "replica.* not allowed"),
            ({"database": {"password": {"secrte": "a"}}}, "password.*secrte"),
            ({"database": {"password": "hunter2"}}, "password.*string"),
            ({"image": {"tag": 1.10}}, "tag.*number"),
            ({"env": [{"name": "A", "value": 1}]}, "env.*value.*string"),
            ({"volume": {"size": "1GB"}}, "volume.size"),
            ({"replicas": 2}, "database.url is required when replicas"),
            (
                {**SEVERAL, "volume": {"restoring": True}},
                "volume.restoring cannot be combined",
            ),
            ({"database": {"ca": {"secret": "a"}}}, "database.url is required"),
            (
                {"database": {"url": "mysql://u:hunter2@db"}},
                "database.url must start with",
            ),
            (
                {"database": {"url": "postgres://u:hunter2/?@db/d"}},
                "use database.password.secret",
            ),
            (
                {"database": {"url": "postgres://db/d?user=u&password=hunter2"}},
                "use database.password.secret",
            ),
            (
                {"settings": {"store": "etcd://u:hunter2@db"}},
                "settings.store is not allowed",
            ),
            ({"settings": {"ttl_max": "1h"}}, "ttl_max"),
            ({"prometheusRule": {"enabled": True}}, "requires serviceMonitor.enabled"),
            ({"fullnameOverride": "a" * 53}, "at most 52 characters"),
        ]
        for values, expected in cases:
            with self.subTest(values):
                message = helm("template", CHART, values={**SECURE, **values}, status=1)
                self.assertRegex(message, expected)
                self.assertNotIn("hunter2", message)

    def test_values_keep_their_text(self) -> None:
        release = Release(EVERYTHING)
        expected = [
            f"--audit-log=/tmp/$$(POD_NAME){SYNTAX}",
            "--permits-max=2000000",
            "--trust-owners=false",
        ]
        self.assertEqual(release.container["args"][-3:], expected)
        self.assertEqual(release.container["env"][-2:], EVERYTHING["env"])
        self.assertEqual(release.container["image"], "registry.example/ticketlock:1.10")
        self.assertIn(
            {"name": "tls", "secret": {"secretName": NUMBER}}, release.pod["volumes"]
        )
        metadata = release.stateful_set["template"]["metadata"]
        self.assertEqual(metadata["annotations"], {"note": SYNTAX})
        self.assertEqual(
            metadata["labels"],
            {"team": "on", **release.stateful_set["selector"]["matchLabels"]},
        )
        self.assertNotIn("runAsUser", release.pod["securityContext"])

    def test_no_variable_occurs_twice(self) -> None:
        """Helm 4 would refuse the pod. The last entry counts, and each variable follows those to which it refers."""
        env = [
            {"name": "TICKETLOCK_WAIT_FOR_STORE", "value": "1m"},
            {"name": "HOST", "value": "localhost"},
            {"name": "TICKETLOCK_ENDPOINT", "value": "https://$(HOST):8476"},
            {"name": "TICKETLOCK_WAIT_FOR_STORE", "value": "2m"},
            {"name": "POD_NAME", "value": "own"},
        ]
        release = Release({**SEVERAL, "env": env})
        first, _authority, *others = release.container["env"]
        self.assertEqual([first, *others], [env[4], *env[1:4]])

    def test_pods_do_not_depend_on_the_number_of_replicas(self) -> None:
        """Otherwise, Kubernetes would restart the first server while it removes the second."""
        for values in (SEVERAL, UNFIXED):
            one, two = Release({**values, "replicas": 1}), Release(values)
            self.assertEqual(one.stateful_set["template"], two.stateful_set["template"])

    def test_by_default_each_pod_has_a_service(self) -> None:
        """The services also publish a pod that is not ready, and Prometheus does not scrape it through them."""
        release = Release(SEVERAL)
        pods = ["locks-ticketlock-0", "locks-ticketlock-1"]
        self.assertEqual(list(release.pod_services), pods)
        labels = release.stateful_set["template"]["metadata"]["labels"]
        for pod, service in release.pod_services.items():
            self.assertEqual(service["metadata"]["name"], pod)
            expected = {
                "publishNotReadyAddresses": True,
                "selector": {**labels, POD_NAME_LABEL: pod},
                "ports": [{"name": "api", "port": 8476, "targetPort": "api"}],
            }
            self.assertEqual(service["spec"], expected)

        hosts = [f"{pod}.apps.svc.cluster.local" for pod in pods]
        urls = ",".join(f"https://{host}:8476" for host in hosts)
        self.assertIn(f"ENDPOINT={urls}\n", release.notes)
        names = ", ".join(["locks-ticketlock.apps.svc.cluster.local", *hosts])
        self.assertIn(f"valid for {names}.", release.notes)
        self.assertNotIn("WARNING", release.notes)
        explicit = Release({**SEVERAL, "fixedAddresses": True})
        self.assertEqual(vars(explicit), vars(release))
        # The previous names still lead to the pods.
        self.assertEqual(
            release.objects["Service"], Release(UNFIXED).objects["Service"]
        )

    def test_without_fixed_addresses_the_notes_name_the_cost_of_a_restart(self) -> None:
        single = Release({**UNFIXED, "replicas": 1})
        self.assertEqual(single.pod_services, {})
        self.assertIn("lose their locks whenever the server restarts", single.notes)
        self.assertIn("fixedAddresses=true", Release(UNFIXED).notes)

    def test_a_server_on_a_volume_already_has_a_fixed_address(self) -> None:
        plain, fixed = Release({**SECURE, "fixedAddresses": False}), Release(SECURE)
        self.assertEqual(fixed.objects, plain.objects)
        self.assertEqual(fixed.pod_services, {})
        self.assertNotIn("WARNING", plain.notes)

    def test_a_default_request_never_exceeds_its_limit(self) -> None:
        def requests(**resources: Tree) -> Tree:
            release = Release({**SECURE, "resources": resources})
            self.assertEqual(
                release.container["resources"]["limits"], resources["limits"]
            )
            return release.container["resources"]["requests"]

        defaults = {"cpu": "100m", "memory": "768Mi"}
        for memory in "128Mi", "256Mi", "256M", "0.125Gi", "129e6", 134_217_728:
            self.assertEqual(
                requests(limits={"memory": memory}), defaults | {"memory": memory}
            )
        for cpu in "50m", 0.05:
            self.assertEqual(requests(limits={"cpu": cpu}), defaults | {"cpu": cpu})
        for memory in "768Mi", "1G", "1Gi", "1Ti", 2**30:
            self.assertEqual(requests(limits={"memory": memory, "cpu": 1}), defaults)
        own = {"cpu": "10m", "memory": "64Mi"}
        self.assertEqual(requests(limits={"memory": "128Mi"}, requests=own), own)

    def test_the_cluster_credentials_are_only_mounted_on_request(self) -> None:
        """They are where the guide's issuer expects them, and nothing else about the server changes."""
        plain, fetching = Release(SECURE), Release({**SECURE, "fetchClusterKeys": True})
        self.assertNotIn("serviceAccountToken", json.dumps(plain.pod))
        self.assertEqual(fetching.container["args"], plain.container["args"])
        self.assertEqual(fetching.objects.keys(), plain.objects.keys())

        mount = fetching.container["volumeMounts"][-1]
        (volume,) = [
            it for it in fetching.pod["volumes"] if it["name"] == mount["name"]
        ]
        token, ca = volume["projected"]["sources"]
        (issuer,) = tomllib.loads(example("[[issuer]]"))["issuer"]
        folder = mount["mountPath"]
        self.assertEqual(
            issuer["token_file"], f"{folder}/{token['serviceAccountToken']['path']}"
        )
        self.assertEqual(
            issuer["ca_file"], f"{folder}/{ca['configMap']['items'][0]['path']}"
        )

    def test_shared_memory_outlasts_the_container(self) -> None:
        """Otherwise, a server that syncs in the background would pause after each crash."""
        release = Release(SECURE)
        mounts = {it["mountPath"]: it for it in release.container["volumeMounts"]}
        volumes = {it["name"]: it for it in release.pod["volumes"]}
        volume = volumes[mounts["/dev/shm"]["name"]]
        self.assertEqual(volume["emptyDir"]["medium"], "Memory")

    def test_insecure_is_passed_exactly_if_a_secret_is_missing(self) -> None:
        for names in [], ["tls"], ["access"], ["tls", "access"]:
            secrets = {name: SECURE[name] for name in names}
            release = Release({**IMAGE, **secrets, "insecure": True})
            expected = 0 if len(names) == 2 else 1
            self.assertEqual(
                release.container["args"].count("--insecure"), expected, names
            )

    def test_pods_are_restricted_and_reachable(self) -> None:
        single, several = Release(SECURE), Release(UNFIXED)
        for release in (single, several):
            self.assertTrue(release.pod["securityContext"]["runAsNonRoot"])
            self.assertTrue(
                release.container["securityContext"]["readOnlyRootFilesystem"]
            )
            self.assertGreater(release.pod["terminationGracePeriodSeconds"], 10)
            self.assertNotIn("--insecure", release.container["args"])
            self.assertEqual(
                release.stateful_set["serviceName"],
                release.objects["Service"]["metadata"]["name"],
            )
            self.assertTrue(
                release.objects["Service"]["spec"]["publishNotReadyAddresses"]
            )
        self.assertEqual(single.objects.keys(), {"Service", "StatefulSet"})
        self.assertIn(
            "ENDPOINT=https://locks-ticketlock.apps.svc.cluster.local:8476\n",
            single.notes,
        )
        self.assertEqual(several.objects["Service"]["spec"]["clusterIP"], "None")
        self.assertEqual(
            several.objects["PodDisruptionBudget"]["spec"]["maxUnavailable"], 1
        )
        self.assertIn(
            "valid for *.locks-ticketlock.apps.svc.cluster.local", several.notes
        )

    def test_a_missing_database_causes_no_long_pauses_and_blocks_no_drain(self) -> None:
        """The server waits for longer than the ten minutes after which Kubernetes forgets earlier exits, and no probe ends it before."""
        release = Release(SEVERAL)
        (wait,) = (
            it["value"]
            for it in release.container["env"]
            if it["name"] == "TICKETLOCK_WAIT_FOR_STORE"
        )
        probe, minutes = release.container["startupProbe"], int(wait.removesuffix("m"))
        self.assertTrue(
            10 < minutes < probe["periodSeconds"] * probe["failureThreshold"] / 60
        )
        self.assertEqual(
            release.objects["PodDisruptionBudget"]["spec"][
                "unhealthyPodEvictionPolicy"
            ],
            "AlwaysAllow",
        )

    def test_the_chart_is_a_dependency_of_another(self) -> None:
        """The parent uses it twice, with a condition, an alias and global values, and passes the endpoints to its own pods."""
        parent = Path(
            self.enterContext(tempfile.TemporaryDirectory(prefix="ticketlock-chart-"))
        )
        shutil.copytree(CHART, parent / "charts/ticketlock")
        common = {"name": "ticketlock", "version": "*"}
        dependencies = [
            {**common, "condition": "ticketlock.enabled"},
            {**common, "alias": "order_Locks"},
        ]
        description = {
            "apiVersion": "v2",
            "name": "shop",
            "version": "1.0.0",
            "dependencies": dependencies,
        }
        (parent / "Chart.yaml").write_text(json.dumps(description))
        (parent / "templates").mkdir()
        (parent / "templates/own.yaml").write_text(
            'kind: Own\nendpoint: {{ include "ticketlock.endpoint" .Subcharts.order_Locks }}\n'
        )
        for is_enabled, expected in (
            (True, {"shop-ticketlock", "shop-order-locks"}),
            (False, {"shop-order-locks"}),
        ):
            values = {
                "global": {"team": "a"},
                "ticketlock": {**SECURE, "enabled": is_enabled},
                "order_Locks": SEVERAL,
            }
            objects = [
                it
                for it in yaml.safe_load_all(
                    helm("template", "shop", parent, "--namespace=apps", values=values)
                )
                if it
            ]
            self.assertEqual(
                {it["metadata"]["name"] for it in objects if it["kind"] != "Own"},
                expected | {"shop-order-locks-0", "shop-order-locks-1"},
            )
            urls = [
                f"https://shop-order-locks-{number}.apps.svc.cluster.local:8476"
                for number in range(2)
            ]
            self.assertIn({"kind": "Own", "endpoint": ",".join(urls)}, objects)

    def test_releases_share_no_names_and_no_pods(self) -> None:
        first, second = Release(SEVERAL, "a"), Release(SEVERAL, "b")
        for kind, found in first.objects.items():
            self.assertNotEqual(
                found["metadata"]["name"], second.objects[kind]["metadata"]["name"]
            )
        for kind in ("Service", "StatefulSet", "PodDisruptionBudget", "ServiceMonitor"):
            selector = first.objects[kind]["spec"]["selector"]
            for release in (first, second):
                selected = (
                    release.objects["Service"]
                    if kind == "ServiceMonitor"
                    else release.stateful_set["template"]
                )
                is_selected = (
                    selector.get("matchLabels", selector).items()
                    <= selected["metadata"]["labels"].items()
                )
                self.assertEqual(is_selected, release is first, kind)

    def test_the_package_contains_the_alerts_and_the_dashboard(self) -> None:
        """Apart from the job and the namespace, they equal the files in grafana/. The versions are those of the program."""
        folder = self.enterContext(
            tempfile.TemporaryDirectory(prefix="ticketlock-chart-")
        )
        run(binary("HELM_BIN"), "package", CHART, "--destination", folder)
        version = run(binary("TICKETLOCK_BIN"), "--version").stdout.split()[1]
        run(
            "tar",
            "--extract",
            f"--file={folder}/ticketlock-{version}.tgz",
            f"--directory={folder}",
        )
        release = Release(SEVERAL, chart=Path(folder, "ticketlock"))
        self.assertEqual(
            release.container["image"], f"registry.example/ticketlock:{version}"
        )
        dashboard = (ROOT / "grafana/dashboards/ticketlock.json").read_text(
            encoding="utf-8"
        )
        self.assertEqual(
            release.objects["ConfigMap"]["data"], {"ticketlock.json": dashboard}
        )
        (original,) = yaml.safe_load(
            (ROOT / "grafana/alerts.yml").read_text(encoding="utf-8")
        )["groups"]
        (group,) = release.objects["PrometheusRule"]["spec"]["groups"]
        for rule, expected in zip(group["rules"], original["rules"], strict=True):
            self.assertEqual(rule["labels"].pop("namespace"), "apps")
            # Names of metrics contain an underscore, except `up`. So do the label `job_key`, and functions, which a parenthesis follows.
            without_texts = re.sub(r'"[^"]*"|job_key', "", rule["expr"])
            self.assertEqual(
                re.findall(r"\b(?:up|\w+_\w+)\b(?!\(|\{job=)", without_texts),
                [],
                "these metrics have no job",
            )
            text = json.dumps(rule).replace("apps/locks-ticketlock", "ticketlock")
            any_job = r'\{job=\\"ticketlock\\"\}|job=\\"ticketlock\\", '
            self.assertEqual(
                json.loads(re.sub(any_job, "", text)),
                json.loads(re.sub(any_job, "", json.dumps(expected))),
            )

    def test_a_healthy_release_does_not_hide_a_failed_one(self) -> None:
        """Prometheus evaluates the rules of three releases together. Each fault fires one alert, which names its release.

        The first release has a partition. It finds a second one in another job, and misses a third.
        """
        folder = Path(
            self.enterContext(tempfile.TemporaryDirectory(prefix="ticketlock-chart-"))
        )
        series, files = [], []
        for name, namespace, active in (
            ("a", "apps", [1, 0]),
            ("b", "apps", [0, 0]),
            ("a", "other", []),
        ):
            objects = Release(SEVERAL, name, namespace).objects
            (endpoint,) = objects["ServiceMonitor"]["spec"]["endpoints"]
            (job,) = (
                it["replacement"]
                for it in endpoint["relabelings"]
                if it["targetLabel"] == "job"
            )
            for number, value in enumerate(active):
                labels = f'{{job="{job}", instance="{number}"}}'
                series += [
                    {"series": f"up{labels}", "values": "1x10"},
                    {"series": f"ticketlock_active{labels}", "values": f"{value}x10"},
                ]
            files.append(f"{namespace}-{name}.yml")
            (folder / files[-1]).write_text(
                json.dumps(objects["PrometheusRule"]["spec"]), encoding="utf-8"
            )
        first, second = (
            'job="apps/a-ticketlock", instance="0"',
            'job="apps/c-ticketlock", instance="0"',
        )
        for server, own, known in (
            (first, "default", ["default", "mail", "orders"]),
            (second, "orders", ["orders"]),
        ):
            names = [
                f'info{{{server}, partition="{own}"}}',
                *(
                    f'prefixes{{{server}, partition="{it}", server="{it}"}}'
                    for it in known
                ),
            ]
            series += [
                {"series": f"ticketlock_partition_{name}", "values": "1x10"}
                for name in names
            ]
        dead = '{job="apps/b-ticketlock", instance="dead"}'
        series += [
            {"series": f"up{dead}", "values": "1 0x9"},
            {"series": f"ticketlock_active{dead}", "values": "0 stale"},
            {"series": f"process_open_fds{{{first}}}", "values": "900x10"},
            {"series": f"process_max_fds{{{first}}}", "values": "1024x10"},
        ]
        firing = [
            {
                "labels": '{alertname="TicketlockDown", job="apps/b-ticketlock", namespace="apps"}',
                "value": 1,
            },
            {
                "labels": '{alertname="TicketlockFileDescriptors", job="apps/a-ticketlock", namespace="apps"}',
                "value": 1,
            },
            {
                "labels": '{alertname="TicketlockPartitionDown", job="apps/a-ticketlock", namespace="apps"}',
                "value": 1,
            },
            {
                "labels": '{alertname="TicketlockNoActiveServer", job="apps/b-ticketlock", namespace="apps"}',
                "value": 1,
            },
            {
                "labels": '{alertname="TicketlockMissing", job="other/a-ticketlock", namespace="other"}',
                "value": 1,
            },
        ]
        query = {
            "expr": "count by (alertname, job, namespace) (ALERTS)",
            "eval_time": "10m",
            "exp_samples": firing,
        }
        test = {
            "rule_files": files,
            "tests": [
                {"interval": "1m", "input_series": series, "promql_expr_test": [query]}
            ],
        }
        (folder / "test.yml").write_text(json.dumps(test), encoding="utf-8")
        run(binary("PROMTOOL_BIN"), "test", "rules", folder / "test.yml")
