"""Tracks which locks each caller (a thread or task) holds, and which it has lost.

A caller that has lost a lock may still be using data that it read under that lock. If a
re-entry gave it a new fencing token, its stale writes would pass the fencing check.
"""

from __future__ import annotations

import asyncio
import contextvars
import itertools
import math
import threading
import weakref
from collections import deque
from collections.abc import Sequence

from ticketlock._inheritance import Uninherited
from ticketlock._process import is_exiting
from ticketlock._ticket import Ticket
from ticketlock.errors import LockLost
lazy from ticketlock._lock import Claim, Hold

# The maximum number of enclosing locks that the server accepts in a request.
ENCLOSING_KEYS_MAX = 100
# How many losses are remembered even after the application has dropped its references
# to the locks.
_RECENT_LOSSES_MAX = 1000
# True inside the application's `on_*` callbacks, and in the tasks that they start.
is_in_callback = Uninherited("ticketlock.is_in_callback", default=False)
# The task that runs a `run` callback, and the caller that awaits it. Child tasks
# inherit this value, so `this_task` checks that the task matches.
_work_task = contextvars.ContextVar[tuple[object, object]](
    "ticketlock.deputy", default=(None, None)
)

# The claims of the `with` blocks that enclose the current code, and of some that have
# ended.
_blocks = Uninherited["tuple[Claim, ...]"]("ticketlock.blocks", default=())


def enter_block(claim: Claim) -> None:
    # The variable is never reset, because a block can exit in another context.
    # Bound: an `ExitStack` can enter thousands of blocks, and each copies the tuple.
    _blocks.set((*enclosing_blocks()[-ENCLOSING_KEYS_MAX:], claim))
    claim.is_in_block = True
    claim.was_entered_at_exit = is_exiting()


def enclosing_blocks() -> list[Claim]:
    return [claim for claim in _blocks.get() if claim.is_in_block]


def this_task(loop: asyncio.AbstractEventLoop | None = None) -> object:
    """Returns the caller identity of the current task, or `None` outside a task."""
    try:
        task = asyncio.current_task(loop)
    except RuntimeError:
        return None
    # Use a weak reference, so that a lock does not keep a task alive after its event
    # loop is closed.
    reference = weakref.ref(task) if task else None
    work_task, caller = _work_task.get()
    return caller if reference == work_task else reference


def act_for(caller: object) -> None:
    """Makes the current task share the locks of `caller`, the task that awaits it."""
    _work_task.set((weakref.ref(asyncio.current_task()), caller))


class LostClaims:
    """The claims that one caller has lost on one key.

    Each claim references this object, which keeps it in the weak map `Callers._lost`.
    """

    def __init__(self) -> None:
        self.claims: list[Claim] = []

    def keep_only_open_blocks(self) -> None:
        self.claims = [claim for claim in self.claims if claim.is_in_block]


class Callers:
    """The held and lost locks of every caller.

    Call the methods only from the sessions' event loop, unless they say otherwise.
    """

    def __init__(self) -> None:
        self._local = threading.local()
        # Each caller's locks by key, in grant order.
        self._held: dict[object, dict[str, Hold]] = {}
        self._lost = weakref.WeakValueDictionary[tuple[object, str], LostClaims]()
        self._recent_losses: deque[LostClaims] = deque(maxlen=_RECENT_LOSSES_MAX)

    def this_thread(self) -> object:
        """Returns the caller identity of the current thread. Callable from any thread.

        A thread ID would not work, because a later thread can reuse it.
        """
        return self._local.__dict__.setdefault("caller", object())

    def is_present(self, caller: object) -> bool:
        """True if `caller` is the current thread or task. Callable from any thread."""
        return caller in (self.this_thread(), this_task())

    def hold(self, caller: object, key: str) -> Hold | None:
        """Returns the caller's hold on `key`, if any. Callable from any thread."""
        holds = self._held.get(caller)
        return holds.get(key) if holds else None

    def innermost(self, caller: object) -> Sequence[Ticket]:
        """Returns the locks that enclose the caller's next request, newest first."""
        holds = self._held.get(caller)
        if not holds:
            return ()
        latest = itertools.islice(reversed(holds.values()), ENCLOSING_KEYS_MAX)
        return [hold.ticket for hold in latest]

    def add(self, hold: Hold) -> None:
        key = hold.ticket.key
        self._held.setdefault(hold.caller, {}).setdefault(key, hold)
        # A caller that has acquired the key again no longer relies on the lock that it
        # lost, unless it is still inside that lock's block.
        if self._recent_losses and (lost := self._lost.get((hold.caller, key))):
            lost.keep_only_open_blocks()

    def remove(self, hold: Hold) -> None:
        holds = self._held.get(hold.caller)
        if holds and holds.get(hold.ticket.key) is hold:
            del holds[hold.ticket.key]
            if not holds:
                del self._held[hold.caller]

    def record_loss(self, hold: Hold) -> None:
        claims = [claim for claim in hold.claims if claim.is_relied_on()]
        if not claims:
            return
        lost = self._lost.setdefault((hold.caller, hold.ticket.key), LostClaims())
        lost.claims = [claim for claim in lost.claims if claim.is_relied_on()] + claims
        for claim in claims:
            claim.lost_claims = lost
        if not all(claim.is_in_block for claim in claims):
            self._recent_losses.append(lost)

    def loss(self, caller: object, key: str) -> LockLost | None:
        """Returns the re-entry error if the caller still relies on a lost lock.

        Callable from any thread.
        """
        for claim in self._lost_claims(caller, key):
            if claim.reason and claim.is_relied_on():
                return LockLost(
                    claim.reason.reason,
                    f"{claim.reason._message}; exit its `with` block "
                    f"or call `unlock` before locking {key} again",
                )
        return None

    def notice_unlock(self, caller: object, key: str, token: int) -> None:
        """Records that the caller is unlocking by fencing token, and so no longer
        relies on the lock. Callable from any thread.
        """
        # Order: a hold is recorded as lost before it is removed, so check the held
        # locks first.
        holds = [self.hold(caller, key)]
        holds += [claim.hold for claim in self._lost_claims(caller, key)]
        for hold in holds:
            if hold and hold.ticket.token == token:
                hold.noticed_at = math.inf

    def _lost_claims(self, caller: object, key: str) -> list[Claim]:
        lost = self._lost.get((caller, key))
        return lost.claims if lost else []
