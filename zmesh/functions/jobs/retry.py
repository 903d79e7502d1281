"""Patient ways to use the strong store, for work that must outlast its outages."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import aclosing
from typing import Final, NoReturn, TypeVar

from zmesh.base.backoff import Backoff
from zmesh.base.incidents import IncidentKind, IncidentLog
from zmesh.errors import MinorityPartition, NetworkError, NotJoined, PeerLost, Refused
from zmesh.state.protocol.kv_store import Delete, Get, KeyValue, ReadResult, Txn, TxnDone
from zmesh.state.strong.store import StrongStore, unexpected

logger = logging.getLogger("zmesh.jobs")
ANSWER_S: Final = 5.0
OPERATIONS: Final = 112  # in one transaction; an etcd takes somewhat fewer than the mesh's own store
PAUSES: Final = Backoff(0.05, 0.5)  # while the store cannot be used
ROOM_PAUSES: Final = Backoff(5.0, 30.0)  # after a write that does not fit: each try hinders all users of the store
STALLED_S: Final = 5.0  # for which a write may fail without an incident, as during an election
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


class StalledWrites:
    """The writes of one node's jobs that have failed. They are tried until they succeed, and are an incident."""

    def __init__(self, incidents: IncidentLog) -> None:
        self._incidents = incidents
        self._jobs: dict[str, list[str]] = {}  # by function: the job of each write
        self._turn = asyncio.Lock()  # of the writes that do not fit
        self._pause_s = self._next_at = 0.0  # likewise

    async def retry_write(
        self,
        function: str,
        job_id: str,
        error: MinorityPartition,
        write: Callable[[float], Awaitable[T]],
        explain: Callable[[MinorityPartition], Awaitable[None]] | None = None,
    ) -> T:
        """Repeat a write that has raised ``error``. ``explain`` is called whenever it did not fit."""
        clock = asyncio.get_running_loop().time
        jobs = self._jobs.setdefault(function, [])
        began = clock()
        pause_s = 0.0
        jobs.append(job_id)
        try:
            while True:
                if error.lacks_room or clock() - began >= STALLED_S:
                    reason = f"jobs of {function}, such as {job_id!r}, wait because they cannot be stored: {error}"
                    self._incidents.begin(IncidentKind.JOBS_STALLED, source=function, reason=reason)
                try:
                    if not error.lacks_room:
                        await asyncio.sleep(pause_s := PAUSES.longer(pause_s))
                        return await write(ANSWER_S)
                    if self._next_at <= clock():
                        self._pause_s = ROOM_PAUSES.longer(self._pause_s)
                        self._next_at = clock() + self._pause_s
                    if explain is not None:
                        await explain(error)
                    async with self._turn:
                        await asyncio.sleep(self._next_at - clock())
                        return await write(ANSWER_S)
                except MinorityPartition as later:
                    error = later
        finally:
            jobs.remove(job_id)
            if not jobs:
                del self._jobs[function]
                self._incidents.end(IncidentKind.JOBS_STALLED, source=function)
            if not self._jobs:
                self._pause_s = self._next_at = 0.0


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
