"""Retrying a request to the Raft store until it is available again.

The Raft store raises ``MinorityPartition`` during an election, during a partition, and when its disks are full.
Singletons, keyed agents and jobs must survive such outages, so they wait and try again, without a limit. The caller
ends the wait by cancelling it. A write that is retried may take effect more than once.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, TypeVar

from zmesh.base.backoff import Backoff
from zmesh.errors import MinorityPartition, NetworkError

QUICK_BACKOFF: Final = Backoff(0.05, 0.5)  # for jobs
STEADY_BACKOFF: Final = Backoff(0.5, 0.5)  # for singletons and keyed agents
T = TypeVar("T")


async def retry_until_available(
    request: Callable[..., Awaitable[T]],
    *args: object,
    backoff: Backoff = QUICK_BACKOFF,
    retry_on: type[NetworkError] = MinorityPartition,
    except_on: tuple[type[NetworkError], ...] = (),
) -> T:
    """Await ``request(*args)`` until it no longer raises ``retry_on``, and return its result.

    ``except_on`` has subclasses that a retry cannot fix, such as ``LeaseGone`` for a write under a lease.
    """
    try:
        return await request(*args)
    except retry_on as error:
        first_error = error
    return await StoreRetry(backoff, retry_on, except_on).repeat(partial(request, *args), first_error)


class StoreRetry:
    """The retry loop of one request that has failed. A subclass overrides ``try_again`` to wait in another manner."""

    def __init__(
        self,
        backoff: Backoff,
        retry_on: type[NetworkError] = MinorityPartition,
        except_on: tuple[type[NetworkError], ...] = (),
    ) -> None:
        self._backoff = backoff
        self._retry_on = retry_on
        self._except_on = except_on
        self._pause_s = 0.0

    async def repeat(self, request: Callable[[], Awaitable[T]], error: NetworkError) -> T:
        """Repeat a request that has raised ``error``, until it succeeds or raises an error of another class."""
        while not isinstance(error, self._except_on):
            try:
                return await self.try_again(request, error)
            except self._retry_on as next_error:
                error = next_error
        raise error

    async def try_again(self, request: Callable[[], Awaitable[T]], error: NetworkError) -> T:
        """Wait, and make the request once. ``error`` is that of the previous attempt."""
        self._pause_s = self._backoff.longer(self._pause_s)
        await asyncio.sleep(self._pause_s)
        return await request()
