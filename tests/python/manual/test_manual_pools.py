"""The examples of the guides to pools, freezes and hotfixes run unchanged, and have the effects that they describe."""

import json

from manual.examples import (
    ManualTest,
    Terminal,
    blocks,
    check_output,
    scripts,
    shown_commands,
    zone_at_noon,
)

POOL_PAGE = "docs/guides/pool.md"
FREEZE_PAGE = "docs/guides/freeze.md"
HOTFIX_PAGE = "docs/guides/hotfix.md"
DEFINE, _, TWO_MEMBERS, TAKE_OUT, PUT_BACK, RESERVE, RESIZE = scripts(POOL_PAGE)
FREEZE, _, THAW, FREEZE_UNTIL, LET_THROUGH = scripts(FREEZE_PAGE)
FREEZE_KEY, HOTFIX, _, PROMOTE, _, THAW_KEY = scripts(HOTFIX_PAGE)
(CRON_LINE,) = blocks(FREEZE_PAGE, "text")
TRY_MEMBER = (
    "ticketlock lock staging --permits 1 --no-wait --detach --ttl 10m --quiet -o json"
)


class PoolsPageTest(ManualTest):
    def setUp(self) -> None:
        super().setUp()
        for name, script in [
            ("test.sh", 'echo "testing on $1"'),
            ("deploy.sh", 'echo deploying; echo "${1:-hotfix}" >>deployed'),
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

    def start_frozen(self, key: str, owner: str) -> Terminal:
        job = self.start(
            f"ticketlock lock {key} --owner {owner} -- ./deploy.sh {owner}"
        )
        job.expect(r"frozen by .* until .*release 4\.2")
        return job

    def check_success(self, job: Terminal, line: str) -> None:
        status, output = job.finish()
        self.assertEqual(status, 0, output)
        self.assertIn(line, output.splitlines())

    def test_pools_and_freezes_print_what_the_guides_show(self) -> None:
        self.output_of("ticketlock lock deploy/web --sequence 40 -- true")
        for block in blocks(POOL_PAGE, "console") + blocks(FREEZE_PAGE, "console"):
            self.check_console(block, TZ="UTC")

    def test_a_hotfix_prints_what_the_guide_shows(self) -> None:
        freeze, start, look_up, promote, check, thaw = blocks(HOTFIX_PAGE, "console")
        self.output_of("ticketlock lock deploy/web --sequence 40 -- true")
        self.check_console(freeze, TZ="UTC")

        (shown,) = shown_commands(start)
        hotfix = self.start_waiting(shown.command)
        check_output(shown.output, "\n".join(hotfix.seen))
        self.check_console(look_up + promote)
        self.check_success(hotfix, "deploying")
        self.check_console(check)

        self.start_deployment(50)
        self.check_console(thaw)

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

        curl = 'curl -sS --cacert $TICKETLOCK_CA --oauth2-bearer "$(cat $TICKETLOCK_TOKEN_FILE)"'
        answer = self.output_of(f"{curl} $TICKETLOCK_ENDPOINT/v1/pool?key=staging")
        pool = json.loads(answer)["pool"]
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
        self.output_of("ticketlock pool set staging --members a,c")
        self.output_of("ticketlock pool set staging --members a,b,c")
        self.assertEqual(self.take_free_members(), [])
        self.output_of(PUT_BACK)
        self.assertEqual(self.take_free_members(), ["b"])

    def test_a_job_with_two_permits_gets_two_names(self) -> None:
        self.output_of(DEFINE)
        self.check_success(self.start(TWO_MEMBERS), "testing on b,c")
        self.assertIn("b,c", self.output_of("ticketlock history staging"))

    def test_jobs_go_on_beside_a_reservation(self) -> None:
        self.output_of(DEFINE)
        running = self.start(
            "ticketlock lock staging --permits 1 -c 'echo on $TICKETLOCK_MEMBER; exec sleep 600'"
        )
        running.expect("on b")

        reserved = self.output_of(RESERVE)
        self.assertIn("reserved c until", reserved)
        self.assertRegex(
            self.output_of("ticketlock pool show staging"),
            r"(?m)^c +held .*demo for a customer$",
        )
        for _ in range(2):
            self.check_success(self.start(DEFINE), "testing on a")

        self.output_of(reserved[reserved.index("ticketlock release") :])
        self.assertEqual(self.take_free_members(), ["a", "c"])

    def test_jobs_wait_until_the_thaw(self) -> None:
        self.assertRegex(self.output_of(FREEZE), r"(?m)^deploy/ .*release 4\.2 ")
        status, output = self.start(
            "ticketlock lock deploy/new --no-wait -- ./deploy.sh"
        ).finish()
        self.assertEqual(status, 75, output)
        self.assertIn("release 4.2", output)

        job = self.start_frozen("deploy/web", "ci/1041")
        self.output_of(THAW)
        self.check_success(job, "deploying")

    def test_a_thaw_leaves_the_freeze_of_a_colleague(self) -> None:
        self.variables["TZ"] = zone_at_noon()
        *_, weekend = CRON_LINE.split(maxsplit=6)
        for scheduled in (FREEZE_UNTIL, weekend):
            with self.subTest(scheduled):
                self.output_of(scheduled, OPERATOR="bob")
                of_colleague = self.output_of("ticketlock freezes")
                self.assertRegex(self.output_of(FREEZE), r"(?m)^deploy/ .*4\.2 ")

                self.assertIn("still frozen by bob", self.output_of(THAW))
                self.assertEqual(self.output_of("ticketlock freezes"), of_colleague)

                self.output_of(f"{THAW.strip()} --id {of_colleague.split()[-1]}")

    def test_a_job_that_needs_a_second_lock_can_be_let_through(self) -> None:
        inner = "ticketlock lock deploy/db --owner release -- echo migrated"
        job = self.start(
            f"ticketlock lock deploy/web --owner release -- sh -c '{FREEZE}{inner}'"
        )
        job.expect(r"frozen by .*release 4\.2")
        self.assertIn("ticketlock promote deploy/db", self.output_of(LET_THROUGH))
        self.check_success(job, "migrated")

    def start_deployment(self, number: int) -> Terminal:
        return self.start_waiting(
            f"ticketlock lock deploy/web --owner ci/{number} --sequence {number} -- ./deploy.sh {number}"
        )

    def check_that_the_hotfix_stays(self, faulty: Terminal) -> None:
        """Ends the release freeze, and then merges the fix as commit 50."""
        self.assertIn("main lacks the fix", self.output_of(THAW))
        merged = self.start_deployment(50)
        status, output = faulty.finish()
        self.assertEqual(status, 75, output)

        self.assertRegex(self.output_of(THAW_KEY), r"ci/50 .*sequence=50")
        self.check_success(merged, "deploying")
        self.assertEqual((self.folder / "deployed").read_text(), "hotfix\n50\n")

    def test_a_hotfix_outlasts_a_commit_just_before_its_promotion(self) -> None:
        release = self.take("deploy/web")
        self.output_of(FREEZE)
        self.start_deployment(41)
        self.output_of(FREEZE_KEY)
        hotfix = self.start_waiting(HOTFIX)
        later = self.start_deployment(42)

        self.assertRegex(self.output_of(PROMOTE), r"(?s)is next.*ci/42 .*sequence=42")
        self.output_of(release)
        self.check_success(hotfix, "deploying")
        self.check_that_the_hotfix_stays(later)

    def test_a_hotfix_outlasts_the_retry_of_a_cancelled_job(self) -> None:
        self.output_of(FREEZE)
        self.start_deployment(41)
        self.output_of(FREEZE_KEY)
        hotfix = self.start_waiting(HOTFIX)
        self.output_of("ticketlock cancel deploy/web --waiter ci/41 --reason test")
        self.output_of(PROMOTE)
        self.check_success(hotfix, "deploying")

        self.check_that_the_hotfix_stays(self.start_deployment(41))
