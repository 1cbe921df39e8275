"""Uses the baseline release together with this version, in both directions. `make compatibility` runs this, and builds the release."""

import hashlib
import json
import os
import subprocess
import sys
import tempfile
import time
import unittest
from pathlib import Path

import client_programs
import databases
import interface
import stored_extras
import stored_hand_over
import stored_job_list
import stored_jobs
import stored_locks
import stored_sync_mark
from agents.clients import PROGRAMS
from processes import Child
from stored_partitions import info
from stubs import lock_pb2 as api
from support.pauses import wait_for
from support.releases import BASELINE
from versions import (
    HERE,
    PRESENT,
    ROOT,
    TARGET,
    Server,
    cargo_test_in_release,
    output_of,
    release,
    run,
)

# The packages and features of `make test`, so that nothing is built again.
CARGO_TEST = "cargo test --locked --workspace"
RELEASED = release(BASELINE)


def run_in_tree(command: str, **variables: Path) -> None:
    subprocess.run(command.split(), cwd=ROOT, env=os.environ | variables, check=True)


def lock_several_keys(**variables: Path) -> None:
    run_in_tree("cargo build --locked --workspace --example=rust_work_agent")
    run_in_tree(f"{CARGO_TEST} --test=long several_keys::", **variables)


def build_released_clients() -> Path:
    """Builds the release's other clients than Rust's, and returns its source tree."""
    tree = RELEASED.parent
    subprocess.run(
        ["npm", "ci", "--silent", "--prefix", tree / "clients/typescript"], check=True
    )
    for language in ("java", "go"):
        subprocess.run(
            [tree / "clients" / language / "build.sh", tree / language], check=True
        )
    return tree


