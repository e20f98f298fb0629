"""Client of shkv, a sharded, replicated, durable, ordered key-value store.

`Client` blocks, and `AsyncClient` is for asyncio. A call succeeds, or raises `Refused`, `ConditionFailed` or
`Unavailable` without any effect, or raises `UnknownOutcome`.
"""

from shkv._asyncio import AsyncClient, AsyncLock, AsyncSnapshot, AsyncTransaction
from shkv._blocking import Client, Lock, Snapshot, Transaction
from shkv._errors import ConditionFailed, Error, LockLost, Refused, Unavailable, UnknownOutcome
from shkv._rows import Event, Row

__version__ = "0.2.6"

__all__ = [
    "AsyncClient",
    "AsyncLock",
    "AsyncSnapshot",
    "AsyncTransaction",
    "Client",
    "ConditionFailed",
    "Error",
    "Event",
    "Lock",
    "LockLost",
    "Refused",
    "Row",
    "Snapshot",
    "Transaction",
    "Unavailable",
    "UnknownOutcome",
]
