"""Retrying a request to the Raft store until it is available again.

The Raft store raises ``MinorityPartition`` during an election, during a partition, and when its disks are full.
Singletons, keyed agents and jobs must survive such outages, so they wait and try again, without a limit. The caller
ends the wait by cancelling it. A write that is retried may take effect more than once.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from zmesh.base.backoff import Backoff
from zmesh.errors import MinorityPartition, NetworkError

# Jobs use the quick backoff. Singletons and keyed agents retry at a steady interval.
QUICK_BACKOFF: Final = Backoff(0.05, 0.5)
STEADY_BACKOFF: Final = Backoff(0.5, 0.5)


async def retry_until_available[T](
    request: Callable[..., Awaitable[T]],
    *args: object,
    backoff: Backoff = QUICK_BACKOFF,
    retry_on: type[NetworkError] = MinorityPartition,
    except_on: tuple[type[NetworkError], ...] = (),
) -> T:
    """Await ``request(*args)`` until it no longer raises ``retry_on``, and return its result.

    Errors in ``except_on`` are raised at once. Use it for subclasses of ``retry_on`` that a retry cannot fix, such as
    ``LeaseGone`` for a write under a lease.
    """
    pause_s = 0.0
    while True:
        try:
            return await request(*args)
        except retry_on as error:
            if isinstance(error, except_on):
                raise
        pause_s = backoff.longer(pause_s)
        await asyncio.sleep(pause_s)