class UpgradeTest(unittest.TestCase):
    """The server `after` continues with the store of the server `before`."""

    before = RELEASED
    after = PRESENT

    def setUp(self) -> None:
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def unpack(self, archive: str) -> Path:
        store = self.folder / "store"
        store.mkdir()
        output_of("tar", "-xf", self.folder / archive, "-C", store)
        return store

    def test_locks_are_kept(self) -> None:
        stored_locks.write(self.before, self.folder)
        expected = json.loads((self.folder / "locks.json").read_text())
        with Server(self.after, f"file:{self.unpack('killed.tar.gz')}") as server:
            self.assertEqual(stored_locks.listed(server), expected["locks"])

    def test_manual_holds_runs_freezes_and_pools_are_kept(self) -> None:
        stored_extras.write(self.before, self.folder, viewer=RELEASED)
        store = self.unpack("extras-killed.tar.gz")
        stored_extras.check(store, self.folder, server_program=self.after)

    def test_skips_corrections_and_several_members_are_kept(self) -> None:
        stored_jobs.write(self.before, self.folder, viewer=RELEASED)
        store = self.unpack("jobs-killed.tar.gz")
        stored_jobs.check(store, self.folder, server_program=self.after)

    def test_monitored_jobs_keep_their_deadlines(self) -> None:
        stored_job_list.write(self.before, self.folder)
        store = self.unpack("job-list.tar.gz")
        stored_job_list.check(store, self.folder, server_program=self.after)

    def test_the_mark_of_background_syncing_causes_a_pause(self) -> None:
        stored_sync_mark.write(self.before, self.folder)
        store = self.unpack("background-killed.tar.gz")
        stored_sync_mark.check(store, is_marked=True, server_program=self.after)

    def test_a_clean_stop_of_background_syncing_causes_no_pause(self) -> None:
        stored_sync_mark.write(self.before, self.folder)
        store = self.unpack("background-stopped.tar.gz")
        stored_sync_mark.check(store, is_marked=False, server_program=self.after)

    def test_ids_and_corrections_are_applied(self) -> None:
        store = f"file:{self.folder}"
        report = {"key": "report", **stored_extras.JOB}
        site = {"key": "site", "newest": True, **stored_extras.JOB}

        def refusal(server: Server, **fields: object) -> int:
            event = stored_extras.first_event(server, owner="bob", **fields)
            return int(event.refused.reason)

        with Server(self.before, store) as server:
            success = api.OUTCOME_STATUS_SUCCESS
            for number in range(1000):
                stored_extras.finish(server, success, once=str(number), **report)
            stored_extras.finish(server, success, sequence=4200, **site)
            self.assertTrue(refusal(server, once="0", **report))
            self.assertTrue(refusal(server, sequence=43, **site))
            for correction in ("report --once=7", "site --lower-to=42"):
                stored_extras.command(
                    self.before, server, f"forget {correction} --reason=x"
                )
            server.process.kill()
        with Server(self.after, store) as server:
            for once in ("0", "500", "999"):
                self.assertEqual(
                    refusal(server, once=once, **report),
                    api.REFUSED_REASON_ALREADY_DONE,
                )
            self.assertEqual(
                refusal(server, sequence=41, **site), api.REFUSED_REASON_REPLACED
            )
            stored_extras.finish(server, success, once="7", **report)
            stored_extras.finish(server, success, sequence=43, **site)
        with Server(self.before, store) as server:
            self.assertTrue(refusal(server, once="7", **report))
            self.assertTrue(refusal(server, sequence=42, **site))

    def test_a_reserved_member_is_kept(self) -> None:
        store = f"file:{self.folder}"
        with Server(self.before, store) as server:
            for line in (
                "pool set staging --members=a,b",
                "hold staging --permits=1 --for=1h --reason=demo",
            ):
                stored_extras.command(self.after, server, line)

        with Server(self.after, store) as server:
            job = "lock staging --permits=1 --no-wait printenv TICKETLOCK_MEMBER"
            for _ in range(2):
                member = stored_extras.command(self.before, server, job)
                self.assertEqual(member.strip(), "b")

    def start_pair(self) -> tuple[Server, Server]:
        """Returns an active server and its standby, whose clock shows the time that the checks of stored data expect."""
        store = self.enterContext(databases.postgres())
        active = self.enterContext(Server(self.before, store))
        wait_for("an active server", lambda: info(active).active)
        later = int(time.time()) + stored_extras.DOWNTIME_SECONDS
        standby = self.enterContext(Server(self.after, store, unix_seconds=later))
        return active, standby

    def test_a_standby_takes_over_manual_holds_runs_freezes_and_pools(self) -> None:
        active, standby = self.start_pair()
        # The CLI has the other version than its server.
        stored_extras.fill(self.after, active)

        self.assertEqual(active.stop(), 0)
        wait_for("the takeover", lambda: info(standby).active)
        stored_extras.check_effects(standby)

    def test_a_standby_takes_over_skips_corrections_and_several_members(self) -> None:
        active, standby = self.start_pair()
        stored_jobs.fill(self.after, active)

        active.process.kill()
        wait_for("the takeover", lambda: info(standby).active)
        stored_jobs.check_cancelled_wait(standby)
        stored_jobs.check_corrections(standby)
        stored_jobs.check_runs(standby)
        stored_jobs.check_members(standby)

    def test_older_ids_survive_a_failover_and_its_return(self) -> None:
        store = self.enterContext(databases.postgres())
        report = {"key": "report", **stored_extras.JOB}

        def finish(server: Server, ids: range) -> None:
            for number in ids:
                stored_extras.finish(
                    server, api.OUTCOME_STATUS_SUCCESS, once=str(number), **report
                )

        def fail_over(active: Server, program: Path) -> Server:
            standby = self.enterContext(Server(program, store))
            active.process.kill()
            wait_for("the takeover", lambda: info(standby).active)
            return standby

        def check_done(server: Server, ids: range) -> None:
            for number in ids:
                event = stored_extras.first_event(
                    server, owner="bob", once=str(number), **report
                )
                self.assertEqual(event.refused.reason, api.REFUSED_REASON_ALREADY_DONE)

        first = self.enterContext(Server(self.before, store))
        wait_for("an active server", lambda: info(first).active)
        finish(first, range(200))
        second = fail_over(first, self.after)
        check_done(second, range(200))
        finish(second, range(200, 400))
        check_done(fail_over(second, self.before), range(400))

    def test_a_pair_with_equal_access_files_fails_over_and_back(self) -> None:
        digest = hashlib.sha256(b"secret").hexdigest()
        access = self.folder / "access.toml"
        access.write_text(
            f"[[token]]\nidentity = 'ann'\nsha256 = '{digest}'\n"
            "[[rule]]\nidentity = 'ann'\nallow = ['acquire']\n"
        )
        store = self.enterContext(databases.postgres())

        def start(program: Path) -> Server:
            return self.enterContext(Server(program, store, f"--access={access}"))

        def lock(server: Server) -> int:
            variables = server.environment | {"TICKETLOCK_TOKEN": "secret"}
            command = "lock k --detach --ttl=10m --no-wait"
            return run(PRESENT, *command.split(), env=variables).returncode

        first = start(self.before)
        wait_for("an active server", lambda: info(first).active)
        self.assertEqual(lock(first), 0)

        # A release that reports no readiness, as either server, does not block a switchover.
        second = start(self.after)
        output_of(PRESENT, "drain", "--switchover", env=first.environment)
        self.assertEqual(lock(second), 75)

        third = start(self.before)
        second.process.kill()
        wait_for("the takeover", lambda: info(third).active)
        self.assertEqual(lock(third), 75)


