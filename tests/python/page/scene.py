"""A working day on a server, for the tests that need a page full of realistic data."""

import contextlib
import urllib.error

from page.site import PageTest


class SceneTest(PageTest):
    def run_job(
        self, key: str, owner: str, command: str, status: int = 0, **options: object
    ) -> None:
        """Records a run as `ticketlock lock` does. If the server skips the job, nothing runs."""
        try:
            granted = self.post(
                "lock", key=key, **job_request(owner, command), **options
            )["granted"]
        except urllib.error.HTTPError as refused:
            with contextlib.closing(refused):
                self.assertEqual(refused.status, 409)
            return
        outcome = {"status": "OUTCOME_STATUS_SUCCESS"}
        if status:
            outcome = {
                "status": "OUTCOME_STATUS_FAILURE",
                "note": f"exit status {status}",
            }
        self.post(
            "unlock", key=key, fencing_token=granted["fencing_token"], outcome=outcome
        )

    def start_job(self, key: str, owner: str, command: str, **options: object) -> None:
        """Starts a job that runs or waits until the test ends."""
        self.request_lock(key, **job_request(owner, command), **options)

    def deploy(self, key: str, number: int, status: int = 0) -> None:
        command = f"./deploy.sh v{number}"
        self.run_job(key, "ci@runner-1", command, status, newest=True, sequence=number)

    def stage_deployments(self) -> None:
        """`deploy/web` has 41, and its next run waits for a migration. `deploy/api` skips 88, because 8700 was a typo."""
        for number in range(36, 42):
            self.deploy("deploy/web", number, status=int(number == 39))
        for number, owner in [(42, "ci@runner-2"), (43, "ci@runner-3")]:
            command = f"./deploy.sh v{number}"
            self.start_job("deploy/web", owner, command, newest=True, sequence=number)
        self.start_job("db/schema", "bob@desk", "./migrate.sh")
        self.request_lock(
            "db/schema", "ci@runner-2", enclosing={"keys": ["deploy/web"]}
        )
        for number in [85, 86, 8700, 88]:
            self.deploy("deploy/api", number)

    def stage_nightly_jobs(self) -> None:
        """The latest report has failed, and an earlier backup."""
        for name, statuses in [
            ("report", [0, 0, 0, 0, 0, 0, 3]),
            ("backup", [0, 0, 0, 1, 0, 0, 0]),
            ("cleanup", [0, 0, 0, 0, 0, 0, 0]),
        ]:
            for day, status in enumerate(statuses, 21):
                self.run_job(
                    f"jobs/{name}",
                    f"cron@db{1 + day % 2}",
                    f"./{name}.sh",
                    status,
                    once=f"2026-12-{day}",
                )

    def stage_pools(self) -> None:
        """`staging` has no free member, and `gpu` has some."""
        self.post(
            "set-pool", "ops-token", key="staging", members=["berlin", "lisbon", "oslo"]
        )
        self.post("set-pool", "ops-token", key="gpu", capacity=4)
        self.post(
            "set-member",
            "ops-token",
            key="staging",
            member="lisbon",
            is_out=True,
            reason="the disk is full",
        )
        permit = {"mode": "LOCK_MODE_PERMITS", "permits": 1}
        for number in [4, 5, 6]:
            self.start_job("staging", f"ci@runner-{number}", "make e2e", **permit)
        self.start_job("gpu", "eve@ml1", "python train.py", **permit)

    def stage_working_day(self) -> None:
        self.stage_deployments()
        self.stage_nightly_jobs()
        self.stage_pools()
        for number in range(24):
            folder = ["cache", "invoice", "tenant"][number % 3]
            host = f"app{number % 4}"
            self.post(
                "lock",
                key=f"{folder}/{100 + number}",
                owner=f"worker@{host}",
                ttl="300s",
                metadata={"host": host},
            )
        self.post(
            "hold",
            "ops-token",
            key="search/index",
            duration="7200s",
            reason="the index is rebuilt",
            by="ann",
        )
        self.post(
            "freeze",
            "ops-token",
            prefix="release/",
            duration="259200s",
            reason="no releases during the sale",
        )
        self.start_job("release/ios", "ci@mac-1", "./publish.sh")


def job_request(owner: str, command: str) -> dict[str, object]:
    _, host = owner.split("@")
    metadata = {"command": command, "host": host}
    return {"owner": owner, "ttl": "300s", "record_run": True, "metadata": metadata}
