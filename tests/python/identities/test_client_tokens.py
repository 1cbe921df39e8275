"""Goal: in every client and stub recipe, a hold and a wait outlast the JWT with which they began."""

import subprocess
import threading

from agents.clients import CLIENTS, COMMAND, HTTP, Agent, Commands
from processes import Child
from stub_examples.programs import GO, NODE, PYTHON, VARIABLES, controlled
from support.pauses import wait_for

from identities.site import IssuerTest, save

# A JVM can take several seconds from reading its first token to sending it.
LIFETIME_SECONDS = 15
TTL_SECONDS = 10
NAMES = [client for client in CLIENTS if client != HTTP]


class RefreshTest(IssuerTest):
    def setUp(self) -> None:
        super().setUp()
        self.start_with_keys()
        self.file = self.folder / "token"
        self.variables = {
            "TICKETLOCK_ENDPOINT": self.endpoint,
            "TICKETLOCK_TOKEN_FILE": str(self.file),
        }
        self.is_refreshing = True
        self.key_id = "first"
        self.refresh()

        is_over = threading.Event()

        def keep_refreshing() -> None:
            while not is_over.wait(LIFETIME_SECONDS / 3):
                if self.is_refreshing:
                    self.refresh()

        thread = threading.Thread(target=keep_refreshing)
        thread.start()
        self.addCleanup(thread.join)
        self.addCleanup(is_over.set)

    def refresh(self) -> None:
        save(self.file, self.provider.token(LIFETIME_SECONDS, self.key_id))

    def outlast_tokens(self, count: int) -> None:
        for _ in range(count):
            self.wait_for_expiry(self.file.read_text())

    def agent(self, client: str) -> Agent:
        kind = Commands if client == COMMAND else Agent
        agent = kind(client, self.endpoint, **self.variables)
        self.addCleanup(agent.close)
        return agent

    def hold(self, clients: list[str]) -> dict[str, Agent]:
        """Returns the holders by their keys."""
        holders = {client.replace(" ", "-"): self.agent(client) for client in clients}
        for key, holder in holders.items():
            holder.lock("first", key, TTL_SECONDS)
            holder.expect("first", "granted")
        return holders

    def waiting(self, key: str) -> list[int]:
        return [waiter["ticket"] for waiter in self.tickets(key, "waiters")]

    def test_holders_and_waiters_outlast_several_tokens_and_a_new_key(self) -> None:
        holders = self.hold(NAMES)
        waiters = {key: self.agent(holder.client) for key, holder in holders.items()}
        places = {}
        for key, waiter in waiters.items():
            waiter.lock("waiter", key, TTL_SECONDS)
            places[key] = wait_for(
                f"a waiter for {key}", lambda key=key: self.waiting(key)
            )

        self.outlast_tokens(1)
        self.provider.send("add_key", kid="second", algorithm="ES256")
        self.key_id = "second"
        self.outlast_tokens(2)
        for key, holder in holders.items():
            with self.subTest(key):
                self.assertTrue(holder.is_held("first"), holder.output)
                self.assertEqual(self.waiting(key), places[key])
                holder.lock("second", f"{key}/second", TTL_SECONDS)
                holder.expect("second", "granted")
                holder.unlock("first")
                waiters[key].expect("waiter", "granted")
                waiters[key].unlock("waiter")

    def test_a_session_keeps_its_locks_without_a_new_token(self) -> None:
        holders = self.hold([client for client in NAMES if client != "Rust plain"])
        self.is_refreshing = False
        self.outlast_tokens(1)
        self.wait_for_expiry(self.provider.token(TTL_SECONDS + 2))
        for key, holder in holders.items():
            with self.subTest(key):
                holder.lock("second", f"{key}/second", TTL_SECONDS)
                if holder.client == COMMAND:
                    holder.expect("second", "failed")
                else:
                    error = holder.expect("second", "failed")
                    self.assertIn("the JWT has expired", error)
                    self.assertNotIn("ticketlock invite", error)
                self.assertTrue(holder.is_held("first"), holder.output)
                holder.unlock("first")
                self.assertEqual(self.tickets(key, "holders"), [])

        self.is_refreshing = True
        expired = self.file.read_text()
        wait_for("a new token", lambda: self.file.read_text() != expired)
        for key, holder in holders.items():
            with self.subTest(key):
                holder.lock("third", key, TTL_SECONDS)
                holder.expect("third", "granted")

    def test_a_session_keeps_its_locks_while_the_new_key_is_unavailable(self) -> None:
        holders = self.hold([client for client in NAMES if client != "Rust plain"])
        self.provider.send("configure", outage="error")
        self.provider.send("add_key", kid="second", algorithm="ES256")
        old = self.file.read_text()
        self.key_id = "second"
        self.refresh()
        self.wait_for_expiry(old)
        for key in "Rust", "TypeScript":
            holders[key].lock("second", f"{key}/second", TTL_SECONDS)
        self.wait_for_expiry(self.provider.token(TTL_SECONDS + 2))
        for key, holder in holders.items():
            with self.subTest(key):
                self.assertTrue(holder.is_held("first"), holder.output)
        error = holders["TypeScript"].expect("second", "failed")
        self.assertRegex(error, "^Unavailable.*SIGNING_KEY_UNKNOWN")

        self.provider.send("configure", outage="")
        holders["Rust"].expect("second", "granted")

    def test_rust_keeps_a_stream_that_a_lock_depends_on(self) -> None:
        holder = self.agent("Rust")
        holder.send(f"lock first a {TTL_SECONDS * 1000} - on_disconnect=release")
        holder.expect("first", "granted")
        self.outlast_tokens(1)
        holder.lock("second", "b", TTL_SECONDS)
        self.assertIn("OnDisconnect::Release", holder.expect("second", "failed"))
        self.assertTrue(holder.is_held("first"), holder.output)

        holder.unlock("first")
        holder.lock("third", "b", TTL_SECONDS)
        holder.expect("third", "granted")

    def test_the_stub_recipes_outlast_their_tokens(self) -> None:
        """They all use one key, so the first holds it and the others wait."""
        variables = VARIABLES | self.variables
        clients = []
        for language in PYTHON, GO, NODE:
            program = controlled(language)
            command = ["bash", "-c", f"exec env {program.command}"]
            clients.append(
                self.enterContext(
                    Child(
                        *command,
                        cwd=program.folder,
                        env=variables,
                        stdin=subprocess.PIPE,
                    )
                )
            )
            self.addCleanup(clients[-1].process.stdin.close)
            if len(clients) == 1:
                clients[0].expect("blocked")
            wait_for(
                "the waiter",
                lambda: len(self.waiting("jobs/daily")) == len(clients) - 1,
            )

        places = self.waiting("jobs/daily")
        self.outlast_tokens(1)
        self.assertEqual(self.waiting("jobs/daily"), places)
        for client in clients:
            client.process.stdin.write("next\n" * 3)
            client.process.stdin.flush()
            client.expect("step 3")
            self.assertEqual(client.process.wait(30), 0)
