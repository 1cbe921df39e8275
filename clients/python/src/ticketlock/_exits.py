"""Decides whether a critical section succeeded or was cancelled, based on how it exited."""

from __future__ import annotations

import dis
import functools
import inspect
import signal
import traceback
from types import CodeType, FrameType


def is_success(error: BaseException | None, earlier: BaseException | None) -> bool:
    """True if the critical section finished normally, or raised `SystemExit` with
    status 0 itself rather than because of a signal or cancellation.

    `earlier` is the exception that the application was already handling when the
    critical section began.
    """
    if not isinstance(error, SystemExit):
        return error is None
    is_zero = error.code is None or (isinstance(error.code, int) and error.code == 0)
    return is_zero and not _is_interruption(error, earlier)


def is_cancellation(error: BaseException | None, earlier: BaseException | None) -> bool:
    """True if the critical section was cancelled, so that its caller is in a hurry."""
    return not isinstance(error, GeneratorExit) and _is_interruption(error, earlier)


def _is_interruption(
    error: BaseException | None, earlier: BaseException | None
) -> bool:
    """True if `error` comes from Ctrl-C, task cancellation or a signal handler, even if
    cleanup code has replaced it with its own `SystemExit`.
    """
    if error is None or error is earlier or isinstance(error, Exception):
        return False
    if not isinstance(error, SystemExit):
        # `KeyboardInterrupt` (Ctrl-C) or a task's `CancelledError`.
        return True
    return _has_left_handler(error) or _is_interruption(error.__context__, earlier)


def _has_left_handler(error: SystemExit) -> bool:
    # Ignore frames that are still on the stack. A signal handler that is still running
    # started the critical section rather than interrupting it.
    running = {frame for frame, _ in traceback.walk_stack(inspect.currentframe())}
    frames = {frame for frame, _ in traceback.walk_tb(error.__traceback__)}
    left = frames - running
    if any(map(_is_handler, left)) or any(map(_is_gevent_dispatcher, left)):
        return True
    return _is_loop_callback(left)


def _is_gevent_dispatcher(frame: FrameType) -> bool:
    """True if `frame` calls a function registered with `gevent.signal_handler`. That runs
    in its own greenlet, and gevent rethrows its `SystemExit` in the main greenlet.
    """
    module = frame.f_globals.get("__name__")
    return module == "gevent.hub" and frame.f_code.co_name == "handle"


def _is_loop_callback(frames: set[FrameType]) -> bool:
    """True if the frames belong to an event loop callback outside any coroutine, which
    is how an event loop runs its signal handlers.
    """
    modules = {frame.f_globals.get("__name__") for frame in frames}
    is_in_task = any(frame.f_code.co_flags & inspect.CO_COROUTINE for frame in frames)
    is_in_loop = "asyncio.events" in modules or "uvloop.loop" in modules
    return is_in_loop and not is_in_task


def _is_handler(frame: FrameType) -> bool:
    """Guesses whether `frame` belongs to a signal handler. Python calls a handler with
    the signal number and the interrupted frame, which is also the handler's caller.
    """
    call = inspect.getargvalues(frame)
    names = [*call.args, call.varargs] if call.varargs else call.args
    if frame.f_code in _installed_handlers() and _changes(frame.f_code, names):
        return True
    # A handler that has replaced itself is no longer installed. Recognize it by its
    # deleted frame argument and its use of `signal`.
    has_deleted_frame = len(call.args) >= 2 and call.args[-1] not in call.locals
    if has_deleted_frame and "signal" in frame.f_code.co_names:
        return True

    arguments = [call.locals.get(name) for name in call.args]
    further = call.locals.get(call.varargs or "")
    if isinstance(further, tuple):
        arguments.extend(further)
    caller = frame.f_back
    return caller is not None and any(value is caller for value in arguments[1:])


def _changes(code: CodeType, names: list[str]) -> bool:
    """True if `code` assigns or deletes any of the variables in `names`."""
    for instruction in dis.get_instructions(code):
        if instruction.opname.startswith(("STORE_", "DELETE_")):
            # One instruction can refer to two variables.
            value = instruction.argval
            variables = value if isinstance(value, tuple) else (value,)
            if any(name in variables for name in names):
                return True
    return False


def _installed_handlers() -> list[CodeType | None]:
    codes = []
    for number in signal.valid_signals():
        handler = signal.getsignal(number)
        if isinstance(handler, functools.partial):
            handler = handler.func
        codes.append(getattr(handler, "__code__", None))
    return codes
