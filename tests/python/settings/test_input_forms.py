"""Files and values as people really have them work like clean ones, or get a message that names the cause."""

import base64
import json
import textwrap
import urllib.error
import urllib.request
import uuid

from processes import BOUND_SECONDS
from support.clocks import with_wall_clock

from settings.user_files import SAVED, UserFilesTest

CHECK, PRINT = ("serve", "--check-config"), ("serve", "--print-config")
PEM_FORMS = {name: save for name, save in SAVED.items() if name != "spaces"} | {
    "CR": lambda text: text.replace("\n", "\r").encode(),
    "trailing spaces": lambda text: text.replace("\n", " \n").encode(),
    "a comment in Latin-1": lambda text: f"# Zürich\n{text}".encode("latin-1"),
}
OWN_LINE, NOT_UTF8 = "needs a line of its own", "not UTF-8; save the file as UTF-8"
MALFORMED_PEM = [
    (OWN_LINE, lambda text: text.replace("\n", "").encode()),
    (OWN_LINE, lambda text: text.replace("\n", " ").encode()),
    (OWN_LINE, lambda text: json.dumps(text).encode()),
    (OWN_LINE, lambda text: textwrap.indent(text, "  ").encode()),
    (NOT_UTF8, lambda text: text.encode("utf-16-le")),
]


