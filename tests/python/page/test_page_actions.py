"""Tests the actions of the web page in Chromium, and who may perform them."""

import datetime
import functools
import http.server
import os
import re
import threading
import urllib.parse

from playwright.sync_api import expect
from processes import binary
from support.commands import run

from page.site import PERMISSIONS, PageTest

ODD_TEXTS = [
    "<img src=x onerror=alert(1)>",
    "--a'b\" $(touch ran) `c` &d=#e%20+",
    "../v1//info?",
    "鍵 🔒 " + "w" * 150,
]


class ActionsTest(PageTest):
    def open_key(self, key: str = "web") -> None:
        self.page.goto(f"{self.url}/#{urllib.parse.urlencode({'key': key})}")

    def assert_recorded(self, operation: str, reason: str) -> None:
        records = [
            str(record)
            for record in self.audit_records()
            if operation in record.values()
        ]
        self.assertTrue(
            any(
                f"'{reason}'" in record and "'identity': 'ops'" in record
                for record in records
            ),
            records,
        )

    def test_ask_the_holder_to_finish(self) -> None:
        holder = self.lock("web", "ann")
        self.open_key()
        self.sign_in("ops")
        self.act("Revoke: team/ann", "urgent fix", "ann was asked to release the lock")
        holder.expect("ops.*urgent fix")
        self.page.reload()
        expect(self.page.locator("#view")).to_contain_text(
            "team/ann was asked by ops to release the lock, and will lose it in "
        )
        self.assert_recorded("ForceUnlock", "urgent fix")

    def test_remove_a_waiter_and_take_the_lock_away(self) -> None:
        holder, first, second = (
            self.lock("web", owner, waits=owner != "ann")
            for owner in ["ann", "bob", "eve"]
        )
        self.open_key()
        self.sign_in("ops")
        self.act("Cancel: team/bob", "wrong branch", "bob was removed")
        first.expect("wrong branch")
        self.act("Force unlock: team/ann", "it hangs", "revoked from team/ann")
        holder.expect("it hangs")
        second.expect("acquired")
        expect(self.rows("Timeline").first).to_contain_text("revoked by ops: it hangs")
        self.assert_recorded("CancelTicket", "wrong branch")
        self.assert_recorded("ForceUnlock", "it hangs")

    def test_a_dialog_does_not_hit_the_next_holder(self) -> None:
        holder, _ = self.lock("web", "ann"), self.lock("web", "bob", waits=True)
        self.open_key()
        self.sign_in("ops")
        self.open_action("Force unlock: team/ann")
        holder.stop()
        expect(self.page.locator("#verdict")).to_contain_text("Held by team/bob")
        self.page.locator("#confirm").click()
        expect(self.page.locator("#result")).to_contain_text("Nothing was changed")
        expect(self.page.locator("#verdict")).to_contain_text("Held by team/bob")

    def test_unblock_a_key_after_its_holder_was_lost(self) -> None:
        self.post("lock", key="web", owner="ann", ttl="1s", lock_delay="60s")
        self.open_key()
        self.sign_in("ops")
        expect(self.page.locator("#verdict")).to_contain_text(
            "blocked by the previous holder's lock delay"
        )
        self.act("Force unlock", "the machine is off", "lock delay was cleared")
        expect(self.page.locator("#verdict")).to_have_text("Free.")

    def test_take_a_lock_by_hand_then_extend_and_release_it(self) -> None:
        self.page = self.new_page(timezone_id="Asia/Tokyo")
        self.open_key()
        self.sign_in("ops")
        self.act("Hold", "the move", "The lock is held until")
        waiter = self.lock("web", "ann", waits=True)
        self.assertIn("the move", waiter.seen[-1])
        day = datetime.date.today() + datetime.timedelta(days=10)
        self.open_action("Extend", "a longer move")
        self.page.get_by_label("Until (your").fill(f"{day}T18:00")
        self.page.locator("#confirm").click()
        expect(self.page.locator("#verdict")).to_contain_text(
            "18:00 GMT+9: a longer move"
        )
        self.assertIn(f"{day}T09:00:0", str(self.audit_records()))
        self.act("Release", "we are done", "The lock was released")
        waiter.expect("acquired")
        for operation, reason in [
            ("Hold", "the move"),
            ("ExtendHold", "a longer move"),
            ("ReleaseHold", "we are done"),
        ]:
            self.assert_recorded(operation, reason)

    def test_the_timeline_names_who_has_ended_a_colleagues_hold(self) -> None:
        ticket = self.operate("hold", key="web", by="ann", duration="600s")["ticket"]
        self.operate("release-hold", key="web", by="bob", ticket=ticket)
        self.open_key()
        self.sign_in("ops")
        expect(self.rows("Timeline")).to_contain_text("released by ops/bob")

    def test_freeze_all_deployments_and_let_one_through(self) -> None:
        self.page.goto(self.url)
        self.sign_in("ops")
        self.follow("Freezes")
        expect(self.page.locator("h1")).to_have_text("Freezes")
        self.act(
            "Freeze",
            "the sale",
            "all keys that start with deploy/. Done by ops.",
            key="deploy/",
        )
        build, hotfix = (
            self.lock("deploy/web", owner, waits=True) for owner in ["build", "hotfix"]
        )
        self.follow("all keys that start with deploy/", "web")
        self.act(
            "Promote: team/hotfix",
            "fixes the checkout",
            "team/hotfix now holds the lock",
        )
        hotfix.expect("acquired")
        expect(self.page.locator("#view")).to_contain_text(
            "team/hotfix was promoted by ops: fixes the checkout"
        )
        hotfix.stop()
        expect(self.page.locator("#verdict")).to_contain_text("Not held, but frozen")
        self.act("Thaw", "the sale is over", "The freeze was lifted")
        build.expect("acquired")
        for operation, reason in [
            ("Freeze", "the sale"),
            ("Promote", "fixes the checkout"),
            ("Thaw", "the sale is over"),
        ]:
            self.assert_recorded(operation, reason)

    def test_define_change_and_remove_a_pool(self) -> None:
        self.page.goto(f"{self.url}/#view=pools")
        self.sign_in("ops")
        self.act(
            "New pool",
            "new",
            "The pool has 1 member.",
            key="staging",
            members=ODD_TEXTS[0],
        )
        self.act("Take out", "broken", f"{ODD_TEXTS[0]} was taken out")
        job = self.lock("staging", "ci", "--permits=1", waits=True)
        self.act("Put back", "repaired", "is back in service")
        job.expect("acquired")
        expect(self.rows("Members of staging")).to_contain_text("in use")
        self.open_action("Remove pool")
        self.page.locator("#confirm").click()
        expect(self.page.locator("#action-problem")).to_contain_text(
            "The server returned an error"
        )
        self.page.keyboard.press("Escape")
        job.stop()
        expect(self.rows("Members of staging").locator(".badge")).to_have_text("free")
        self.act("Edit pool: staging", "numbers", "The pool has 4 members", members="4")
        expect(self.rows("Members of staging")).to_have_count(4)
        self.act("Remove pool", "unused", "The pool was removed")
        for operation, reason in [
            ("SetPool", "numbers"),
            ("SetMember", "broken"),
            ("SetMember", "repaired"),
            ("RemovePool", "unused"),
        ]:
            self.assert_recorded(operation, reason)

    def test_reserve_one_member_beside_jobs(self) -> None:
        self.post("set-pool", "ops-token", key="staging", members=["a", "b", "c"])
        first = self.lock("staging", "ci-1", "--permits=1")
        self.page.goto(f"{self.url}/#view=pools")
        self.sign_in("ops")

        self.act("Reserve", "a demo", "You reserved b until")
        second = self.lock("staging", "ci-2", "--permits=1")
        members = self.rows("Members of staging")
        expect(members.locator(".badge")).to_have_text(["in use", "reserved", "in use"])
        expect(members.nth(1)).to_contain_text("a demo, until")
        self.follow("Overview")
        expect(self.rows("Needs attention")).to_contain_text("holds member b: a demo")
        self.follow("Pools")
        self.act("Release", "it is over", "The lock was released")

        first.stop()
        second.stop()
        self.follow("staging")
        self.act("Hold whole pool", "an upgrade", "The lock is held")
        expect(self.page.locator("#view")).to_contain_text("holds the whole pool")

    def test_each_action_needs_its_permission(self) -> None:
        self.post("set-pool", "ops-token", key="web", members=["a", "b"])
        self.post(
            "set-member",
            "ops-token",
            key="web",
            member="a",
            is_out=True,
            reason="broken",
        )
        self.lock("web", "ann"), self.lock("web", "bob", waits=True)
        self.post("hold", "ops-token", key="web", duration="600s", reason="the move")
        self.post("freeze", "ops-token", prefix="w", duration="600s", reason="the sale")
        records = self.audit_records()
        labels = {
            "revoke": ["Revoke", "Force unlock"],
            "cancel": ["Cancel"],
            "hold": ["Hold whole pool", "Reserve", "Extend", "Release"],
            "promote": ["Promote"],
        }
        labels |= {
            "pool": ["Edit pool", "Remove pool", "Take out", "Put back"],
            "freeze": ["Thaw", "Freeze"],
        }
        for identity, permission in [
            ("anonymous", "revoke"),
            *((f"no-{it}", it) for it in labels),
        ]:
            self.open_key()
            expect(self.page.locator("h1")).to_have_text("web")
            if identity != "anonymous":
                self.sign_in(identity)
            for label in labels[permission]:
                with self.subTest(identity=identity, action=label):
                    if label == "Freeze":
                        self.follow("Freezes")
                        expect(self.rows("Freezes")).to_have_count(1)
                    self.open_action(label)
                    if label == "Freeze":
                        self.page.locator("#key").fill("deploy/")
                    expect(self.page.locator("#refusal")).to_contain_text(
                        f'the "{permission}" permission'
                    )
                    expect(self.page.locator("#confirm")).to_be_hidden()
                    # The server must refuse it, too.
                    self.page.locator("#confirm").evaluate(
                        "button => { button.hidden = false; button.click(); }"
                    )
                    refusal = re.compile(
                        f"may not (change the )?{permission}|the {permission} permission"
                    )
                    expect(self.page.locator("#action-problem")).to_contain_text(
                        refusal
                    )
                    self.page.keyboard.press("Escape")
            if identity != "anonymous":
                self.page.locator("#account").click()
        self.assertEqual(self.audit_records(), records)

    def test_a_token_for_one_prefix_lands_on_its_keys_and_survives_a_reload(
        self,
    ) -> None:
        self.lock("shop/cart", "ann"), self.lock("secret", "bob")
        rule = '[[rule]]\nidentity = "shop"\nprefix = "shop/"\nallow = ["inspect", "freeze"]\n'
        self.write_access(
            permissions={"team": PERMISSIONS["team"], "shop": ["check"]}, text=rule
        )
        self.page.goto(f"{self.url}/#view=locks")
        expect(self.page.get_by_label("Invitation or access token")).to_be_visible()
        expect(self.page.locator("#problem")).to_be_empty()
        self.sign_in("shop")
        expect(self.rows("Locks")).to_contain_text("cart")
        self.follow("Freezes")
        expect(self.page.locator("h1")).to_have_text("Freezes")
        self.page.reload()
        expect(self.page.locator("#account")).to_have_text("Sign out (shop)")
        self.act("Freeze", "the sale", "all keys that start with shop/")
        stored = self.page.evaluate("JSON.stringify([sessionStorage, history.state])")
        self.assertNotIn("shop-token", self.page.url + self.page.content() + stored)
        self.assertEqual(
            self.page.evaluate("[document.cookie, localStorage.length]"), ["", 0]
        )
        # Signing out also applies to the earlier entries of the history.
        self.page.locator("#account").click()
        self.page.go_back()
        self.page.reload()
        expect(self.page.get_by_label("Invitation or access token")).to_be_visible()
        expect(self.page.locator("#problem")).to_be_empty()

    def test_an_expired_token_is_dropped(self) -> None:
        self.lock("web", "ann")
        self.open_key()
        self.sign_in("ops")
        self.open_action("Force unlock")
        self.write_access(expires="2020-01-01")
        expect(self.page.locator("#problem")).to_contain_text(
            "Your access token expired"
        )
        expect(self.page.locator("#confirm")).to_be_hidden()
        self.page.locator("#action-sign-in").click()
        self.page.get_by_label("Invitation or access token").fill("ops-token")
        self.page.keyboard.press("Enter")
        expect(self.page.locator("#sign-in-problem")).to_contain_text("expired")

    def test_locks_are_only_shown_to_those_who_may_inspect_them(self) -> None:
        self.lock("web", "ann")
        self.write_access(permissions={**PERMISSIONS, "anonymous": ["check"]})
        self.page.goto(f"{self.url}/#view=locks")
        expect(self.page.get_by_label("Invitation or access token")).to_be_visible()
        expect(self.page.locator("#problem")).to_be_empty()
        self.sign_in("ops")
        expect(self.rows("Locks")).to_contain_text("ann")
        self.assertNotIn(
            "ops-token",
            self.page.url
            + self.page.content()
            + str(self.page.context.storage_state()),
        )
        self.page.locator("#account").click()
        expect(self.page.locator("#view")).to_be_empty()
        self.assertEqual(
            self.page.evaluate(
                "sessionStorage.length + document.querySelector('#token').value"
            ),
            "0",
        )

    def test_another_site_can_neither_act_nor_read(self) -> None:
        self.open_key()
        self.sign_in("ops")
        site = http.server.ThreadingHTTPServer(
            ("127.0.0.1", 0), functools.partial(Files, directory=str(self.folder))
        )
        threading.Thread(target=site.serve_forever, daemon=True).start()
        self.stack.callback(site.server_close)
        self.stack.callback(site.shutdown)
        (self.folder / "index.html").write_text(f'<iframe src="{self.url}"></iframe>')
        other = self.page.context.new_page()
        other.goto(f"http://127.0.0.1:{site.server_port}")
        self.assertEqual(other.frames[1].locator("#view").count(), 0)
        send = "([url, options]) => fetch(url, options).then(response => response.type, () => 'refused')"
        hold = {
            "method": "POST",
            "body": '{"key": "web", "duration": "60s", "reason": "x"}',
        }
        with other.expect_response("**/v1/hold") as sent:
            other.evaluate(
                send,
                [
                    f"{self.url}/v1/hold",
                    {**hold, "mode": "no-cors", "credentials": "include"},
                ],
            )
        self.assertEqual(sent.value.status, 403)
        token = {"headers": {"authorization": "Bearer ops-token"}}
        self.assertEqual(
            other.evaluate(send, [f"{self.url}/v1/hold", {**hold, **token}]), "refused"
        )
        self.assertEqual(
            other.evaluate(send, [f"{self.url}/v1/overview", {}]), "refused"
        )
        self.assertEqual(self.audit_records(), [])

    def test_odd_names_stay_text(self) -> None:
        self.page.goto(self.url)
        self.sign_in("ops")
        for text in ODD_TEXTS:
            with self.subTest(text):
                self.post(
                    "lock",
                    key=text,
                    owner=text,
                    ttl="600s",
                    metadata={"command": text + "\u202e"},
                )
                self.page.get_by_role("searchbox").fill(text)
                self.rows("Locks").get_by_role("link", name=text, exact=True).click()
                expect(self.page.locator("h1")).to_have_text(text)
                expect(self.rows("Holders")).to_contain_text(text + "\\u{202e}")
                self.act("Force unlock", text, f"revoked from team/{text}")
                expect(self.rows("Timeline")).to_contain_text(f"revoked by ops: {text}")
                self.assertEqual(
                    self.page.evaluate(
                        "document.images.length + document.documentElement.scrollWidth"
                    ),
                    1200,
                )
        self.post("lock", key="e\u0301 ", owner="ann", ttl="600s")
        self.follow("Locks")
        expect(self.rows("Locks")).to_contain_text('"e\\u{301} "')

    def test_without_an_access_file_the_page_shows_commands_that_work(self) -> None:
        self.start()
        text = ODD_TEXTS[1] + "\\"
        key = text + "\u202e"
        self.post("lock", key=key, owner="ann", ttl="600s")
        self.open_key(key)
        self.environment["PATH"] = (
            f"{os.path.dirname(binary('TICKETLOCK_BIN'))}:{os.environ['PATH']}"
        )
        steps = [
            ("Revoke", "ann"),
            ("Force unlock", "Free."),
            ("Hold", "0"),
            ("Extend", "1"),
            ("Release", "Free."),
        ]
        steps += [("Freeze", "frozen"), ("Thaw", "Free.")]
        for label, then in steps:
            self.open_action(label, f"{text} step {then}")
            expect(self.page.locator("#refusal")).to_contain_text("read-only")
            command = self.page.locator("#command").inner_text()
            self.assertNotIn("\u202e", command)
            self.page.locator("#confirm").evaluate(
                "button => { button.hidden = false; button.click(); }"
            )
            expect(self.page.locator("#action-problem")).to_contain_text(
                "no access file"
            )
            self.page.keyboard.press("Escape")
            run("sh", "-c", command, cwd=self.folder, env=self.environment)
            expect(self.page.locator("#verdict")).to_contain_text(
                f"step {then}" if then.isdigit() else then
            )
        self.follow("Pools")
        expect(self.page.locator("h1")).to_have_text("Pools")
        for label, then in [
            ("New pool", "free"),
            ("Take out", "out"),
            ("Put back", "free"),
            ("Remove pool", "No pools"),
        ]:
            self.open_action(label, text)
            if label == "New pool":
                (
                    self.page.locator("#key").fill(key),
                    self.page.locator("#members").fill(text),
                )
            command = self.page.locator("#command").inner_text()
            self.page.keyboard.press("Escape")
            run("sh", "-c", command, cwd=self.folder, env=self.environment)
            expect(
                self.page.locator("#view" if then == "No pools" else ".badge")
            ).to_contain_text(then)
        self.assertFalse((self.folder / "ran").exists())

    def test_the_keyboard_is_enough(self) -> None:
        self.lock("web", "ann")
        self.page.goto(self.url)
        keyboard = self.page.keyboard
        for name, typed in [
            ("Sign in", "ops-token"),
            ("Locks", ""),
            ("web", ""),
            ("Force unlock: team/ann", "it hangs"),
        ]:
            target = self.page.get_by_role(
                "link" if not typed else "button", name=name, exact=True
            )
            expect(target).to_be_visible()
            for _ in range(30):
                if not target.evaluate("it => it === document.activeElement"):
                    keyboard.press("Tab")
            # The focus stays while the page loads new data.
            self.page.wait_for_event("requestfinished")
            keyboard.press("Enter")
            if typed:
                keyboard.type(f"{typed}\n")
                expect(self.page.get_by_role("dialog")).to_have_count(0)
        expect(self.page.get_by_role("status")).to_contain_text("revoked from team/ann")


class Files(http.server.SimpleHTTPRequestHandler):
    def log_message(self, *_: object) -> None:
        pass