class DowngradeTest(UpgradeTest):
    before = PRESENT
    after = RELEASED

    def test_a_lease_that_had_no_commit_is_kept(self) -> None:
        stored_hand_over.check(self.folder, RELEASED)

    def test_the_longest_of_several_freezes_outlives_an_unrelated_freeze(self) -> None:
        store = f"file:{self.folder}"

        def operators(server: Server) -> list[str]:
            listed = stored_extras.command(PRESENT, server, "freezes deploy/ -o json")
            return [json.loads(line)["by"] for line in listed.splitlines()]

        with Server(PRESENT, store) as server:
            for owner, duration in [("bob", "1h"), ("ann", "3d"), ("eve", "2h")]:
                line = f"freeze deploy/ --for={duration} --reason=x --owner={owner}"
                stored_extras.command(PRESENT, server, line)
        with Server(RELEASED, store) as server:
            stored_extras.command(RELEASED, server, "freeze other/ --for=1h --reason=x")
            self.assertEqual(operators(server), ["ann"])
            self.assertEqual(
                stored_extras.try_command(server, "deploy/a"), "is refused"
            )
        with Server(PRESENT, store) as server:
            self.assertEqual(operators(server)[0], "ann")
            # The old CLI has no IDs, and selects a colleague's freeze by its owner.
            refused = run(RELEASED, "thaw", "deploy/", env=server.environment)
            self.assertIn("by ann", refused.stderr)
            stored_extras.command(RELEASED, server, "thaw deploy/ --owner=ann")
            self.assertNotIn("ann", operators(server))


class RollingUpgradeTest(unittest.TestCase):
    """Clients hold locks and wait for them while the servers change their version."""

    def test_servers_take_over_from_each_other(self) -> None:
        run_in_tree(f"{CARGO_TEST} --test=take_over", RELEASE_BIN=RELEASED)

    def test_clients_lock_several_keys_on_servers_of_both_versions(self) -> None:
        lock_several_keys(RELEASE_BIN=RELEASED)

    def test_the_upgrade_guide_works(self) -> None:
        subprocess.run(
            [sys.executable, "-m", "unittest", "manual.test_manual_upgrade"],
            cwd=ROOT / "tests/python",
            env=os.environ | {"RELEASE_BIN": RELEASED},
            check=True,
        )


class ClientsTest(unittest.TestCase):
    def test_commands_work_with_the_other_server(self) -> None:
        released = HERE / BASELINE / "interface.txt"
        for command, server in [(RELEASED, PRESENT), (PRESENT, RELEASED)]:
            with self.subTest(command=command, server=server):
                found = interface.describe(command, server, ROOT)
                self.assertEqual(interface.missing(released, found), [])

    def test_the_released_rust_client_works_with_this_server(self) -> None:
        cargo_test_in_release(BASELINE, "programs", TICKETLOCK_BIN=PRESENT)

    def test_this_rust_client_works_with_the_released_server(self) -> None:
        run_in_tree(f"{CARGO_TEST} --test=programs", TICKETLOCK_BIN=RELEASED)

    def test_other_clients_work_with_the_other_server(self) -> None:
        tree = build_released_clients()
        client_programs.check(tree, tree / "java", PRESENT)
        client_programs.check(ROOT, TARGET / "clients/java", RELEASED)
        for command, program in [
            ([tree / "go/agent"], PRESENT),
            (PROGRAMS["Go"], RELEASED),
        ]:
            with (
                Server(program, "memory:") as server,
                Child(*command, env=server.environment, stdin=subprocess.PIPE) as agent,
            ):
                for line, answer in [
                    ("lock a k 30000 -", "a granted"),
                    ("lock b k 30000 -", "b queued"),
                    ("unlock a", "b granted"),
                ]:
                    print(line, file=agent.process.stdin, flush=True)
                    agent.expect(answer)
                agent.process.stdin.close()
                server.process.kill()

    def test_clients_of_both_versions_lock_several_keys(self) -> None:
        lock_several_keys(RELEASE_TREE=build_released_clients())
