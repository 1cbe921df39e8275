"""Runs an OIDC provider on loopback, which signs tokens with the claims of GitHub or GitLab."""

import http.client
import json
import ssl
from contextlib import closing
from pathlib import Path
from typing import Any

from processes import Child, free_port
from support.certificates import create_certificate

AUDIENCE = "https://locks.example.com"
Claims = dict[str, Any]

# A part of the claims in each platform's reference, for a push to the branch main.
GITHUB: Claims = {
    "sub": "repo:shop/web:ref:refs/heads/main",
    "repository": "shop/web",
    "repository_id": "456789",
    "repository_owner": "shop",
    "repository_owner_id": "123",
    "ref": "refs/heads/main",
    "ref_type": "branch",
    "event_name": "push",
    "actor": "ann",
    "run_id": "9001",
    "run_attempt": "1",
    "sha": "e1" * 20,
    "workflow_ref": "shop/web/.github/workflows/deploy.yml@refs/heads/main",
    "runner_environment": "github-hosted",
}
GITLAB: Claims = {
    "sub": "project_path:shop/web:ref_type:branch:ref:main",
    "namespace_id": "72",
    "project_id": "456789",
    "project_path": "shop/web",
    "pipeline_source": "push",
    "ref": "main",
    "ref_type": "branch",
    "ref_path": "refs/heads/main",
    "ref_protected": "true",
    "runner_id": 1,
}


class Provider(Child):
    """Starts with the RSA key `first`. A claim whose value is `None` is left out of a token."""

    def __init__(self, folder: Path) -> None:
        self.port = free_port()
        self.url = f"https://localhost:{self.port}"
        self.ca = folder / f"provider-{self.port}.pem"
        key = self.ca.with_suffix(".key")
        create_certificate(self.ca, key, "DNS:localhost")
        script = Path(__file__).with_suffix(".mjs")
        super().__init__("node", script, self.port, self.ca, key)
        self.expect("^ready$")
        self.send("add_key", kid="first", algorithm="RS256")

    def send(self, command: str, **arguments: Any) -> Any:
        tls = ssl.create_default_context(cafile=self.ca)
        connection = http.client.HTTPSConnection("localhost", self.port, context=tls)
        with closing(connection):
            connection.request("POST", f"/commands/{command}", json.dumps(arguments))
            return json.load(connection.getresponse())

    def token(
        self,
        seconds: int = 600,
        kid: str = "first",
        header: Claims | None = None,
        **changes: Any,
    ) -> str:
        claims = {"aud": AUDIENCE, **GITHUB, **changes}
        return str(
            self.send("sign", claims=claims, seconds=seconds, kid=kid, header=header)
        )

    def count(self, name: str) -> int:
        return int(self.send("counts")[name])

    def entry(self) -> str:
        """Returns the lines of an `[[issuer]]` that admits `GITHUB` as the identity `web`."""
        return f"""
[[issuer]]
url = "{self.url}"
audience = "{AUDIENCE}"
ca_file = "{self.ca}"
[[issuer.workload]]
identity = "web"
claims = {{ repository_id = "456789", ref = "refs/heads/main" }}
"""
