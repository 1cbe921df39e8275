"""The quick part of the table. `make test-stubs` runs all of it."""

import unittest

from stub_examples.programs import GO, NODE, PYTHON
from stub_examples.table import QUICK, check_table


class QuickTest(unittest.TestCase):
    def test_quick_situations(self) -> None:
        check_table(self, QUICK, [PYTHON, GO, NODE], at_once=3)
