"""Detects a function that has returned before its body has run, so that the body would
run without the lock.

The checks look at the result, because a function's type is not enough: one decorator
hides a coroutine function, and another runs it to completion.
"""

from __future__ import annotations

import contextlib
import inspect
import types
from collections.abc import Callable
from concurrent.futures import Future

_GENERATORS = (
    types.GeneratorType,
    types.AsyncGeneratorType,
    # The base class of what `contextmanager` and `asynccontextmanager` return.
    contextlib._GeneratorContextManagerBase,
)


def check_generator[T](name: str, function: Callable[..., object], result: T) -> T:
    """Returns `result`, unless it comes straight from a decorated generator function."""
    if isinstance(result, _GENERATORS) and _wraps(function, is_generator_function):
        raise generator_error(name, function)
    return result


def check_coroutine[T](result: T, problem: str) -> T:
    """Returns `result`, unless it is a coroutine, which nothing would await in time."""
    if isinstance(result, types.CoroutineType):
        result.close()
        raise TypeError(problem)
    return result


def check_locked[T](function: Callable[..., object], result: T) -> T:
    """Returns the result of a function under `locked`, unless its body is yet to run."""
    problem = (
        "locked: the function returned a coroutine or future, so its body would run "
        "after the lock is released; put `@client.locked` directly above the "
        "`async def`, and await the calls inside it"
    )
    is_future = isinstance(result, Future) or inspect.isawaitable(result)
    check_coroutine(result, problem)
    if is_future and _wraps(function, inspect.iscoroutinefunction):
        raise TypeError(problem)
    return check_generator("locked", function, result)


def is_generator_function(function: object) -> bool:
    return inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)


def generator_error(name: str, function: object) -> TypeError:
    return TypeError(
        f"{name}: {function!r} is a generator function or context manager, so its body "
        "would run after the lock is released; use `with client.lock(key)` inside it"
    )


def _wraps(function: Callable[..., object], test: Callable[[object], bool]) -> bool:
    """True if `function`, or any function that it decorates, passes `test`."""
    return test(inspect.unwrap(function, stop=test))
