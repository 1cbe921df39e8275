"""Knows which thread or task holds which locks, and which ones it has lost.

A caller that has lost a lock may still work with what it has read under that lock. If
its re-entry got a new fencing token, its outdated writes would pass the fence.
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
from typing import TYPE_CHECKING

from ticketlock._ticket import Ticket
from ticketlock.errors import LockLost

if TYPE_CHECKING:
    from ticketlock._lock import Claim, Hold

# The number of enclosing locks that the server accepts in a request.
ENCLOSING_KEYS_MAX = 100
# The number of losses that are remembered although the program has dropped their locks.
_RECENT_LOSSES_MAX = 1000
# True in the application's callbacks, and in the tasks that they start.
is_in_callback = contextvars.ContextVar("ticketlock.is_in_callback", default=False)
# The task of a work, and the caller that awaits it. Further tasks inherit this value.
_deputy = contextvars.ContextVar[tuple[object, object]](
    "ticketlock.deputy", default=(None, None)
)


def this_task(loop: asyncio.AbstractEventLoop | None = None) -> object:
    """Stands for the present task. It is `None` outside of tasks."""
    try:
        task = asyncio.current_task(loop)
    except RuntimeError:
        return None
    # A lock must not keep a task alive whose loop was closed.
    reference = weakref.ref(task) if task else None
    deputy, caller = _deputy.get()
    return caller if reference == deputy else reference


def act_for(caller: object) -> None:
    """Lets the present task share the locks of the task that awaits it."""
    _deputy.set((weakref.ref(asyncio.current_task()), caller))


class LostClaims:
    """The claims on a key that one caller has lost. They keep this object alive."""

    def __init__(self) -> None:
        self.claims: list[Claim] = []

    def keep_only_open_blocks(self) -> None:
        self.claims = [claim for claim in self.claims if claim.is_in_block]


class Callers:
    """Only the loop of the sessions may call the methods, unless they say otherwise."""

    def __init__(self) -> None:
        self._local = threading.local()
        # The locks of each caller by their keys, in the order of their grants.
        self._held: dict[object, dict[str, Hold]] = {}
        self._lost = weakref.WeakValueDictionary[tuple[object, str], LostClaims]()
        self._recent_losses: deque[LostClaims] = deque(maxlen=_RECENT_LOSSES_MAX)

    def this_thread(self) -> object:
        """Stands for the present thread. Any thread may call this.

        Its id would not do, because a later thread can get the same one.
        """
        return self._local.__dict__.setdefault("caller", object())

    def is_present(self, caller: object) -> bool:
        """True for the present thread and task. Any thread may call this."""
        return caller in (self.this_thread(), this_task())

    def hold(self, caller: object, key: str) -> Hold | None:
        """Any thread may call this."""
        holds = self._held.get(caller)
        return holds.get(key) if holds else None

    def innermost(self, caller: object) -> Sequence[Ticket]:
        """Returns the locks that enclose the caller's next request, the latest first."""
        holds = self._held.get(caller)
        if not holds:
            return ()
        latest = itertools.islice(reversed(holds.values()), ENCLOSING_KEYS_MAX)
        return [hold.ticket for hold in latest]

    def add(self, hold: Hold) -> None:
        key = hold.ticket.key
        self._held.setdefault(hold.caller, {}).setdefault(key, hold)
        # A caller that has asked for a new lock no longer relies on its earlier one.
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
        """Returns the error for a re-entry, if the caller relies on a lost lock."""
        for claim in self._lost_claims(caller, key):
            if claim.reason and claim.is_relied_on():
                return LockLost(
                    claim.reason.reason,
                    f"{claim.reason._message}; exit its `with` block "
                    f"or call `unlock` before locking {key} again",
                )
        return None

    def notice_unlock(self, caller: object, key: str, token: int) -> None:
        """The caller unlocks by the fencing token. Any thread may call this."""
        # Order: a hold is recorded as lost before it is removed.
        holds = [self.hold(caller, key)]
        holds += [claim.hold for claim in self._lost_claims(caller, key)]
        for hold in holds:
            if hold and hold.ticket.token == token:
                hold.noticed_at = math.inf

    def _lost_claims(self, caller: object, key: str) -> list[Claim]:
        lost = self._lost.get((caller, key))
        return lost.claims if lost else []
