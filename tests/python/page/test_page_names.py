"""Tests that the page and the CLI show names as they were typed, and agree on which characters to escape."""

import shlex

from playwright.sync_api import expect

from page.site import PageTest

ORDINARY = [
    "ทำงาน",
    "ที่ นี่",
    "部署：生产",
    "部署／生产（１）",
    "山田\u3000太郎",
    "第Ⅱ期",
    "Отчёт №5",
    "Αναφορά",
    "10μs",
    "2026–2027 — m²…",
    "café l'été",
    "한국어",
    "שלום",
    "می\u200cخواهم",
    "ශ්\u200dරී",
    "र्\u200dया",
    "র\u200d্যাব",
    "👩🏽\u200d🚀",
    "❤\ufe0f\u200d🔥",
    "1\ufe0f\u20e3",
    "back\\u{200b}slash",
]
MISLEADING = {
    "ทำงาน\u200b": r"ทำงาน\u{200b}",
    "Отчёт\u202e5": r"Отчёт\u{202e}5",
    "a\u2066b": r"a\u{2066}b",
    "a\u200db": r"a\u{200d}b",
    "a\u200cb": r"a\u{200c}b",
    "کار\u200cها": r"کار\u{200c}ها",
    "می\u200c\u200cخواهم": r"می\u{200c}\u{200c}خواهم",
    "🔒\u200d🔑": r"🔒\u{200d}🔑",
    "a\ufe0f": r"a\u{fe0f}",
    "a\u3164": r"a\u{3164}",
    "a\U000e0041": r"a\u{e0041}",
    "é-e\u0301": r"é-e\u{301}",
    "\u212b": r"\u{212b}",
    "\u1112\u1161\u11ab": "\u1112" + r"\u{1161}\u{11ab}",
    "a\u00a0b": r"a\u{a0}b",
    "a\u3000b": r"a\u{3000}b",
    "a\u2215b": r"a\u{2215}b",
    "a\uff0fb": r"a\u{ff0f}b",
    "a\u2011b": r"a\u{2011}b",
    "ключ/depl\u043ey": r"ключ/depl\u{43e}y",
    "Oтчёт": r"\u{4f}тчёт",
    "\ufb01le": r"\u{fb01}le",
    "\U0001d68a": r"\u{1d68a}",
    'café "\\ ': r"café \"\\ ",
}
SHOWN = {f"odd/{name}": f"odd/{name}" for name in ORDINARY} | {
    f"odd/{name}": f'"odd/{shown}"' for name, shown in MISLEADING.items()
}


class NamesTest(PageTest):
    def test_only_misleading_characters_are_escaped(self) -> None:
        tokens = {
            key: self.post("lock", key=key, owner="ann", ttl="600s")["granted"][
                "fencing_token"
            ]
            for key in SHOWN
        }
        expected = [SHOWN[key] for key in sorted(SHOWN)]

        self.page.goto(f"{self.url}/#view=locks&search=odd/")
        links = self.rows("Locks").locator("a.key")
        expect(links).to_have_count(len(SHOWN))
        self.assertEqual(links.all_text_contents(), expected)
        listed = self.output_of("ticketlock ls").splitlines()[1:]
        self.assertEqual([line.split("  ")[0] for line in listed], expected)

        for key, token in tokens.items():
            self.post("unlock", key=key, fencing_token=token)
        history = self.output_of("ticketlock history --limit 100")
        for shown in expected:
            self.assertIn(f" {shown} ", history)

    def test_metadata_and_messages_keep_vowel_signs(self) -> None:
        self.post("lock", key="k", owner="ann", ttl="600s", metadata={"a": "ที่ นี่"})
        self.assertIn('a="ที่ นี่"', self.output_of("ticketlock show k"))
        self.request_lock("k", "bob")
        missing = self.run_shell("ticketlock cancel k --waiter हिंदी --reason x")
        self.assertIn('"हिंदी"', missing.stderr)

    def test_shown_names_lead_to_commands_for_the_same_key(self) -> None:
        for key in ["Отчёт №5", "می\u200cخواهم", "a\u00a0b", "e\u0301\u202e"]:
            with self.subTest(key):
                self.page = self.new_page()
                self.post("lock", key=key, owner="ann", ttl="600s")
                self.show_key(key)
                shown = self.page.locator("h1").inner_text()
                pasted = shown if shown.startswith('"') else shlex.quote(shown)
                first = self.run_shell(f"ticketlock show {pasted}")
                _, _, advice = first.stderr.partition("run: ")
                self.assertIn(
                    "team/ann", self.output_of(advice) if advice else first.stdout
                )

                self.output_of(self.offered_command("Force unlock"))
                self.assertEqual(self.read("report", key=key)["lock"]["holders"], [])
