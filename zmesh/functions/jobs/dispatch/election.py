"""``DispatcherElection``: chooses the dispatcher that a worker uses, and replaces one that does not respond."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import aclosing, suppress
from math import inf
from typing import Final, NoReturn

from zmesh.base.process.tasks import race
from zmesh.coordinator.retry import retry_until_available
from zmesh.errors import LeaseGone, MinorityPartition, NetworkError
from zmesh.functions.jobs.dispatch.client import DispatchClient
from zmesh.functions.jobs.dispatch.dispatcher import JobDispatcher
from zmesh.functions.jobs.records import item_at, unchanged
from zmesh.functions.jobs.replay.attempt import WorkerContext
from zmesh.functions.jobs.retry import STORE_TIMEOUT_S
from zmesh.state.protocol.kv_store import Get, KeyValue, Put, Txn
from zmesh.state.strong.store import ChangesGone

REPLY_S: Final = 1.5  # until a dispatcher counts as stalled
MAX_REPLY_S: Final = 3.0  # with a long ``least_wait_s``; a needless change only costs a read of the queue
REPLY_TRIES: Final = 6  # That time is waited in parts, so that a stall of the waiting worker counts only as one.
SLOW_TRIES: Final = 12  # A dispatcher that misses so many tries within twice their time stalls too often.
# The newest worker has rank 1. It probes most often and takes over first, since a rolling deploy stops it last.
MAX_RANK: Final = 5
PROBE_S: Final = 1.0  # times the rank
CAMPAIGN_S: Final = 0.1  # between ranks, and between attempts
ALONE_S: Final = 60.0  # for how long a former dispatcher serves itself before it tries the elected one again
STANDBY_S: Final = 120.0  # for how long a former dispatcher keeps an unused copy of the queue


class DispatcherElection:
    """One worker's part in the election among the workers that have the same schedule and limits.

    One key names the dispatcher, under the lease of its registration. The dispatcher shares its event loop with user
    code, so a live process is not enough: a worker that gets no reply writes its own name into the key.

    A worker that still has a copy of the queue never takes the key back, but dispatches for itself. So if every job
    blocks its worker, or workers cannot reach each other, each loads the queue once, and the role stops moving.
    """

    def __init__(
        self,
        name: str,
        context: WorkerContext,
        workers: Mapping[str, KeyValue],
        client: DispatchClient,
        new_dispatcher: Callable[[], JobDispatcher],
    ) -> None:
        """``workers`` has the registrations, by name."""
        self.key = context.store.keys.dispatcher + context.settings.fingerprint
        self.dispatcher: JobDispatcher | None = None  # this worker's own
        self._name = name
        self._strong = context.store.strong
        self._queue_prefix = context.store.keys.live
        self._workers = workers
        self._client = client
        self._new_dispatcher = new_dispatcher
        self._reply_s = min(context.store.runtime.with_min_wait(REPLY_S), MAX_REPLY_S)
        self._elected = ""
        self._revision = 0  # of the key's latest change
        self._changed = asyncio.Event()

    def update(self, entry: KeyValue) -> None:
        if entry.mod_revision > self._revision:
            self._revision = entry.mod_revision
            self._elected = entry.value.decode(errors="replace") if entry.version else ""
            self._changed.set()

    def note_registration(self) -> None:
        self._changed.set()

    async def run(self) -> NoReturn:
        """Raises the store's errors."""
        while True:
            while self._elected != self._name:
                self._changed.clear()
                await race(self._changed.wait(), self._follow())
            self.dispatcher = self._new_dispatcher()
            await race(self.dispatcher.run(), self._use_own_dispatcher())
            self.dispatcher = None

    async def _use_own_dispatcher(self) -> None:
        """Returns when another dispatcher has worked for ``STANDBY_S``."""
        while True:
            self._changed.clear()
            if self._elected == self._name:
                self._client.connect(self._name)
                await self._changed.wait()
            elif not self._elected:
                self._client.connect(self._name)
                await race(self._changed.wait(), self._campaign())
            else:
                try:
                    async with asyncio.timeout(STANDBY_S):
                        await race(self._changed.wait(), self._use_elected())
                except TimeoutError:
                    return
                if not self._changed.is_set():
                    self._client.connect(self._name)
                    await race(self._changed.wait(), asyncio.sleep(ALONE_S))

    async def _follow(self) -> None:
        if self._elected:
            await self._use_elected()
        else:
            self._client.connect("")
            await asyncio.sleep(CAMPAIGN_S * (self._rank() - 1))
        await self._campaign()

    def _rank(self) -> int:
        own = self._workers[self._name].create_revision if self._name in self._workers else inf
        newer = [name for name, each in self._workers.items() if each.create_revision > own and name != self._elected]
        return min(len(newer) + 1, MAX_RANK)

    async def _campaign(self) -> None:
        if self._name not in self._workers:
            await self._changed.wait()
            return
        is_unchanged = unchanged(self.key, self._revision if self._elected else 0)
        write = Put(self.key, self._name.encode(), self._workers[self._name].lease)
        with suppress(MinorityPartition, LeaseGone):
            txn = Txn((is_unchanged,), (write, Get(self.key)), (Get(self.key),))
            done = await self._strong.transact(txn, STORE_TIMEOUT_S)
            self.update(item_at(done, -1) or KeyValue(self.key, b"", 0, done.revision, 0, 0))
        await asyncio.sleep(CAMPAIGN_S)

    # -- detecting a stall ---------------------------------------------------------------------------------------------

    async def _use_elected(self) -> None:
        """Returns when the dispatcher does not reply, although the store does."""
        self._client.connect(self._elected)
        await race(self._probe_loop(), self._wait_for_silence())

    async def _wait_for_silence(self) -> None:
        client = self._client
        clock = asyncio.get_running_loop().time
        try_s = self._reply_s / REPLY_TRIES
        missed_at = deque([-inf] * SLOW_TRIES, SLOW_TRIES)
        while missed_at[-REPLY_TRIES] <= client.replied_at and clock() - missed_at[0] > 2 * SLOW_TRIES * try_s:
            await client.asked.wait()
            replied_at = client.replied_at
            try:
                async with asyncio.timeout(try_s):
                    await client.replied.wait()
            except TimeoutError:
                await self._store_revision()  # This worker may be the one that is slow or cut off.
                if client.replied_at == replied_at:
                    missed_at.append(clock())
                    client.ask()

    async def _probe_loop(self) -> NoReturn:
        """Probe a silent dispatcher while the queue is in use. An idle queue needs neither timers nor messages."""
        client = self._client
        clock = asyncio.get_running_loop().time
        woke_at = clock()
        while True:
            interval_s = PROBE_S * self._rank()
            replied_at = client.replied_at
            await asyncio.sleep(max(woke_at, replied_at) + interval_s - clock())
            if client.replied_at != replied_at:
                continue
            client.ask()
            await client.replied.wait()
            idle_s = client.latest.idle_s
            if idle_s > interval_s:
                with suppress(TimeoutError, NetworkError):
                    async with asyncio.timeout(None if idle_s == inf else idle_s):
                        await self._wait_while_idle()
                woke_at = clock()

    async def _wait_while_idle(self) -> None:
        try:
            await self._wait_for_change(self._client.latest.revision)
        except ChangesGone:  # The store has been busy with other keys, so a probe must cover the time until now.
            revision = await self._store_revision()
            self._client.ask()
            await self._wait_for_change(revision)

    async def _wait_for_change(self, revision: int) -> None:
        async with aclosing(self._strong.watch_promptly(self._queue_prefix, revision + 1)) as batches:
            for entry in await anext(batches):
                self._client.known_revision = entry.mod_revision

    async def _store_revision(self) -> int:
        return (await retry_until_available(self._strong.read, (Get(self.key),), STORE_TIMEOUT_S)).revision
