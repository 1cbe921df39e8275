"""Starts real servers with the arguments, variables and files that the Helm chart renders, on a volume, PostgreSQL and etcd.

Only paths, addresses and ports are replaced. Clients use the addresses that the chart prints after an installation.
"""

import http.client
import json
import os
import re
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

import kubernetes_validate
import yaml
from manual.examples import blocks
from processes import BOUND_SECONDS, Child, binary, free_port
from support.certificates import create_certificate
from support.commands import run
from support.containers import VARIABLES, address_warnings
from support.etcd import ETCDCTL, running_etcd
from support.invitations import invitation_line, token_of
from support.paths import ROOT
from support.pauses import wait_for
from support.postgres import (
    ENVIRONMENT,
    create_postgres_data,
    empty_postgres,
    running_postgres,
)
from support.releases import baseline_tree

from chart.rendering import CHART, IMAGE, SECURE, Release, Tree, create_files, example

PASSWORD = "p@ss:w/rd?&%$(A)"
RULE = '[[rule]]\nidentity = "*"\nallow = ["acquire", "inspect"]\n'
Secret = dict[str, str]


def write_secret(folder: Path, files: Secret) -> None:
    """Writes or replaces the files as Kubernetes does: they are links into `..data`, which is a link to the latest version."""
    version = Path(tempfile.mkdtemp(prefix="..", dir=folder))
    for name, text in files.items():
        (version / name).write_text(text, encoding="utf-8")
        if not (folder / name).is_symlink():
            (folder / name).symlink_to(f"..data/{name}")
    (folder / "..data_tmp").symlink_to(version.name)
    (folder / "..data_tmp").replace(folder / "..data")


class Pod:
    """One pod of a release, with its volumes below `folder`."""

    def __init__(self, release: Release, number: int, folder: Path) -> None:
        self.release = release
        self.program: str | Path = binary("TICKETLOCK_BIN")
        metadata = release.objects["StatefulSet"]["metadata"]
        self.name = f"{metadata['name']}-{number}"
        self.root = folder / str(number)
        declared = {
            it["name"]: it["containerPort"] for it in release.container["ports"]
        }
        self.ports = {port: free_port() for port in declared}
        domain = f"{metadata['namespace']}.svc.cluster.local"
        host = f"{release.stateful_set['serviceName']}.{domain}"
        # A connection to any other name passes through a service, so the server sees another address than its own.
        self.own_hosts = [f"{self.name}.{host}"]
        for alias in release.pod.get("hostAliases", []):
            assert alias["ip"] == "127.0.0.1"
            self.own_hosts += alias["hostnames"]
        if self.name in release.pod_services:
            host = f"{release.pod_services[self.name]['metadata']['name']}.{domain}"
        elif release.objects["Service"]["spec"].get("clusterIP") == "None":
            host = f"{self.name}.{host}"
        self.addresses = {
            f"//{host}:{declared['api']}": f"//127.0.0.1:{self.ports['api']}"
        }
        self.addresses |= {
            f"=:{port}": f"=127.0.0.1:{self.ports[name]}"
            for name, port in declared.items()
        }
        self.env: dict[str, str] = {}
        for variable in release.container["env"]:
            is_name = variable.get("valueFrom") == {
                "fieldRef": {"fieldPath": "metadata.name"}
            }
            self.env[variable["name"]] = (
                self.name if is_name else self.expand(variable["value"])
            )
        for name in self.own_hosts:
            self.env["TICKETLOCK_ENDPOINT"] = self.env["TICKETLOCK_ENDPOINT"].replace(
                f"//{name}:{declared['api']}", f"//127.0.0.1:{self.ports['api']}"
            )

    def expand(self, text: str) -> str:
        """Expands variables as Kubernetes does, and replaces the paths of volumes."""
        text = re.sub(
            r"\$\$|\$\((\w+)\)",
            lambda match: self.env.get(match[1], match[0]) if match[1] else "$",
            text,
        )
        mounts = "|".join(
            re.escape(it["mountPath"]) for it in self.release.container["volumeMounts"]
        )
        return re.sub(rf"(?<![^=:])(?=({mounts})(/|$))", str(self.root), text)

    def translate(self, text: str) -> str:
        """As `expand`, but also replaces the addresses at which others reach the pod."""
        text = self.expand(text)
        for address, replacement in self.addresses.items():
            text = text.replace(address, replacement)
        return text

    def mount(self, secrets: dict[str, Secret]) -> None:
        volumes = {it["name"]: it for it in self.release.pod["volumes"]}
        volumes |= {
            it["metadata"]["name"]: {}
            for it in self.release.stateful_set.get("volumeClaimTemplates", [])
        }
        for mount in self.release.container["volumeMounts"]:
            assert "subPath" not in mount, "Kubernetes does not update such a mount"
            folder = Path(f"{self.root}{mount['mountPath']}")
            folder.mkdir(parents=True, exist_ok=True)
            if source := volumes[mount["name"]].get("secret"):
                secret = secrets[source["secretName"]]
                write_secret(
                    folder,
                    {it["path"]: secret[it["key"]] for it in source["items"]}
                    if "items" in source
                    else secret,
                )

    def start(self) -> Child:
        arguments = [self.translate(it) for it in self.release.container["args"]]
        assert ".svc" not in f"{arguments} {self.env}", (
            f"the pod does not have this name in the cluster: {arguments} {self.env}"
        )
        self.check_real_addresses()
        self.child = Child(self.program, *arguments, env=self.env)
        return self.child

    def check_real_addresses(self) -> None:
        """A real pod listens on all interfaces, and inherits the image's variables, which enable the address warnings."""
        arguments = map(self.expand, self.release.container["args"])
        env = dict(variable.split("=") for variable in VARIABLES) | self.env
        done = run(self.program, *arguments, "--check-config", env=env)
        assert not address_warnings(done.stderr), done.stderr

    def execute(self, *arguments: str, status: int = 0) -> str:
        """Runs a command as `kubectl exec` does."""
        done = run(binary("TICKETLOCK_BIN"), *arguments, env=self.env, status=status)
        return done.stderr if status else done.stdout

    def follow(self, marker: str) -> str:
        """Runs the commands for the server's container in a block of the manual. Returns their output."""
        lines = re.findall(r"exec ticketlock-0 -- ticketlock (.*)", example(marker))
        assert lines, marker
        return "".join(self.execute(*map(self.expand, line.split())) for line in lines)

    def get(self, path: str, port: str = "monitoring") -> int:
        connection = http.client.HTTPConnection(
            "127.0.0.1", self.ports[port], timeout=BOUND_SECONDS
        )
        try:
            connection.request("GET", path)
            return connection.getresponse().status
        finally:
            connection.close()


