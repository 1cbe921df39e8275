"""With the access file and the job of each guide, a job authenticates with its own token, and other jobs are refused."""

import re
from typing import Any

import yaml
from cases import GITHUB_PAGE, GITLAB_PAGE, Changes
from github_runs import ActRun, GithubModelRun
from gitlab_runs import GitlabCiLocalRun
from identities.provider import AUDIENCE, GITHUB, GITLAB, Provider
from manual.examples import blocks
from project import ProjectTest, Run
from support.pauses import wait_for

LIFETIME_SECONDS = 6
UNMATCHED = "matches no .* add one for"


class IssuerProjectTest(ProjectTest):
    guide: str

    def create_credentials(self) -> None:
        """Only the issuer's URL and its CA differ from the guide."""
        super().create_credentials()
        self.provider = self.enterContext(Provider(self.folder))
        (entries,) = blocks(self.guide, "toml")
        own = f'url = "{self.provider.url}"\nca_file = "{self.provider.ca}"'
        with (self.setup / "access.toml").open("a") as access:
            access.write(re.sub("(?m)^url = .*", own, entries))


class GithubTest(IssuerProjectTest):
    guide = GITHUB_PAGE

    def issue(self, **claims: str) -> None:
        job = {
            "bearer": "of-the-job",
            "seconds": LIFETIME_SECONDS,
            "claims": GITHUB | claims,
        }
        self.provider.send("configure", job=job)

    def changes(self, **inputs: str) -> Changes:
        variables = {
            "ACTIONS_ID_TOKEN_REQUEST_URL": f"{self.provider.url}/job-token?api-version=2.0",
            "ACTIONS_ID_TOKEN_REQUEST_TOKEN": "of-the-job",
            "NODE_EXTRA_CA_CERTS": str(self.provider.ca),
        }
        return Changes(inputs, variables=variables, uses_id_token=True)

    def outlast_tokens(self, count: int) -> None:
        """The action refreshes three times in a token's life."""
        target = self.provider.count("job_tokens") + 3 * count
        wait_for(
            "new tokens",
            lambda: self.provider.count("job_tokens") > target,
            0.5,
            timeout_seconds=90,
        )

    def test_a_holder_and_a_waiter_outlast_several_tokens_and_a_restart(self) -> None:
        self.issue()
        self.set_switch("hold-v1")
        first = ActRun(self, "v1", self.changes())
        self.wait_for_event(first, "v1 starts")
        (holder,) = self.tickets("holders")
        self.assertRegex(holder["owner"], "^web-deploy/github/shop/web/")
        self.outlast_tokens(3)

        second = GithubModelRun(self, "v2", self.changes())
        waiter = self.wait_for_waiter(second)
        self.outlast_tokens(3)
        self.server.process.kill()
        self.server.stop()
        self.start_server()
        self.outlast_tokens(3)
        self.assertEqual(self.wait_for_waiter(second)["ticket"], waiter["ticket"])
        self.assertEqual(
            self.tickets("holders")[0]["fencing_token"], holder["fencing_token"]
        )

        self.clear_switch("hold-v1")
        for run in first, second:
            self.check_green(run)
            self.assertNotIn("eyJ", run.log)
        self.check_end("v1", "v2")

    def test_a_holder_outlasts_an_outage_of_the_token_service(self) -> None:
        self.issue()
        self.set_switch("hold-v1")
        run = GithubModelRun(self, "v1", self.changes())
        self.wait_for_event(run, "v1 starts")
        self.provider.send("configure", job=None)
        token = self.provider.token(LIFETIME_SECONDS + 1)
        probe = "ticketlock ls deploy/ 2>&1 || true"
        wait_for(
            "the expiry",
            lambda: "has expired" in self.operator(probe, TICKETLOCK_TOKEN=token),
            0.5,
        )

        self.clear_switch("hold-v1")
        self.check_green(run)
        self.check_end("v1")

    def test_other_jobs_are_refused(self) -> None:
        for claims, problem in (
            ({"repository_id": "4567890"}, UNMATCHED),
            ({"ref": "refs/heads/main-fix"}, "does not list its ref"),
            ({"event_name": "pull_request"}, "does not list its event_name"),
            ({"event_name": "pull_request_target"}, "does not list its event_name"),
        ):
            with self.subTest(claims):
                self.issue(**claims)
                run = GithubModelRun(self, "v1", self.changes())
                self.check_red(run, f"input `audience`: .*{problem}")
                self.assertNotIn("eyJ", run.log)

        self.issue()
        other = self.changes(audience="https://other.example.com/?a=b&c")
        self.check_red(GithubModelRun(self, "v1", other), r"audience \(aud\).*\?a=b&c")
        self.check_end()

    def test_mistakes_are_explained(self) -> None:
        without_permission = Changes(uses_id_token=True)
        self.check_red(
            GithubModelRun(self, "v1", without_permission), "add `id-token: write`"
        )
        self.check_red(
            GithubModelRun(self, "v1", self.changes(token="secret")),
            "cannot be combined",
        )
        self.check_red(
            GithubModelRun(self, "v1", self.changes()),
            "failed to get an OIDC token.*503",
        )
        self.check_end()

    def test_no_token_is_requested_without_an_audience(self) -> None:
        self.issue()
        self.check_green(
            GithubModelRun(self, "v1", Changes(variables=self.changes().variables))
        )
        self.assertEqual(self.provider.count("job_tokens"), 0)


class GitlabTest(IssuerProjectTest):
    guide = GITLAB_PAGE

    def start(self, **claims: Any) -> Run:
        """The emulator issues no ID tokens, so this fills the variable that the template names."""
        templates = yaml.safe_load((self.repository / "ticketlock.yml").read_text())
        self.assertFalse({"id_tokens", "timeout"} & templates[".ticketlock"].keys())
        template = templates[".ticketlock-id-token"]
        self.assertIn("timeout", template)
        ((variable, request),) = template["id_tokens"].items()
        job = yaml.safe_load(blocks(self.guide, "yaml")[0])["deploy"]
        audience = job["variables"][request["aud"].removeprefix("$")]

        token = self.provider.send("sign", claims={"aud": audience, **GITLAB, **claims})
        command = f"! printenv {variable} && ./deploy.sh"
        changes = Changes(
            variables={variable: token}, command=command, uses_id_token=True
        )
        return GitlabCiLocalRun(self, "v1", changes)

    def test_only_the_projects_protected_refs_deploy(self) -> None:
        self.check_red(self.start(project_id="45678"), UNMATCHED)
        self.check_red(
            self.start(ref_protected="false"), "does not list its ref_protected"
        )
        self.check_red(self.start(aud=f"{AUDIENCE}/other"), r"audience \(aud\)")
        run = self.start()
        self.check_green(run)
        self.assertNotIn("eyJ", run.log)
        self.check_end("v1")
