"""Patient ways to use the strong store, for work that must outlast its outages."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import aclosing
from typing import Final, NoReturn, TypeVar

from zmesh.core.backoff import Backoff
from zmesh.core.strong import Delete, Get, KeyValue, ReadResult, Txn, TxnDone
from zmesh.errors import MinorityPartition, NetworkError, NotJoined, PeerLost, Refused
from zmesh.state.strong.store import StrongStore, unexpected

logger = logging.getLogger("zmesh.jobs")
ANSWER_S: Final = 5.0
OPERATIONS: Final = 112  # in one transaction; an etcd takes somewhat fewer than the mesh's own store
PAUSES: Final = Backoff(0.05, 0.5)  # while the store cannot be used
T = TypeVar("T")


async def patiently(ask: Callable[..., Awaitable[T]], *args: object) -> T:
    """``ask(*args, timeout_s)``, until the store answers. A write may take effect more than once."""
    pause_s = 0.0
    while True:
        try:
            return await ask(*args, ANSWER_S)
        except MinorityPartition:
            pause_s = PAUSES.longer(pause_s)
        await asyncio.sleep(pause_s)


def page(done: TxnDone, index: int) -> ReadResult:
    found = done.answers[index]
    if isinstance(found, int):
        raise unexpected(done)
    return found


def item(done: TxnDone, index: int) -> KeyValue | None:
    return next(iter(page(done, index).items), None)


async def delete_all(store: StrongStore, keys: Sequence[str]) -> None:
    for first in range(0, len(keys), OPERATIONS):
        await patiently(store.transact, Txn((), tuple(map(Delete, keys[first : first + OPERATIONS]))))


async def follow(
    store: StrongStore, prefix: str, begin: Callable[[], Awaitable[None]], take: Callable[[Sequence[KeyValue]], None]
) -> NoReturn:
    """Pass all changes below a prefix to ``take``. Raises ``Refused``, and ``PeerLost`` when the node leaves.

    ``begin`` reads what its caller needs of the keys: at first, and whenever changes were missed. The watch runs
    meanwhile, since the store keeps too few changes for a long reading. So ``take`` may get some that ``begin`` has
    seen.
    """
    while True:
        try:
            done = await patiently(store.read, (Get(prefix),))
            async with aclosing(store.watch_prefix(prefix, done.revision + 1)) as changes:
                first = asyncio.ensure_future(anext(changes))
                try:
                    await begin()
                    take(await first)
                finally:
                    first.cancel()
                    await asyncio.gather(first, return_exceptions=True)
                async for news in changes:
                    take(news)
        except (Refused, PeerLost, NotJoined):
            raise
        except NetworkError as error:
            logger.debug("%s is read again: %s", prefix, error)
        await asyncio.sleep(PAUSES.first_s)
