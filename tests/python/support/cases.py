"""Base classes for the tests of the Python client. They have two methods of `unittest` that Python 3.10 lacks."""

import unittest
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from typing import TypeVar

T = TypeVar("T")


class TestCase(unittest.TestCase):
    def enterContext(self, cm: AbstractContextManager[T]) -> T:
        value = cm.__enter__()
        self.addCleanup(cm.__exit__, None, None, None)
        return value


class AsyncTestCase(TestCase, unittest.IsolatedAsyncioTestCase):
    async def enterAsyncContext(self, cm: AbstractAsyncContextManager[T]) -> T:
        value = await cm.__aenter__()
        self.addAsyncCleanup(cm.__aexit__, None, None, None)
        return value
