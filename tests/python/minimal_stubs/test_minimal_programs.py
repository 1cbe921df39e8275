"""The minimal programs only work under their lock, and fail visibly if they lose it."""

import unittest

from manual.examples import blocks

from minimal_stubs import situations
from minimal_stubs.programs import GO, GUIDE, JAVA, LANGUAGES, NODE, PYTHON, RUST
from minimal_stubs.situations import check
from stub_examples.programs import EXAMPLES


class MinimalTest(unittest.TestCase):
    def test_the_guide_quotes_the_programs(self) -> None:
        fences = {PYTHON: "python", GO: "go", NODE: "js", JAVA: "java", RUST: "rust"}
        for language, fence in fences.items():
            source = EXAMPLES / language.folder / language.source
            self.assertIn(blocks(GUIDE, fence)[0], source.read_text())

    def test_situations(self) -> None:
        table = [
            situations.as_printed,
            situations.four_threads,
            situations.cancelled_by_an_operator,
            situations.server_stopped_during_a_wait,
            situations.server_killed_during_a_wait,
            situations.rejected_request,
            situations.lost_lock,
            situations.server_killed_during_the_work,
            situations.failed_work,
        ]
        check(self, table, LANGUAGES, at_once=2)

    def test_2000_waiters_on_one_channel(self) -> None:
        check(self, [situations.hot_key], [GO, NODE, JAVA, RUST], at_once=1)

    def test_cancelling_2000_waiters_beside_a_holder(self) -> None:
        check(self, [situations.cancelled_crowd], [GO, RUST], at_once=1)
