"""Tests what the page says about the servers of a PostgreSQL store, and its links to the other ones."""

import json
import math
import signal

from playwright.sync_api import Locator, expect
from processes import Server
from support.postgres import empty_postgres, psql

from page.loading import slow_link
from page.site import PageTest

SAFE = "A standby is ready. It is safe to switch over."


class ServersTest(PageTest):
    def start_active(self, *flags: str) -> Server:
        self.database = self.stack.enter_context(empty_postgres())
        self.start(*flags, store=self.database)
        self.server.expect_since_start("became the active server")
        return self.server

    def start_standby(self, *flags: str, store: str = "") -> Server:
        return self.stack.enter_context(Server(*flags, store=store or self.database))

    def row_of(self, server: Server) -> Locator:
        port = server.grpc.split(":")[1]
        host = self.page.locator("[data-title=Host]", has_text=f":{port}")
        return self.rows("Servers").filter(has=host)

    def expect_state(self, server: Server, state: str, verdict: str) -> None:
        expect(self.row_of(server).locator(".badge")).to_have_text(state)
        expect(self.page.locator("#servers")).to_contain_text(verdict)

    def follow_notice(self, server: Server) -> None:
        """Follows the link to this server into its new tab."""
        url = f"http://{server.grpc}"
        link = self.page.locator("#notices").get_by_role("link", name=url, exact=True)
        with self.page.context.expect_page() as opened:
            link.click()
        self.page.close()
        self.page = opened.value
        self.url = url

    def test_a_file_store_lists_no_servers(self) -> None:
        self.start(store=f"file:{self.folder}/store")
        self.page.goto(self.url)
        expect(self.region("Take a lock")).to_be_visible()
        expect(self.page.locator("#facts")).to_contain_text("active")
        expect(self.page.locator("#servers")).to_be_empty()

        self.server.stop()
        expect(self.page.locator("#facts")).to_contain_text("unavailable")
        expect(self.page.locator("#facts")).not_to_contain_text("active")
        expect(self.page.locator("#notices")).to_be_empty()

    def test_readiness_is_visible_behind_one_address(self) -> None:
        """Both servers advertise the page's own address, so only their hosts tell them apart."""
        active = self.start_active()
        self.page.goto(self.url)
        self.expect_state(active, "active", "No standby is known")
        self.screenshot("servers-alone")

        link = self.stack.enter_context(slow_link(active, self.database))
        standby = self.start_standby(f"--advertise={self.url}", store=link.url)
        self.expect_state(standby, "loading", "Wait until it is ready")
        self.screenshot("servers-loading")
        link.bytes_per_second = math.inf
        self.expect_state(standby, "ready", SAFE)
        expect(self.row_of(active)).to_contain_text("this server")
        expect(self.page.locator("#servers a")).to_have_count(0)

        self.page.locator("#pause").click()
        self.expect_state(standby, "ready", "unknown. Auto-refresh is paused")
        self.page.locator("#pause").click()

        standby.process.send_signal(signal.SIGSTOP)
        self.stack.callback(standby.process.kill)
        self.expect_state(standby, "missing", "No standby is ready")
        expect(self.page.locator("#view")).not_to_contain_text("Nothing needs")
        standby.process.send_signal(signal.SIGCONT)
        self.expect_state(standby, "ready", SAFE)
        standby.stop()
        self.expect_state(standby, "stopped", "No standby is ready")

    def test_links_lead_to_the_same_view_through_a_switchover(self) -> None:
        first = self.start_active()
        self.post("lock", key="deploy/a&b", owner="ann", ttl="600s")
        second = self.start_standby()
        self.page.goto(self.url)
        self.expect_state(second, "ready", SAFE)
        self.screenshot("servers-ready")

        self.page.close()
        self.url = f"http://{second.grpc}"
        self.page = self.new_page()
        self.page.goto(f"{self.url}/#key=deploy%2Fa%26b")
        self.expect_state(first, "active", SAFE)
        expect(self.page.locator("#problem")).to_be_empty()
        self.page.set_viewport_size({"width": 390, "height": 760})
        self.screenshot("servers-standby-phone")
        self.follow_notice(first)
        expect(self.page.locator("#verdict")).to_contain_text("ann")
        expect(self.page.locator("#facts")).to_contain_text("active")

        self.output_of("ticketlock drain --switchover")
        expect(self.page.locator("#facts")).to_contain_text("unavailable")
        expect(self.page.locator("#facts")).not_to_contain_text("active")
        self.screenshot("servers-stopped")
        self.follow_notice(second)
        expect(self.page.locator("#verdict")).to_contain_text("ann")
        self.follow("Overview")
        self.expect_state(first, "stopped", "No standby is ready")

    def test_the_page_of_a_crashed_server_shows_no_stale_states(self) -> None:
        active = self.start_active()
        standby = self.start_standby()
        self.page.goto(self.url)
        self.expect_state(standby, "ready", SAFE)

        active.process.kill()
        expect(self.page.locator("#notices a")).to_have_text(f"http://{standby.grpc}")
        expect(self.page.locator("body")).not_to_contain_text("active")
        expect(self.page.locator("#servers")).to_be_empty()

        standby.expect("became the active server")
        self.start(listen=active.grpc, store=self.database)
        self.expect_state(active, "ready", SAFE)
        expect(self.page.locator("#notices")).to_contain_text("is a standby")

    def test_unknown_is_not_shown_as_no_standby(self) -> None:
        self.write_access(permissions={"team": ["acquire", "inspect"]})
        active = self.start_active(f"--access={self.folder}/access.toml")
        self.page.goto(self.url)
        expect(self.page.locator("#sign-in")).to_be_visible()
        expect(self.page.locator("#servers")).to_be_empty()
        self.page.get_by_label("Invitation or access token").fill("team-token")
        self.page.keyboard.press("Enter")
        self.expect_state(active, "active", "No standby is known")

        psql(self.database, "alter table journal_servers rename status to other")
        self.expect_state(active, "active", "unknown. This server cannot read")
        self.screenshot("servers-unknown")

    def test_hosts_and_addresses_stay_text(self) -> None:
        active = self.start_active()
        self.page.goto(self.url)
        self.expect_state(active, "active", "No standby is known")
        record = {
            "address": "javascript:alert(1)",
            "host": "<img src=x>",
            "version": "<b>1</b>",
            "state": "stopped",
            "unix_millis": 2**60,
        }
        row = f"('other', '{json.dumps(record)}')"
        psql(self.database, f"insert into journal_servers values {row}")
        other = self.rows("Servers").filter(has_text="stopped")
        expect(other).to_have_text("stopped<img src=x>javascript:alert(1)<b>1</b>")
        expect(self.page.locator("#servers :is(a, img, b)")).to_have_count(0)

        active.process.kill()
        expect(self.page.locator("#facts")).to_contain_text("unavailable")
        expect(self.page.locator("#notices")).to_be_empty()
