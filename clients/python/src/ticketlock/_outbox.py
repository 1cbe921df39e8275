"""The part of the session state machine that queues calls, tracks them until they are
answered, and limits how many are in flight.
"""

from __future__ import annotations

import heapq
import itertools
import math
from collections import deque
from collections.abc import Callable, Iterable
from typing import cast

from ticketlock._ticket import Call
lazy from ticketlock import _messages

# Calls beyond this limit wait in the client, so that a renewal never sits behind a long
# queue on the server.
_IN_FLIGHT_MAX = 1000
# Proxies allow about 100 concurrent streams per connection.
_UNARY_MAX = 64
# Half of the server's default maximum message size.
_BATCH_BYTES = 32 * 1024
# The encoding overhead per call: its ID, and the Protobuf tags and lengths.
_CALL_BYTES = 16
# Room for what `admit` may add to a chained request: `if_granted` and a more precise
# wait timeout.
_CHAINED_BYTES = 16


class Outbox:
    def __init__(self) -> None:
        # The maximum number of calls in a message, from `Welcome`.
        self.calls_max = 1
        # The sequence number of the last message sent on the stream, and the send times
        # of the most recent messages.
        self.last_sent = 0
        self.sent_times: deque[float] = deque(maxlen=_IN_FLIGHT_MAX)
        # The unanswered calls on the session's stream, by call ID.
        self.in_flight: dict[int, Call] = {}
        # Unary calls have their own streams, so they can outlive the session's stream.
        self._unary_in_flight: dict[int, Call] = {}
        # Calls for existing locks are sent ahead of requests for new ones.
        self._urgent: deque[Call] = deque()
        self._requests: deque[Call] = deque()
        self._unary: deque[Call] = deque()
        # A min-heap of delayed calls, ordered by when they are due.
        self._delayed: list[tuple[float, int, Call]] = []
        self._ids = itertools.count(1)
        self._batch_bytes = _BATCH_BYTES
        # The size of the largest message sent on this stream, and its call if it
        # contained only one.
        self._largest_bytes = 0
        self._largest_call: Call | None = None

    def is_empty(self) -> bool:
        return not (
            self.in_flight
            or self._unary_in_flight
            or self._urgent
            or self._requests
            or self._unary
            or self._delayed
        )

    def has_batch(self) -> bool:
        return (
            bool(self._urgent or self._requests)
            and len(self.in_flight) < _IN_FLIGHT_MAX
        )

    def has_unary(self) -> bool:
        return bool(self._unary) and len(self._unary_in_flight) < _UNARY_MAX

    def next_retry(self) -> float:
        if not self._delayed:
            return math.inf
        at, _, _ = self._delayed[0]
        return at

    def sent_at(self, number: int) -> float | None:
        """Returns when message `number` was sent, if that is still known."""
        age = self.last_sent - number
        if 0 <= age < len(self.sent_times):
            return self.sent_times[-1 - age]
        return None

    def sent(self) -> list[Call]:
        return [*self.in_flight.values(), *self._unary_in_flight.values()]

    def unsent(self) -> list[Call]:
        """Returns the queued calls, except requests for new locks and delayed calls."""
        return [*self._urgent, *self._unary]

    def drop_obsolete_unary(self) -> None:
        self._unary = deque(call for call in self._unary if not call.is_obsolete())

    def add(self, call: Call) -> None:
        call.unanswered_since = math.inf
        if not call.ticket:
            self._unary.append(call)
        elif call.kind == "lock" and not call.ticket.may_exist:
            self._requests.append(call)
        else:
            self._urgent.append(call)

    def add_chain(self, calls: Iterable[Call]) -> list[Call]:
        """Queues the leading `calls` that fit in one message, and returns them."""
        added: list[Call] = []
        size = 0
        for call in itertools.islice(calls, self.calls_max):
            size += call.body.ByteSize() + _CALL_BYTES + _CHAINED_BYTES
            if added and size > self._batch_bytes:
                break
            self.add(call)
            added.append(call)
        return added

    def add_later(self, call: Call, at: float) -> None:
        heapq.heappush(self._delayed, (at, next(self._ids), call))

    def pop_retry(self, now: float) -> Call | None:
        if self.next_retry() > now:
            return None
        _, _, call = heapq.heappop(self._delayed)
        return call

    def fill(
        self,
        message: _messages.SessionRequest,
        now: float,
        admit: Callable[[Call, int, float], bool],
    ) -> None:
        """Moves queued calls into a `SessionRequest`.

        `admit` is called with each call and its ID, and can modify or drop the call.
        """
        count = 0
        size = 0
        last = None
        room = min(self.calls_max, _IN_FLIGHT_MAX - len(self.in_flight))
        while count < room and (self._urgent or self._requests):
            queue = self._urgent or self._requests
            call_size = queue[0].body.ByteSize() + _CALL_BYTES
            if count and size + call_size > self._batch_bytes:
                break
            call = queue.popleft()
            call_id = next(self._ids)
            if not admit(call, call_id, now):
                continue
            entry = message.calls.add()
            entry.id = call_id
            if call.kind == "lock":
                entry.lock.CopyFrom(cast("_messages.LockRequest", call.body))
            elif call.kind == "renew":
                entry.renew.CopyFrom(cast("_messages.RenewItem", call.body))
            else:
                # A keepalive is also sent as an unlock.
                entry.unlock.CopyFrom(cast("_messages.UnlockRequest", call.body))
            self.in_flight[call_id] = call
            call.sent = now
            call.attempts += 1
            last = call
            count += 1
            size += call_size
        if size > self._largest_bytes:
            self._largest_bytes = size
            self._largest_call = last if count == 1 else None

    def next_unary(self) -> tuple[int, Call]:
        call = self._unary.popleft()
        call_id = next(self._ids)
        self._unary_in_flight[call_id] = call
        return call_id, call

    def pop_unary(self, call_id: int) -> Call:
        return self._unary_in_flight.pop(call_id)

    def resend_unary(self, call_id: int) -> None:
        self._unary.appendleft(self.pop_unary(call_id))

    def on_too_large(self) -> Call | None:
        """Handles the server's rejection of an oversized message.

        Returns the call if it was too large by itself. Otherwise, shrinks the batches.
        """
        if not self._largest_call:
            self._batch_bytes = self._largest_bytes // 2
        return self._largest_call

    def take_all(self) -> list[Call]:
        """Removes and returns the calls of a stream that has ended.

        Delayed calls and unary calls in flight stay in the outbox.
        """
        calls = [*self.in_flight.values(), *self._urgent, *self._requests, *self._unary]
        for collection in (self.in_flight, self._urgent, self._requests, self._unary):
            collection.clear()
        self._largest_bytes = 0
        self._largest_call = None
        return calls

    def take_rest(self) -> list[Call]:
        """Removes and returns the calls that `take_all` leaves behind."""
        calls = list(self._unary_in_flight.values())
        calls += [call for _, _, call in self._delayed]
        self._unary_in_flight.clear()
        self._delayed.clear()
        return calls
