"""All situations in all languages, for `make test-stubs`."""

import unittest

from stub_examples.programs import CPP, GO, NODE, PYTHON, RUBY
from stub_examples.table import OUTAGES, QUICK, SLOW, check_table

LANGUAGES = [PYTHON, GO, NODE, RUBY, CPP]


class TableTest(unittest.TestCase):
    def test_quick_situations(self) -> None:
        check_table(self, QUICK, LANGUAGES, at_once=3)

    def test_outages(self) -> None:
        check_table(self, OUTAGES, LANGUAGES, at_once=5)

    def test_slow_situations(self) -> None:
        check_table(self, SLOW, LANGUAGES, at_once=10)