class InputFormsTest(UserFilesTest):
    def post(self, body: bytes, **headers: str) -> str:
        request = urllib.request.Request(
            self.variables["ENDPOINT"] + "/v1/lock", body, headers
        )
        try:
            response = urllib.request.urlopen(request, timeout=BOUND_SECONDS)
        except urllib.error.HTTPError as error:
            response = error
        with response:
            return response.read().decode()

    def test_certificates_and_keys_as_editors_save_them(self) -> None:
        other, _ = self.new_certificate("other")
        self.serve(
            "--tls-cert=server.pem",
            "--tls-key=server.key",
            "--tls-client-ca",
            self.file(other + self.certificate, "ca"),
        )
        for name, save in PEM_FORMS.items():
            files = {
                "CERT": self.file(save(self.certificate), name),
                "CERT_KEY": self.file(save(self.key), "key") + "\r",
            }
            self.check(0, "", *CHECK, TLS_CERT=files["CERT"], TLS_KEY=files["CERT_KEY"])
            for both in (
                save(other) + save(self.certificate),
                save(self.certificate) + save(other),
            ):
                result = (
                    (64, OWN_LINE) if name == "no last line end" else (0, "SERVING")
                )
                self.check(*result, "health", CA=self.file(both), **files)
        for disabled in (
            f"old {self.certificate}",
            f"# {json.dumps(other + self.certificate)}\n",
            "From -----BEGIN CERTIFICATE----- on\n",
        ):
            self.check(69, "UnknownIssuer", "health", CA=self.file(disabled + other))

    def test_a_malformed_section_is_rejected_instead_of_skipped(self) -> None:
        other, _ = self.new_certificate("other")
        for cause, save in MALFORMED_PEM:
            malformed = save(self.certificate)
            for chain in (
                malformed,
                other.encode() + malformed,
                malformed + other.encode(),
            ):
                self.check(
                    78, cause, *CHECK, TLS_CERT=self.file(chain), TLS_KEY="other.key"
                )
                self.check(64, cause, "health", CA=self.file(chain))
            key = self.file(save(self.key))
            self.check(78, cause, *CHECK, TLS_CERT="server.pem", TLS_KEY=key)

    def test_a_syntax_error_is_reported_once(self) -> None:
        config = self.file('shards = 8\rttl-max = "2h"\rlog = "info"\r')
        output = self.check(78, "line 1: carriage return", *CHECK, CONFIG=config)
        self.assertEqual(len(output.splitlines()), 1)
        self.assertNotIn("quote", output)
        self.check(78, "strings in quotes", *CHECK, CONFIG=self.file("log = info"))

    def test_empty_input_is_called_empty(self) -> None:
        self.serve()
        self.check(64, "members: the list is empty", "pool", "set", "p", "--members=\n")
        for body in (b"", b"\r\n"):
            self.assertIn("the request body is empty", self.post(body))

    def test_columns_are_aligned_after_wide_characters(self) -> None:
        self.serve()
        for key in ("部署部署", "deploy"):
            self.check(0, "", "lock", key, "-n", "--detach")
        wide, narrow = sorted(self.check(0, "", "ls").splitlines()[1:], reverse=True)
        self.assertRegex(wide, r"^部署部署 {2}\S")
        self.assertRegex(narrow, r"^deploy {4}\S")

    def test_unusable_certificates_and_keys_are_explained(self) -> None:
        other, other_key = self.new_certificate("other")
        for chain, key, cause in [
            (
                self.certificate,
                self.openssl("pkey -in server.key -aes128 -passout pass:abcd"),
                "is encrypted",
            ),
            (
                self.certificate,
                self.openssl("ec -in server.key -aes128 -passout pass:abcd"),
                "is encrypted",
            ),
            (self.certificate, self.openssl("pkey -in server.key -outform DER"), "DER"),
            (self.openssl("x509 -in server.pem -outform DER"), self.key, "DER"),
            (self.certificate, base64.b64encode(self.key.encode()), "base64 -d"),
            (self.certificate, "", "is empty"),
            (self.certificate, other_key, "does not match the private key"),
            (self.certificate + other[:200], self.key, "is truncated"),
            (other + self.certificate, self.key, "wrong order"),
            (self.key, self.certificate, "swapped"),
        ]:
            chain, key = self.file(chain, "chain"), self.file(key, "key")
            self.check(78, cause, *CHECK, TLS_CERT=chain, TLS_KEY=key)
            self.check(64, cause, "health", CA="server.pem", CERT=chain, CERT_KEY=key)
        self.new_certificate("old", *with_wall_clock("@2020-01-01 00:00:00"))
        self.check(
            0,
            "certificate 1 has expired",
            *CHECK,
            TLS_CERT="old.pem",
            TLS_KEY="old.key",
        )
        self.serve("--tls-cert=old.pem", "--tls-key=old.key")
        self.check(69, "expired", "health", CA="old.pem")
        self.serve(
            "--tls-cert=server.pem", "--tls-key=server.key", "--tls-client-ca=old.pem"
        )
        self.check(
            69,
            "has expired",
            "health",
            CA="server.pem",
            CERT="old.pem",
            CERT_KEY="old.key",
        )

    def test_a_new_store_is_no_surprise(self) -> None:
        def log_of(store: str, code: int) -> str:
            with self.serve(store=store) as server:
                self.check(code, "", "lock", "k", "-n", "--detach", "--ttl=1h")
                server.process.terminate()
                server.expect("stopped")
                return "\n".join(server.seen)

        self.assertIn(f'new store path="{self.folder}/data"', log_of("file:data", 0))
        for store in (
            "file:data ",
            "file: data\r\n",
            " file:data",
            f"file://{self.folder}/data",
        ):
            self.assertIn(
                f'existing store path="{self.folder}/data" locks=1', log_of(store, 75)
            )
        for store, cause in [
            ("~/x", "unexpanded ~"),
            ("$HOME/x", "unexpanded $"),
            ("a # b", "comment"),
            ("//x", "file:data"),
            ('"x"', "quotes"),
        ]:
            self.assertIn(
                cause,
                self.check(78, "TICKETLOCK_STORE: ", *CHECK, STORE=f"file:{store}"),
            )
        for old, new in [("data", "data "), ("data ", "~")]:
            (self.folder / old).rename(self.folder / new)
            self.assertIn("looks like a mistake", log_of(f"file:{new}", 75))

    def test_values_and_variables(self) -> None:
        config = (
            'ttl-max = "2H"\nlisten = ["127.0.0.1:1", " 127.0.0.1:2"]\nshards = 8\n'
        )
        clean = self.check(
            0, "shards = 8  # configuration file", *PRINT, CONFIG=self.file(config)
        )
        for name, save in SAVED.items():
            self.check(0, clean, *PRINT, CONFIG=self.file(save(config), name) + "\n")
        self.check(
            0,
            "shards = 8  # TICKETLOCK_SHARDS",
            *PRINT,
            SHARDS="8\r\n",
            LISTEN="127.0.0.1:1 , 127.0.0.1:2,",
            INSECURE="true ",
        )
        self.assertEqual(
            self.check(
                0,
                "",
                *CHECK,
                "--shards=8",
                SHARDS="x",
                LISTEN="",
                TTL_DEFAULT="30S",
                KEY="k",
                PORT="1",
            ),
            "",
        )
        for name in ("ACCESS", "STORE", "TLS_CLIENT_CA", "CONFIG"):
            self.check(
                78, f"TICKETLOCK_{name}: must not be empty", *CHECK, **{name: ""}
            )
        for name in ("ACESS", "access", "ACCESS_FILE"):
            self.check(0, "Did you mean TICKETLOCK_ACCESS?", *CHECK, **{name: "access"})
        self.check(
            0,
            'line 2: ttl-max: "5M": M means months',
            *CHECK,
            CONFIG=self.file('\nttl-max = "5M"'),
        )
        for encoding in ("latin-1", "utf-16-le", "utf-16-be"):
            path = self.file("\n# ä".encode(encoding))
            self.check(78, f"{path}: {NOT_UTF8}", *CHECK, CONFIG=path)
        self.serve()
        self.check(0, '--wait: "5M": M means months', "wait", "k", "--wait=5M")
        self.check(64, "M means months", "wait", "k", "--wait=1H30M")
        self.check(
            0,
            "",
            "lock",
            "k",
            "true",
            ENDPOINT=" {ENDPOINT} , {ENDPOINT},\n".format(**self.variables),
            OWNER="a\r",
            TOKEN_FILE="",
        )
        self.check(64, "TICKETLOCK_ENDPOINT: must not be empty", "health", ENDPOINT="")

    def test_limits_are_named(self) -> None:
        for name in ("CONFIG", "ACCESS"):
            self.check(78, "limit of 4 MiB", *CHECK, **{name: "/dev/zero"})
            self.check(
                78,
                "80 for TOML",
                *CHECK,
                **{name: self.file("a = " + "[" * 10_000 + "]" * 10_000)},
            )
        self.serve()
        for name in ("TOKEN_FILE", "CA"):
            self.check(64, "limit of 16 MiB", "health", **{name: "/dev/zero"})
        self.assertIn("128 levels", self.post(b'{"key": ' + b"[" * 10_000))

    def test_tokens_and_the_access_file(self) -> None:
        access = self.access.replace("[[rule]]", "expires = 2999-01-01\n[[rule]]")
        for name, save in SAVED.items():
            self.serve("--access", self.file(save(access), name))
            self.check(0, "KEY", "ls", TOKEN_FILE=self.file(save(self.token + "\n")))
        for form in ("Bearer {}", '"{}"', "'bearer {}'"):
            self.check(0, "KEY", "ls", TOKEN=form.format(self.token))
        self.assertIn(
            "granted",
            self.post(
                b'{"key": "k", "owner": "o"}', authorization=f"bearer {self.token}"
            ),
        )
        self.assertIn("Bearer TOKEN", self.post(b"{}", authorization=self.token))
        for token, cause in [
            ("", "empty"),
            ("$T", "variable"),
            (self.token[:50], "truncated"),
            (f"T={self.token}", "extra text"),
        ]:
            self.check(69, cause, "ls", TOKEN_FILE=self.file(token))
        for text, warning in [
            (access + 'prefix = "deploy/*"', "line 5: the *"),
            (access * 2, "same hash"),
            ("", "no [[rule]]"),
        ]:
            self.check(0, warning, *CHECK, ACCESS=self.file(text))
        self.check(
            0,
            "identities must match exactly",
            *CHECK,
            ACCESS=self.file(access.replace("ann", "Ann", 1)),
        )
        self.check(
            78,
            "line 4: expires",
            *CHECK,
            ACCESS=self.file(access.replace("01-01", "01-01T10:00:00+02:00")),
        )
        self.serve("--access", self.file(access.replace("2999-", "2001-")))
        self.check(69, "expired", "ls", TOKEN=self.token)

    def test_a_repeated_body_gets_the_same_lock(self) -> None:
        self.serve()
        tokens, request = set(), uuid.uuid4()
        for save in SAVED.values():
            for form in (
                str(request),
                request.hex.upper(),
                base64.b64encode(request.bytes).decode(),
            ):
                body = json.dumps(
                    {"key": "ä", "owner": "o", "request_id": form},
                    indent=1,
                    ensure_ascii=False,
                )
                tokens.add(
                    json.loads(self.post(save(body)))["granted"]["fencing_token"]
                )
        self.assertEqual(len(tokens), 1)

    def test_keys_that_look_the_same_are_shown_differently(self) -> None:
        self.serve()
        keys = {
            "café": "café",
            "cafe\u0301": r'"cafe\u{301}"',
            "café ": '"café "',
            "a\u00a0b": r'"a\u{a0}b"',
            "ключ": "ключ",
        }
        for key, shown in keys.items():
            self.check(0, "", "lock", key, "-n", "--detach")
            self.check(0, f"\n{shown} ", "ls")
        self.check(0, 'key: "café "', "show", "café ")
        self.check(0, r'"cafe\u{301}" is held', "show", "café")
