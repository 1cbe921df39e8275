"""A Kubernetes cluster without containers, for the tests of the Helm chart.

The API server and the controllers are real, and only listen on the loopback interface. `Node` takes the place of a kubelet.
"""

import http.client
import json
import secrets
import socket
import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from processes import Child, binary, free_port
from support.certificates import create_certificate
from support.etcd import running_etcd
from support.pauses import wait_for

from chart.rendering import Tree

# Only a failing test waits this long.
TIMEOUT_SECONDS = 180
# Pods whose image has this tag never become ready.
BROKEN_TAG = "broken"
CONTROLLERS = "statefulset,serviceaccount,disruption,garbagecollector,pvc-protection"


class Cluster:
    """Starts etcd, the API server and the controllers with their files in `folder`. `stack` stops them in the reverse order."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.folder = folder
        self.port = free_port()
        self.token = secrets.token_hex(16)
        self.certificate = folder / "api.crt"
        self.key = folder / "api.key"
        create_certificate(
            self.certificate, self.key, is_authority=True, key_type="rsa:2048"
        )
        self.etcd = f"http://127.0.0.1:{free_port()}"
        self._stack = stack
        stack.enter_context(running_etcd(folder / "etcd", url=self.etcd))
        self.start_api_server(self.key)
        self._start_controllers(stack)

    def start_api_server(self, *signing_keys: Path) -> None:
        """It publishes all of these keys, and signs service account tokens with the first."""
        tokens = self.folder / "tokens.csv"
        tokens.write_text(f"{self.token},admin,admin,system:masters\n")
        self.api_server = Child(
            binary("KUBE_APISERVER_BIN"),
            f"--etcd-servers={self.etcd}",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            f"--secure-port={self.port}",
            # The port is reserved by another socket.
            "--permit-address-sharing",
            # The cache needs progress notifications, which Debian's etcd is too old for.
            "--watch-cache=false",
            "--endpoint-reconciler-type=none",
            f"--tls-cert-file={self.certificate}",
            f"--tls-private-key-file={self.key}",
            f"--token-auth-file={tokens}",
            "--authorization-mode=RBAC",
            "--service-cluster-ip-range=10.96.0.0/16",
            *(f"--service-account-key-file={key}" for key in signing_keys),
            f"--service-account-signing-key-file={signing_keys[0]}",
            f"--service-account-issuer=https://127.0.0.1:{self.port}",
            env={},
        )
        self._stack.enter_context(self.api_server)
        self.api_server.expect("Serving securely", TIMEOUT_SECONDS)
        self._wait_until_ready()

    def _wait_until_ready(self) -> None:
        """The controllers would only wait 10 s. The API server has no event for its readiness, so this polls."""

        def problem() -> str:
            with closing(self.send("GET", "/readyz")) as connection:
                response = connection.getresponse()
                if response.status == 200:
                    return ""
                return f"status {response.status}: {response.read().decode()}"

        wait_for(
            "the API server",
            lambda: not problem(),
            pause_seconds=0.2,
            timeout_seconds=TIMEOUT_SECONDS,
            details=problem,
        )

    def _start_controllers(self, stack: ExitStack) -> None:
        controllers = Child(
            binary("KUBE_CONTROLLERS_BIN"),
            f"--kubeconfig={self.kubeconfig('default')}",
            f"--controllers={CONTROLLERS}",
            "--secure-port=0",
            "--leader-elect=false",
            env={},
        )
        stack.enter_context(controllers)
        controllers.expect("Starting stateful set controller", TIMEOUT_SECONDS)

    def kubeconfig(self, namespace: str) -> Path:
        """Writes a configuration for clients, whose default is this namespace."""
        cluster = {
            "server": f"https://127.0.0.1:{self.port}",
            "certificate-authority": str(self.certificate),
        }
        context = {"cluster": "test", "user": "test", "namespace": namespace}
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": self.token}}],
            "contexts": [{"name": "test", "context": context}],
            "current-context": "test",
        }
        file = self.folder / f"{namespace}.kubeconfig"
        file.write_text(json.dumps(config))
        return file

    def send(
        self, method: str, path: str, body: Tree | None = None
    ) -> http.client.HTTPSConnection:
        connection = http.client.HTTPSConnection(
            "127.0.0.1",
            self.port,
            timeout=TIMEOUT_SECONDS,
            context=ssl.create_default_context(cafile=self.certificate),
        )
        kind = "merge-patch+json" if method == "PATCH" else "json"
        headers = {
            "Authorization": f"Bearer {self.token}",
            "Content-Type": f"application/{kind}",
        }
        connection.request(method, path, json.dumps(body) if body else None, headers)
        return connection

    def call(
        self,
        method: str,
        path: str,
        body: Tree | None = None,
        statuses: tuple[int, ...] = (200, 201),
    ) -> Tree:
        with closing(self.send(method, path, body)) as connection:
            response = connection.getresponse()
            result: Tree = json.load(response)
        assert response.status in statuses, f"{method} {path}: {result}"
        return result

    def watch_until(self, path: str, selector: str, text: str) -> None:
        """Waits until one of the selected objects contains the text."""
        query = f"watch=true&fieldSelector={selector}"
        with closing(self.send("GET", f"{path}?{query}")) as connection:
            events = connection.getresponse()
            assert any(text.encode() in it for it in events), f"{path}: no {text}"


def is_ready(pod: Tree) -> bool:
    if "deletionTimestamp" in pod["metadata"]:
        return False
    conditions = pod["status"].get("conditions", [])
    return any(it["type"] == "Ready" and it["status"] == "True" for it in conditions)


class Node:
    """Watches the pods of one namespace, and reports each new one as running. It is also ready, unless its image has `BROKEN_TAG`."""

    def __init__(self, cluster: Cluster, namespace: str) -> None:
        self._cluster = cluster
        self._path = f"/api/v1/namespaces/{namespace}/pods"
        self._changed = threading.Condition()
        self._pods: dict[str, Tree] = {}
        # The number of ready pods after each event.
        self._ready_counts = [0]
        self._connection = cluster.send("GET", f"{self._path}?watch=true")
        self._socket = self._connection.sock
        self._events = self._connection.getresponse()
        self._socket.settimeout(None)
        self._is_closing = False
        self._thread = threading.Thread(target=self._watch, daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._is_closing = True
        self._socket.shutdown(socket.SHUT_RDWR)
        self._thread.join()
        self._connection.close()

    def _watch(self) -> None:
        try:
            for line in self._events:
                self._handle(json.loads(line))
        except OSError, ValueError, http.client.HTTPException:
            if not self._is_closing:
                raise

    def _handle(self, event: Tree) -> None:
        assert event["type"] != "ERROR", event
        pod = event["object"]
        name = pod["metadata"]["name"]
        with self._changed:
            if event["type"] == "DELETED":
                del self._pods[name]
            else:
                self._pods[name] = pod
            self._ready_counts.append(sum(map(is_ready, self._pods.values())))
            self._changed.notify_all()
        if event["type"] == "ADDED":
            is_broken = pod["spec"]["containers"][0]["image"].endswith(BROKEN_TAG)
            ready = {"type": "Ready", "status": "False" if is_broken else "True"}
            patch = {
                "metadata": {"uid": pod["metadata"]["uid"]},
                "status": {"phase": "Running", "conditions": [ready]},
            }
            # The pod may already be deleted or replaced.
            statuses = (200, 404, 409, 422)
            self._cluster.call("PATCH", f"{self._path}/{name}/status", patch, statuses)

    def wait_for(self, condition: Callable[[dict[str, Tree]], bool]) -> dict[str, Tree]:
        """Waits until the pods, by their names, meet the condition, and returns them."""
        with self._changed:
            is_met = self._changed.wait_for(
                lambda: condition(self._pods), TIMEOUT_SECONDS
            )
            assert is_met, f"unexpected pods: {self._pods}"
            return dict(self._pods)

    def pods(self) -> dict[str, Tree]:
        """Returns the pods when the watch has caught up with the API server."""

        def is_current(seen: dict[str, Tree]) -> bool:
            pods = self._cluster.call("GET", self._path)["items"]
            versions = {it["metadata"]["resourceVersion"] for it in pods}
            return versions == {
                it["metadata"]["resourceVersion"] for it in seen.values()
            }

        return self.wait_for(is_current)

    @contextmanager
    def keeps_ready(self, count: int) -> Iterator[None]:
        """Checks that at least `count` pods are ready at each moment of the block."""
        self.pods()
        start = len(self._ready_counts) - 1
        yield
        self.pods()
        counts = self._ready_counts[start:]
        assert min(counts) >= count, f"too few pods were ready: {counts}"
