"""All situations in all languages, for `make test-stubs`."""

import unittest

from stub_examples.programs import CPP, GO, NODE, PYTHON, RUBY
from stub_examples.table import (
    CROWDS,
    HAPROXY,
    OUTAGES,
    QUICK,
    SLOW,
    TWO_ADDRESSES,
    check_table,
)

LANGUAGES = [PYTHON, GO, NODE, RUBY, CPP]


class TableTest(unittest.TestCase):
    def test_quick_situations(self) -> None:
        check_table(self, QUICK, LANGUAGES, at_once=3)

    def test_outages(self) -> None:
        check_table(self, OUTAGES, LANGUAGES, at_once=5)

    def test_slow_situations(self) -> None:
        check_table(self, SLOW, LANGUAGES, at_once=10)

    def test_failovers_under_load_with_two_addresses(self) -> None:
        check_table(self, TWO_ADDRESSES, LANGUAGES, at_once=3)

    def test_failovers_under_load_behind_haproxy(self) -> None:
        check_table(self, HAPROXY, LANGUAGES, at_once=3)

    def test_crowds(self) -> None:
        check_table(self, CROWDS, LANGUAGES, at_once=1)
