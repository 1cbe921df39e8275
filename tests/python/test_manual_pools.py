"""The examples of docs/pools.md run unchanged, and have the effects that the page describes."""

import json

from manual import ManualTest, Terminal, blocks

DEFINE, RESIZE, TAKE_OUT, PUT_BACK, FREEZE, THAW, HOTFIX, PROMOTE = blocks(
    "docs/pools.md", "sh"
)
TRY_MEMBER = (
    "ticketlock lock staging --permits 1 --no-wait --detach --ttl 10m --quiet -o json"
)


class PoolsPageTest(ManualTest):
    def setUp(self) -> None:
        super().setUp()
        for name, script in [
            ("test.sh", 'echo "testing on $1"'),
            ("deploy.sh", "echo deploying"),
        ]:
            (self.folder / name).write_text(f"#!/bin/sh\n{script}\n")
            (self.folder / name).chmod(0o755)

    def take_free_members(self) -> list[str]:
        """Takes members until none is free, and returns their names in the order of the grants."""
        output = self.output_of(f"while {TRY_MEMBER}; do :; done")
        return [
            json.loads(line)["member"]
            for line in output.splitlines()
            if line.startswith("{")
        ]

    def start_waiting(self, script: str) -> Terminal:
        job = self.start(script)
        job.expect("waiting for")
        return job

    def check_success(self, job: Terminal, line: str) -> None:
        status, output = job.finish()
        self.assertEqual(status, 0, output)
        self.assertIn(line, output.splitlines())

    def test_a_job_gets_the_member_that_has_been_free_for_the_longest_time(
        self,
    ) -> None:
        for member in "abca":
            self.check_success(self.start(DEFINE), f"testing on {member}")

    def test_a_pool_grows_and_shrinks_while_it_is_in_use(self) -> None:
        self.output_of(DEFINE)
        self.assertEqual(self.take_free_members(), ["b", "c", "a"])
        job = self.start_waiting(DEFINE)
        self.output_of(RESIZE)
        self.check_success(job, "testing on d")

        pool = json.loads(
            self.output_of("curl -sS localhost:8476/v1/pool?key=staging")
        )["pool"]
        (removed,) = (member for member in pool["members"] if member["is_removed"])
        self.assertEqual(removed["name"], "c")
        self.output_of(
            f"ticketlock unlock staging --token {removed['holder']['fencing_token']}"
        )
        self.assertEqual(self.take_free_members(), ["d"])

    def test_no_job_gets_a_member_that_is_out(self) -> None:
        self.output_of(DEFINE)
        self.assertRegex(self.output_of(TAKE_OUT), r"(?m)^b +out .*disk is full$")
        self.assertEqual(self.take_free_members(), ["c", "a"])
        self.output_of(PUT_BACK)
        self.assertEqual(self.take_free_members(), ["b"])

    def test_only_the_promoted_hotfix_passes_the_freeze(self) -> None:
        release = self.take("deploy/web")
        self.assertRegex(self.output_of(FREEZE), r"(?m)^deploy/ .*release 4\.2$")
        status, output = self.start(
            "ticketlock lock deploy/new --no-wait -- ./deploy.sh"
        ).finish()
        self.assertEqual(status, 75, output)
        self.assertIn("release 4.2", output)

        earlier = self.start("ticketlock lock deploy/web -- ./deploy.sh")
        earlier.expect(r"frozen by .* until .*release 4\.2")
        hotfix = self.start_waiting(HOTFIX)
        ticket = self.output_of(
            "ticketlock show deploy/web | grep -A1 ' hotfix ' | grep -om1 'ticket=[0-9]*' | cut -d= -f2"
        )
        self.output_of(PROMOTE, TICKET=ticket)
        earlier.expect("promoted hotfix: login is broken")
        self.assertRegex(
            self.output_of("ticketlock show deploy/web"), r"(?m)^holds +other "
        )

        self.output_of(release)
        self.check_success(hotfix, "deploying")
        self.assertRegex(self.output_of("ticketlock show deploy/web"), r"(?m)^waits 1 ")
        self.output_of(THAW)
        self.check_success(earlier, "deploying")
