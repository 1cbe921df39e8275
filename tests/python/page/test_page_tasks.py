"""Tests that a new user finds the answers to everyday questions on the page of a busy server, and stays signed in."""

import base64
import http.client
import http.server
import threading

from playwright.sync_api import expect
from processes import BOUND_SECONDS

from page.scene import SceneTest


class TasksTest(SceneTest):
    def test_the_questions_of_a_working_day(self) -> None:
        """What is frozen, skipped, hanging and deployed, and how is a wrong number undone?"""
        self.stage_working_day()
        self.page = self.new_page(width=1280, height=700)
        self.page.goto(self.url)
        expect(self.region("Freezes")).to_contain_text("during the sale")
        expect(self.region("Exhausted pools")).to_contain_text("staging0 of 3 free")
        expect(self.region("Skipped deployments")).to_contain_text(
            "skipped: sequence 8700"
        )
        expect(self.rows("Needs attention").first).to_contain_text(
            "Unusual holddeploy/web"
        )
        expect(self.rows("Needs attention").first).to_contain_text(
            "is waiting for db/schema"
        )
        self.screenshot("manual-overview")
        self.follow("deploy/web")
        expect(self.region("Live")).to_contain_text("sequence 41")
        expect(self.region("Deploying now")).to_contain_text("sequence 42")
        expect(self.page.locator("#view h2").first).to_have_text("Wait chain")
        self.screenshot("manual-key")
        self.follow("Jobs")
        expect(self.rows("Jobs").first).to_contain_text("deploy/webrunning for")
        expect(self.rows("Jobs").nth(1)).to_contain_text("jobs/reportfailed")
        expect(self.rows("Jobs").filter(has_text="release/ios")).to_contain_text(
            "waiting for"
        )
        expect(self.rows("Jobs").first).to_contain_text("is waiting for db/schema")
        self.screenshot("jobs")
        self.follow("Locks")
        expect(self.rows("Locks").filter(has_text="deploy/")).to_contain_text(
            "unusual hold"
        )
        self.follow("Overview", "deploy/api")
        expect(self.region("Skipped")).to_contain_text("skipped: sequence 8700")
        self.sign_in("ops")
        expect(self.rows("Timeline").nth(2)).to_contain_text("sequence 86")
        self.open_action("Lower the sequence")
        self.page.locator("#number").fill("9000")
        self.page.locator("#confirm").click()
        expect(self.page.locator("#action-problem")).to_contain_text(
            "Nothing was changed"
        )
        self.page.keyboard.press("Escape")
        self.act("Lower the sequence", "a typo", "number 87 or higher", number="87")
        expect(self.rows("Timeline").nth(1)).to_contain_text(
            "ops lowered the sequence from 8700 to 87"
        )
        expect(self.region("Skipped")).to_contain_text("can now run")
        self.follow("Overview")
        expect(self.region("Skipped deployments")).to_contain_text("can now run")
        self.follow("deploy/api")
        self.deploy("deploy/api", 88)
        expect(self.region("Live")).to_contain_text("sequence 88")
        expect(self.region("Skipped")).to_have_count(0)

    def test_a_search_only_offers_what_exists(self) -> None:
        self.run_job("jobs/report", "cron@db1", "./report.sh", once="monday")
        self.post("set-pool", "ops-token", key="reporters", capacity=1)
        self.post(
            "freeze",
            "ops-token",
            prefix="reports/",
            duration="600s",
            reason="the audit",
        )
        self.page.goto(self.url)
        self.sign_in("ops")
        self.page.get_by_role("searchbox").fill("report")
        expect(self.rows("Pools")).to_have_text("reporters")
        expect(self.rows("Freezes")).to_contain_text("the audit")
        expect(self.page.locator("#view a[href='#key=report']")).to_have_count(0)
        self.follow("jobs/report")
        expect(self.region("Latest success")).to_contain_text("ID monday")
        expect(self.page.get_by_role("button", name="Forget a job ID")).to_be_hidden()
        self.page.get_by_text("What this key skips").click()
        self.act("Forget a job ID", "it was empty", "ID monday can run again")

    def test_a_new_tab_is_signed_in_and_out_with_the_others(self) -> None:
        self.page.goto(self.url)
        self.sign_in("ops")
        tab = self.page.context.new_page()
        tab.goto(f"{self.url}/#key=web")
        expect(tab.locator("#account")).to_have_text("Sign out (ops)")
        tab.locator("#account").click()
        expect(self.page.locator("#account")).to_have_text("Sign in")

    def test_a_reload_works_without_site_data(self) -> None:
        self.page.add_init_script(
            "Object.defineProperty(window, 'sessionStorage', { get() { throw new Error('blocked'); } })"
        )
        self.page.goto(self.url)
        self.sign_in("ops")
        self.page.reload()
        expect(self.page.locator("h1")).to_have_text("Overview")

    def test_a_proxy_can_have_its_own_password(self) -> None:
        """The proxy replaces its password with the token of the page, as the manual says."""
        upstream = self.server.grpc
        password = "Basic " + base64.b64encode(b"ann:tiger").decode()

        class Proxy(http.server.BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                if self.headers["authorization"] != password:
                    self.send_response(401)
                    self.send_header("www-authenticate", 'Basic realm="tools"')
                    self.end_headers()
                    return
                token = self.headers["ticketlock-authorization"]
                server = http.client.HTTPConnection(upstream, timeout=BOUND_SECONDS)
                server.request(
                    "GET", self.path, headers={"authorization": token} if token else {}
                )
                response = server.getresponse()
                self.send_response(response.status)
                self.send_header("content-type", response.headers["content-type"])
                self.end_headers()
                self.wfile.write(response.read())
                server.close()

            def log_message(self, *_: object) -> None:
                pass

        proxy = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Proxy)
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        self.stack.callback(proxy.server_close)
        self.stack.callback(proxy.shutdown)
        self.url = f"http://127.0.0.1:{proxy.server_port}"
        self.page = self.new_page(
            http_credentials={"username": "ann", "password": "tiger"}
        )
        self.page.goto(self.url)
        self.sign_in("ops")
