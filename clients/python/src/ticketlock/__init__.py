"""Client of Ticketlock, a fair distributed lock service. `ticketlock.aio` contains the same for asyncio.

with ticketlock.Client() as client, client.lock("jobs/daily") as lock:
    ...  # Send lock.fencing_token with each write.
"""

from ticketlock.blocking import Client, Lock
from ticketlock.errors import (
    AlreadyDone,
    Error,
    LockLost,
    NotAcquired,
    Unavailable,
    WorkInterrupted,
    WorkUnconfirmed,
)
from ticketlock.info import (
    Freeze,
    Holder,
    LockInfo,
    Observation,
    Outcome,
    Promotion,
    ReleaseRequest,
    WaitDetails,
    Waiter,
)

__all__ = [
    "AlreadyDone",
    "Client",
    "Error",
    "Freeze",
    "Holder",
    "Lock",
    "LockInfo",
    "LockLost",
    "NotAcquired",
    "Observation",
    "Outcome",
    "Promotion",
    "ReleaseRequest",
    "Unavailable",
    "WaitDetails",
    "Waiter",
    "WorkInterrupted",
    "WorkUnconfirmed",
]
