"""What a job of cron needs: the server from a file, silence, and a warning if its lock may protect nothing."""

from processes import binary
from support.commands import run

from settings.user_files import UserFilesTest

# Runs in its own network, with an empty /etc.
HOST = """
ip link set lo up; ip address add 192.0.2.1 dev lo; mount -t tmpfs etc /etc; mkdir /etc/ticketlock; mkfifo ready
"$0" serve --listen 127.0.0.1:8476,0.0.0.0:1 --insecure --store file:s --access access --log error >ready & trap "kill -9 $!" EXIT
read line <ready
job() { "$0" lock "$@" --quiet -- printenv TICKETLOCK_GRANTED_BY 2>&1 || echo "exit $?"; }
job a; job b --min-hold 1m
printf 'endpoint = "http://127.0.0.2:1"\\ntoken-file = "missing"' >/etc/ticketlock/client.toml
job c --min-hold 1m; job a --config /dev/null; job a --endpoint http://127.0.0.3:1
(unset TICKETLOCK_TOKEN; job a --endpoint http://127.0.0.3:1; job a --endpoint http://127.0.0.2:1; job a --endpoint http://127.0.0.2:1/)
"$0" force-unlock a --token 1 --reason test --endpoint http://192.0.2.1:1 -o json || true
echo 'endpont = "http://127.0.0.2:1"' >/etc/ticketlock/client.toml
job a
"""
# Runs in its own network, where no server listens. The inner namespace makes the user someone other than root.
EMPTY_FILES = """
ip link set lo up; mount -t tmpfs etc /etc; mkdir -p /etc/ticketlock .config/ticketlock
job() { HOME=$PWD unshare --map-user=1000 "$0" "$@" 2>&1 || echo "exit $?"; }
job ls
touch /etc/ticketlock/client.toml; job lock a --no-wait -- true
echo 'endpoint = "http://127.0.0.2:1"' >/etc/ticketlock/client.toml; job ls
echo '# endpoint = "http://127.0.0.3:1"' >.config/ticketlock/client.toml; job ls
rm /etc/ticketlock/client.toml .config/ticketlock/client.toml; touch own.toml; job health --config own.toml
"""


class CronTest(UserFilesTest):
    def run_isolated(self, script: str) -> list[str]:
        """Returns the output lines of a script that has its own network and mounts."""
        command = ["unshare", "--map-root-user", "--net", "--mount", "sh", "-ec"]
        command += [script, binary("TICKETLOCK_BIN")]
        variables = {"PATH": "/usr/bin:/bin:/usr/sbin", "TICKETLOCK_TOKEN": self.token}
        return run(*command, cwd=self.folder, env=variables).stdout.splitlines()

    def test_a_connection_error_names_the_file_without_an_endpoint(self) -> None:
        host_file = "/etc/ticketlock/client.toml"
        user_file = f"{self.folder}/.config/ticketlock/client.toml"
        expected = [".1:8476", "exit 69"]
        expected += [".1:8476", f"{host_file} sets no endpoint;", "exit 69"]
        expected += [".2:1", "exit 69"]
        expected += [
            ".1:8476",
            f"{user_file} sets no endpoint but takes precedence over {host_file}",
        ]
        expected += ["exit 69", ".1:8476", "own.toml sets no endpoint;", "exit 69"]
        for part, line in zip(expected, self.run_isolated(EMPTY_FILES), strict=True):
            self.assertIn(part, line)

    def test_the_file_of_the_host_names_the_server(self) -> None:
        self.file(self.access, "access")
        lines = self.run_isolated(HOST)
        expected = [".1:8476", "no endpoint is set", ".1:8476", ".2:1", ".2:1", ".3:1"]
        expected += [
            "anonymous",
            "exit 77",
            "token file /etc/ticketlock/missing",
            "exit 64",
            "token file /etc/ticketlock/missing",
            "exit 64",
            "NOT_FOUND",
            "client.toml, line 1: endpont",
            "exit 64",
        ]
        for part, line in zip(expected, lines, strict=True):
            self.assertIn(part, line)

    def test_quiet_only_hides_that_the_lock_is_taken(self) -> None:
        server = self.serve()
        self.check(
            0,
            f"acquired from http://{server.grpc}",
            "lock",
            "k",
            "--detach",
            "--verbose",
        )
        for option in ("--nonblocking", "--wait=300ms"):
            self.assertEqual(
                self.run_command("lock", "k", "--quiet", option, "true"), (75, "")
            )
        self.check(0, "", "lock", "short", "--min-hold=1s", "true")
        self.assertEqual(
            self.run_command("lock", "short", "-q", "-c", "echo failed >&2; exit 3"),
            (3, "failed\n"),
        )
        self.check(127, "missing", "lock", "other", "-q", "./missing")
        self.check(
            69,
            server.http,
            "lock",
            "k",
            "-qn",
            "true",
            ENDPOINT=f"http://{server.http}",
        )

    def test_each_outer_lock_is_known(self) -> None:
        self.serve()
        inner = [binary("TICKETLOCK_BIN"), "lock"]
        self.check(
            75,
            "may be waiting for itself",
            "lock",
            "a",
            "--",
            *inner,
            "b",
            "--",
            *inner,
            "a",
            "--wait=2s",
            "true",
        )
