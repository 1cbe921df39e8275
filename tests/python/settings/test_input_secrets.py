"""No output of any command contains a part of a key, token or password, whatever is wrong with it, and wherever it was put."""

import base64
import re
import signal

from settings.user_files import UserFilesTest

PASSWORD = "Zq7tigerlily"
CLIENT_COMMANDS = """lock k -n true|renew k --token=1|unlock k --token=1|wait k|ls|show k|why k|history k|watch|health|backup copy|drain
force-unlock k --token=1 --reason=r|revoke k --reason=r|cancel k --ticket=1 --reason=r|bench pairs|verify"""
PART_BYTES = 6


def parts(secret: bytes) -> set[str]:
    """Returns each short part of a secret as text, in hexadecimal digits and as decimal numbers."""
    pieces = [
        secret[start : start + PART_BYTES]
        for start in range(len(secret) - PART_BYTES + 1)
    ]
    return {
        form
        for it in pieces
        for form in (it.decode("latin-1"), it.hex(), "".join(map(str, it)))
    }


class InputSecretsTest(UserFilesTest):
    def setUp(self) -> None:
        super().setUp()
        self.body = "".join(self.key.splitlines()[1:-1])
        secrets = [
            self.body.encode(),
            base64.b64decode(self.body),
            self.token[4:].encode(),
            PASSWORD.encode(),
        ]
        self.parts = set().union(*map(parts, secrets))
        self.broken_keys = [
            self.key.replace("\n", " ")[:-30],
            self.key.replace("KEY-----\n", "KEY", 1),
            self.key.replace("\n", "!\n"),
        ]
        self.broken_tokens = [
            f"{self.token}\n{self.token}",
            f"{self.token}\x01",
            self.token.encode() + b"\xff",
        ]

    def search(self, output: str) -> None:
        packed = re.sub(r"[\s,]|0x|\\x", "", output)
        with self.subTest():
            self.assertFalse(
                [part for part in self.parts if part in packed][:1], output
            )

    def refused(self, *arguments: str, **variables: str) -> None:
        code, output = self.run_command(*arguments, **variables)
        self.assertNotIn(code, (0, 101), (arguments, variables, output))
        self.search(output)

    def test_each_command_with_broken_files(self) -> None:
        self.serve(
            "--tls-cert=server.pem",
            "--tls-key=server.key",
            "--tls-client-ca=server.pem",
        )
        for command in re.split("[|\n]", CLIENT_COMMANDS):
            for key, token in zip(self.broken_keys, self.broken_tokens, strict=True):
                self.refused(
                    *command.split(),
                    CA="server.pem",
                    CERT="server.pem",
                    CERT_KEY=self.file(key),
                )
                self.refused(
                    *command.split(), CA="server.pem", TOKEN_FILE=self.file(token)
                )

    def test_secrets_in_the_wrong_file(self) -> None:
        entries = [
            f"[[token]]\nidentity = 'a'\n{line}"
            for line in (f"sha256 = '{self.token}'", f"token = {self.token}")
        ]
        entries += [
            f"token = '{self.token}'",
            f"{self.token} = 1",
            f"store = postgres://a:{PASSWORD}@db",
            self.body,
            PASSWORD,
        ]
        for content in [
            *self.broken_keys,
            *self.broken_tokens,
            *entries,
            base64.b64decode(self.body),
        ]:
            path = self.file(content)
            self.refused(
                "serve",
                "--print-config",
                CONFIG=path,
                ACCESS=path,
                TLS_CERT="server.pem",
                TLS_KEY=path,
            )
            self.refused("serve", "--check-config", TLS_CERT=path, TLS_KEY=path)
            self.refused("new-token", "bob", ACCESS=path)
            self.refused("restore", path, "store")

    def test_secrets_instead_of_names(self) -> None:
        self.serve()
        for secret in (self.key, self.key.replace("\n", "\\n"), self.body, self.token):
            self.refused(
                "serve",
                "--print-config",
                TLS_CERT="server.pem",
                TLS_KEY=secret,
                ACCESS=secret,
                SHARDS=secret,
            )
            self.search(self.check(0, "TLS_KEY", "serve", "--help", TLS_KEY=secret))
            self.refused("ls", TOKEN_FILE=secret)
            self.refused("ls", CA="server.pem", CERT="server.pem", CERT_KEY=secret)
            self.refused("unlock", "k", "--token", secret)
            self.refused("serve", "--check-config", "--tls-key", secret)

    def test_passwords_of_stores(self) -> None:
        # Something answers at this address, but it is no database.
        address = self.serve().http
        logins = [
            f"a:{PASSWORD}{special}{PASSWORD}@{address}/db"
            for special in ("", "@", "?", "/", "%", " ", "pass=")
        ]
        others = [f"{address}/db?password={PASSWORD}&x", f"127.0.0.1:{PASSWORD}/db"]
        others += [
            f"a@{address}/db?password_file={self.file(PASSWORD.encode() + bytes([255]))}"
        ]
        urls = [
            f"{scheme}://{rest}"
            for scheme in ("postgres", "etcd", "mysql")
            for rest in logins + others
        ]
        for url in [*urls, f"postgres:/{logins[0]}", f"user=a password={PASSWORD}"]:
            self.search(self.run_command("serve", "--print-config", "--store", url)[1])
            self.refused("inspect", url)
            self.refused("serve", url)
        self.refused(
            "serve",
            "--listen=127.0.0.1:0",
            "--http=off",
            "--log=trace",
            STORE=f"postgres://{logins[0]}",
        )
        self.refused("health", ENDPOINT=f"http://a:{PASSWORD}@{address}")

    def test_a_key_that_breaks_while_the_server_runs(self) -> None:
        server = self.serve(
            "--tls-cert=server.pem", "--tls-key=server.key", "--log=debug"
        )
        self.file(self.broken_keys[1], "server.key")
        server.process.send_signal(signal.SIGHUP)
        server.expect("nothing was changed")
        self.search("\n".join(server.seen))

    def test_command_lines(self) -> None:
        self.serve()
        command = [
            "--",
            "true",
            "swordfish",
            f"postgres://app:{PASSWORD}@host/app",
            f"--password={PASSWORD}",
        ]
        self.refused("lock", "k", "--", f"PGPASSWORD={PASSWORD}", "psql")
        self.check(0, "", "lock", "hidden", *command)
        self.search(
            self.check(0, '"command":"true"', "history", "hidden", "-o", "json")
        )
        self.check(0, "", "lock", "shown", "--show-command", *command)
        self.check(0, " ".join(command[1:]), "history", "shown", "-o", "json")