class ServersTest(unittest.TestCase):
    def setUp(self) -> None:
        self.folder = Path(
            self.enterContext(tempfile.TemporaryDirectory(prefix="ticketlock-chart-"))
        )
        self.secrets = {
            "server": self.certificate("server"),
            "access": {"access.toml": self.access_file("first")},
        }
        self.client = {
            "TICKETLOCK_CA": f"{self.folder}/server.crt",
            "TICKETLOCK_TOKEN_FILE": f"{self.folder}/first.token",
        }

    def certificate(self, name: str) -> Secret:
        """Creates NAME.crt, which is its own authority, and NAME.key."""
        certificate, key = self.folder / f"{name}.crt", self.folder / f"{name}.key"
        create_certificate(certificate, key)
        return {
            "tls.crt": certificate.read_text(),
            "tls.key": key.read_text(),
            "ca.crt": certificate.read_text(),
        }

    def access_file(self, identity: str) -> str:
        """Creates IDENTITY.token, and returns an access file that only accepts this token."""
        file = self.folder / f"{identity}.toml"
        (self.folder / f"{identity}.token").write_text(
            run(
                binary("TICKETLOCK_BIN"), "new-token", identity, "--access", file
            ).stdout
        )
        return file.read_text() + RULE

    def install(self, values: Tree, tree: Path | None = None) -> list[Pod]:
        """With `tree`, uses the chart and the program of that release. The pods get the volumes of any earlier ones."""
        release = Release(values, chart=(tree or ROOT) / CHART.relative_to(ROOT))
        self.assertNotIn(PASSWORD, str(release.objects))
        pods = [
            Pod(release, number, self.folder)
            for number in range(release.stateful_set["replicas"])
        ]
        (endpoint,) = re.findall(r"TICKETLOCK_ENDPOINT=(\S+)", release.notes)
        for pod in pods:
            if tree:
                pod.program = tree / "ticketlock"
            pod.mount(self.secrets)
            self.start(pod)
            endpoint = pod.translate(endpoint)
        self.assertRegex(endpoint, r"^(https?://127\.0\.0\.1:\d+,?)+$")
        self.client["TICKETLOCK_ENDPOINT"] = endpoint
        return pods

    def start(self, pod: Pod) -> None:
        """Starts the server, and checks its probes."""
        self.enterContext(pod.start()).expect("listening grpc=")
        readiness = pod.release.container["readinessProbe"]["httpGet"]
        wait_for(f"{pod.name} to be ready", lambda: pod.get(**readiness) == 200)
        for probe in ("startupProbe", "livenessProbe"):
            self.assertEqual(
                pod.get(**pod.release.container[probe]["httpGet"]),
                200,
                f"{probe} of {pod.name}",
            )

    def command(self, *arguments: str, status: int = 0) -> str:
        done = run(binary("TICKETLOCK_BIN"), *arguments, env=self.client, status=status)
        return done.stderr if status else done.stdout

    def lock(self, key: str, *options: str) -> str:
        return self.command(
            "lock", key, "--detach", "--ttl=10m", "--wait=20s", *options
        ).strip()

    def test_one_server_keeps_its_locks_on_the_volume(self) -> None:
        """The server needs a token, applies the settings, accepts operators in its pod, and has its locks after a restart."""
        (pod,) = self.install(
            {**SECURE, "settings": {"ttl-max": "1h", "permits-max": 2_000_000}}
        )
        token = self.lock("demo")
        self.assertIn(
            "ttl", self.command("lock", "long", "--detach", "--ttl=2h", status=64)
        )
        self.assertIn("token", pod.execute("lock", "other", "--detach", status=77))
        self.assertIn("demo", pod.execute("ls"))
        self.assertRegex(pod.follow("ticketlock freeze"), "^SERVING")
        self.assertEqual(pod.child.stop(), 0)
        self.start(pod)
        self.assertIn(token, self.command("show", "demo"))

    def test_commands_in_the_pod_keep_their_other_authorities(self) -> None:
        """The secret's ca.crt can be missing, empty, or meant for the certificates of clients."""
        (pod,) = self.install(SECURE)
        server = self.secrets["server"]
        authority = f"{self.folder}/server.crt"
        system = {**pod.env, "SSL_CERT_FILE": authority}
        for files in ({}, {"ca.crt": ""}, {"ca.crt": self.certificate("b")["ca.crt"]}):
            server.pop("ca.crt", None)
            server.update(files)
            pod.mount(self.secrets)
            self.assertIn("certificate", pod.execute("ls", status=69))
            pod.execute("ls", f"--ca={authority}")
            run(binary("TICKETLOCK_BIN"), "ls", env=system)

    def test_the_guide_connects_a_service(self) -> None:
        """Its access token is accepted for the command in the notes. Only the address and the certificate are not those of the guide."""
        create_files(self.folder)
        access = self.folder / "locks/access.toml"
        self.secrets["access"] = {"access.toml": access.read_text()}
        (pod,) = self.install(SECURE)

        deployment = yaml.safe_load(example("kind: Deployment"))
        kubernetes_validate.validate(deployment, "1.25", strict=True)
        (cron_job,) = blocks("docs/guides/scheduled-jobs.md", "yaml")
        job = yaml.safe_load(cron_job)["spec"]["jobTemplate"]
        (container,) = job["spec"]["template"]["spec"]["containers"]
        _time_zone, variable = container["env"]
        secret = variable["valueFrom"]["secretKeyRef"]
        create = f"create secret generic {secret['name']} --from-file"
        self.assertIn(f"{create} {secret['key']}\n", example(create))

        token = token_of((self.folder / secret["key"]).read_text())
        endpoints = [self.client["TICKETLOCK_ENDPOINT"]]
        line = invitation_line(endpoints, [self.folder / "server.crt"], token, None)
        self.client = {variable["name"]: line, "PATH": os.environ["PATH"]}
        (command,) = re.findall(r"ticketlock (lock .*)", pod.release.notes)
        self.assertEqual(self.command(*command.split()), "locked\n")

    def test_the_first_certificate_and_invitation_also_fit_a_database(self) -> None:
        messages = create_files(self.folder)
        database = yaml.safe_load(example("fixedAddresses: true"))
        for values in (SECURE, {**SECURE, **database}):
            notes = Release(values, "ticketlock", "default").notes
            (names,) = re.findall(r"must be valid for (.*)\.", notes)
            for name in names.split(", "):
                check = ["openssl", "verify", "-CAfile=ca.pem", "-verify_hostname"]
                run(*check, name, "server.pem", cwd=self.folder / "locks")
            (endpoint,) = re.findall(r"TICKETLOCK_ENDPOINT=(\S+)", notes)
            for url in endpoint.split(","):
                self.assertRegex(messages, f"invited .*{url}")

    def restore(self, pod: Pod, backup: Path) -> subprocess.CompletedProcess[bytes]:
        """Runs the manual's command, which reads the backup from a pipe."""
        pattern = r"ticketlock (restore /dev/stdin \S+) <"
        (command,) = re.findall(pattern, example("volume.restoring=true"))
        self.assertIn(command, pod.release.notes)
        return subprocess.run(
            [binary("TICKETLOCK_BIN"), *map(pod.expand, command.split())],
            env={"TICKETLOCK_STORE": "file:/data", **pod.env},
            input=backup.read_bytes(),
            capture_output=True,
            timeout=BOUND_SECONDS,
            check=False,
        )

    def test_a_backup_is_restored_to_an_empty_volume(self) -> None:
        """Meanwhile, the pod is ready, but serves no client and creates no store. An existing store stays."""
        (pod,) = self.install(SECURE)
        token = self.lock("demo")
        backup = self.fetch_backup(pod)
        self.assertEqual(pod.child.stop(), 0)

        release = Release({**SECURE, "volume": {"restoring": True}})
        restoring = Pod(release, 0, self.folder)
        self.start(restoring)
        refusal = self.restore(restoring, backup)
        self.assertIn(b"already contains a store", refusal.stderr)
        self.assertEqual(restoring.child.stop(), 0)

        shutil.rmtree(pod.root / "data/store")
        self.start(restoring)
        restoring.execute("health", status=69)
        restored = self.restore(restoring, backup)
        self.assertEqual((restored.returncode, restored.stderr), (0, b""))
        self.assertEqual(restoring.child.stop(), 0)
        self.start(pod)
        self.assertIn(token, self.command("show", "demo"))

    def fetch_backup(self, pod: Pod) -> Path:
        """Runs the manual's command, which writes the backup to standard output."""
        pattern = r"exec ticketlock-0 -- ticketlock (.*) >locks.backup"
        (command,) = re.findall(pattern, example("ticketlock backup"))
        backup = self.folder / "locks.backup"
        with backup.open("wb") as file:
            subprocess.run(
                [binary("TICKETLOCK_BIN"), *command.split()],
                env=pod.env,
                stdout=file,
                timeout=BOUND_SECONDS,
                check=True,
            )
        return backup

    def test_renewed_secrets_are_loaded(self) -> None:
        (pod,) = self.install(SECURE)
        self.secrets["server"] = self.certificate("renewed")
        pod.mount(self.secrets)
        pod.child.expect("reloaded the TLS certificate")
        self.secrets["access"] = {"access.toml": self.access_file("second")}
        pod.mount(self.secrets)
        pod.child.expect("the new tokens and rules apply")
        self.client["TICKETLOCK_CA"] = f"{self.folder}/renewed.crt"
        self.lock("demo", f"--token-file={self.folder}/second.token")

    def test_an_insecure_server_needs_no_secrets(self) -> None:
        self.client = {}
        (pod,) = self.install({**IMAGE, "insecure": True})
        self.assertIn("WARNING", pod.release.notes)
        self.lock("demo")

    def test_an_upgrade_with_the_same_values_keeps_the_locks(self) -> None:
        for name, values, client in [
            ("secure", SECURE, self.client),
            ("plain", {**IMAGE, "insecure": True}, {}),
            (
                "only-tls",
                {**IMAGE, "insecure": True, "tls": SECURE["tls"]},
                {"TICKETLOCK_CA": self.client["TICKETLOCK_CA"]},
            ),
        ]:
            with self.subTest(name):
                self.client = client
                (old,) = self.install(values, baseline_tree())
                token = self.lock(name)
                self.assertEqual(old.child.stop(), 0)

                (new,) = self.install(values)
                self.assertIn(token, self.command("show", name))
                self.assertEqual(new.child.stop(), 0)
                shutil.rmtree(new.root)

    def test_an_upgrade_on_postgresql_keeps_the_locks(self) -> None:
        url = self.enterContext(empty_postgres())
        values = {**SECURE, "database": {"url": url}}

        (old,) = self.install(values, baseline_tree())
        token = self.lock("demo")
        self.assertEqual(old.child.stop(), 0)

        self.install(values)
        self.assertIn(token, self.command("show", "demo"))

    def check_two_servers(
        self,
        url: str,
        key: str = "demo",
        is_fixed: bool = False,
        is_restored: bool = False,
        **secrets: Tree,
    ) -> None:
        """The standby passes its probes and leads clients to the active server. A lock survives an update of both."""
        self.secrets |= {
            "login": {"secret": PASSWORD},
            "database": {"ca.crt": (self.folder / "database.crt").read_text()},
        }
        database = {
            "url": url,
            "password": {"secret": "login", "key": "secret"},
            "ca": {"secret": "database"},
            **secrets,
        }
        pods = self.install(
            {**SECURE, "replicas": 2, "fixedAddresses": is_fixed, "database": database}
        )
        if is_restored:
            # The first pod has started first, so it is the active one.
            pods[0].execute("end-pause", "--yes", "--reason=test")
        token = self.lock(key)
        active, standby = sorted(pods, key=lambda pod: pod.get("/readyz"))
        self.assertEqual((active.get("/readyz"), standby.get("/readyz")), (200, 503))
        health = standby.execute("health")
        self.assertIn(f"SERVING https://127.0.0.1:{active.ports['api']}", health)
        self.assertRegex(active.follow("--socket-dir"), "^SERVING ")
        self.assertRegex(standby.follow("--socket-dir"), "^STANDBY ")
        for_checks = standby.execute(
            "health", standby.expand("--socket-dir=/tmp"), "--output=json"
        )
        self.assertEqual(json.loads(for_checks)["status"], "SERVING")
        active.execute("hold", "frozen", "--for=1h", "--reason=test")
        for pod in (standby, active):
            self.assertEqual(pod.child.stop(), 0)
            self.lock(f"without/{pod.name}")
            self.start(pod)
        self.assertIn(token, self.command("show", key))

    def start_postgres(self) -> int:
        """Starts a database that requires TLS, a client certificate and a password. Returns its port."""
        self.certificate("database")
        self.secrets["client"] = self.certificate("client")
        data, password = self.folder / "postgres", self.folder / "password"
        password.write_text(PASSWORD)
        login = ["--username=locks", "--auth=scram-sha-256", f"--pwfile={password}"]
        create_postgres_data(data, *login)
        (data / "pg_hba.conf").write_text(
            "hostssl all all 127.0.0.1/32 scram-sha-256 clientcert=verify-ca\n"
        )
        options = ["--ssl=on", "--ssl_ca_file=../client.crt"]
        options += ["--ssl_cert_file=../database.crt", "--ssl_key_file=../database.key"]
        return self.enterContext(running_postgres(data, *options))

    def test_two_servers_on_postgresql(self) -> None:
        port = self.start_postgres()
        self.check_two_servers(
            f"postgres://locks@127.0.0.1:{port}/postgres",
            clientCertificate={"secret": "client"},
        )

    def test_locks_move_from_the_volume_to_a_database(self) -> None:
        """The manual's backup is restored from outside of the pod. The new servers have the lock."""
        (pod,) = self.install(SECURE)
        token = self.lock("demo")
        backup = str(self.fetch_backup(pod))
        self.assertEqual(pod.child.stop(), 0)

        url = f"postgres://locks@127.0.0.1:{self.start_postgres()}/postgres"
        files = {
            "password_file": "password",
            "sslrootcert": "database.crt",
            "sslcert": "client.crt",
            "sslkey": "client.key",
        }
        query = "&".join(f"{name}={self.folder}/{it}" for name, it in files.items())
        self.command("restore", backup, f"{url}?{query}")
        self.check_two_servers(
            url,
            key="new",
            is_fixed=True,
            is_restored=True,
            clientCertificate={"secret": "client"},
        )
        self.assertIn(token, self.command("show", "demo"))

    def test_two_servers_on_etcd(self) -> None:
        """The cluster requires TLS, a client certificate and a password, and the URL already has a parameter."""
        self.certificate("database")
        self.secrets["client"] = self.certificate("client")
        port = free_port()
        url = f"https://127.0.0.1:{port}"
        certificate = self.folder / "database.crt"
        options = [
            f"--cert-file={certificate}",
            f"--key-file={self.folder}/database.key",
            f"--trusted-ca-file={self.folder}/client.crt",
            "--bcrypt-cost=4",
        ]
        self.enterContext(running_etcd(self.folder / "etcd", *options, url=url))
        etcdctl = [ETCDCTL, f"--endpoints={url}", f"--cacert={certificate}"]
        etcdctl += [f"--cert={self.folder}/client.crt"]
        etcdctl += [f"--key={self.folder}/client.key"]
        for arguments in (
            ["user", "add", "root", f"--new-user-password={PASSWORD}"],
            ["auth", "enable"],
        ):
            run(*etcdctl, *arguments, env=ENVIRONMENT)
        self.check_two_servers(
            f"etcd://root@127.0.0.1:{port}?prefix=locks/",
            clientCertificate={"secret": "client"},
        )
