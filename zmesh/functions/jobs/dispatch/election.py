"""``DispatcherElection``: chooses the dispatcher that a worker uses, and replaces one that does not respond.

The *dispatcher* is the worker that watches a function's job queue, and offers the jobs to the other workers. To
*campaign* is to try to become the dispatcher, with a conditional write to the store. To *probe* is to send the
dispatcher a request, only to see whether it replies.

A worker reaches the dispatcher through its ``DispatchClient``. ``connect(name)`` selects the dispatcher, or none with
"". ``ask`` sends a *demand*: a request for jobs, which is answered at once even if there are none.
"""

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
from zmesh.functions.jobs.records import deleted_entry, item_at, unchanged
from zmesh.functions.jobs.replay.attempt import WorkerContext
from zmesh.functions.jobs.retry import STORE_TIMEOUT_S
from zmesh.state.protocol.kv_store import Get, KeyValue, Put, Txn
from zmesh.state.strong.store import ChangesGone

# A dispatcher that does not reply within this time counts as stalled. The setting ``least_wait_s`` can raise the time,
# but only up to the maximum, because a needless failover costs no more than a read of the queue.
REPLY_S: Final = 1.5
MAX_REPLY_S: Final = 3.0
# The wait for a reply is split into this many *tries*, each with its own demand and timeout. If the waiting worker
# stalls itself, only one try times out.
REPLY_TRIES: Final = 6
# A dispatcher that stalls half of the time is also replaced, once it has missed this many tries.
SLOW_TRIES: Final = 12
# The newest worker has rank 1. It probes most often and takes over first, since a rolling deploy stops it last.
MAX_RANK: Final = 5
# A worker's probe interval is this time multiplied by its rank.
PROBE_S: Final = 1.0
# Each rank campaigns this much later than the rank before it. This is also the delay between attempts.
CAMPAIGN_S: Final = 0.1
# A former dispatcher dispatches for itself for this long, before it tries the elected dispatcher again.
ALONE_S: Final = 60.0
# A former dispatcher keeps its unused copy of the queue for this long.
STANDBY_S: Final = 120.0


class DispatcherElection:
    """One worker's part in the election among the workers that have the same schedule and limits.

    One key in the store names the dispatcher, and is attached to that worker's lease. The dispatcher shares its event
    loop with user code, so it can stall while its process is alive. A worker that gets no reply therefore writes its
    own name into the key.

    A replaced dispatcher keeps its copy of the queue for a while. If its successor stalls too, it does not take the key
    back, but dispatches only to itself. So even if every job blocks its worker, or the workers cannot reach each other,
    each worker loads the queue only once, and the role stops moving.
    """

    def __init__(
        self,
        name: str,
        context: WorkerContext,
        workers: Mapping[str, KeyValue],
        client: DispatchClient,
        new_dispatcher: Callable[[], JobDispatcher],
    ) -> None:
        """``workers`` maps each worker's name to its registration in the store."""
        self.key = context.store.keys.dispatcher + context.settings.fingerprint
        # This is the dispatcher that this worker runs, if any.
        self.dispatcher: JobDispatcher | None = None
        self._name = name
        self._strong = context.store.strong
        self._queue_prefix = context.store.keys.live
        self._workers = workers
        self._client = client
        self._new_dispatcher = new_dispatcher
        self._reply_s = min(context.store.runtime.with_min_wait(REPLY_S), MAX_REPLY_S)
        # These are the value and the revision of ``key``. The name is "" while no dispatcher is elected.
        self._elected = ""
        self._key_revision = 0
        self._changed = asyncio.Event()

    def update(self, entry: KeyValue) -> None:
        """Apply a change of ``key``. An entry with the version 0 means that the key was deleted."""
        if entry.mod_revision > self._key_revision:
            self._key_revision = entry.mod_revision
            self._elected = entry.value.decode(errors="replace") if entry.version else ""
            self._changed.set()

    def note_registration(self) -> None:
        """Wake the election, because this worker has appeared in ``workers``, and can now campaign."""
        self._changed.set()

    async def run(self) -> NoReturn:
        """Take part in the election until cancelled. Raises the store's errors."""
        while True:
            while self._elected != self._name:
                self._changed.clear()
                await race(self._changed.wait(), self._follow())
            # ``_follow`` may already have sent this worker a demand, which was dropped for lack of a dispatcher.
            self._client.connect("")
            self.dispatcher = self._new_dispatcher()
            await race(self.dispatcher.run(), self._use_own_dispatcher())
            self.dispatcher = None

    async def _use_own_dispatcher(self) -> None:
        """Dispatch or stand by, until another worker's dispatcher has been responsive for ``STANDBY_S``."""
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
                    # The successor has stalled too, so this worker dispatches for itself for a while.
                    self._client.connect(self._name)
                    await race(self._changed.wait(), asyncio.sleep(ALONE_S))

    async def _follow(self) -> None:
        """Use the elected dispatcher until it stalls, then campaign. If there is none, campaign in order of rank."""
        if self._elected:
            await self._use_elected()
        else:
            self._client.connect("")
            await asyncio.sleep(CAMPAIGN_S * (self._rank() - 1))
        await self._campaign()

    def _rank(self) -> int:
        """Return this worker's place in the line of succession: 1 for the newest worker, and up to ``MAX_RANK``."""
        own = self._workers[self._name].create_revision if self._name in self._workers else inf
        newer = [name for name, entry in self._workers.items() if entry.create_revision > own and name != self._elected]
        return min(len(newer) + 1, MAX_RANK)

    async def _campaign(self) -> None:
        # The key needs the lease of this worker's registration, so wait until that exists.
        if self._name not in self._workers:
            await self._changed.wait()
            return
        is_unchanged = unchanged(self.key, self._key_revision if self._elected else 0)
        write = Put(self.key, self._name.encode(), self._workers[self._name].lease)
        with suppress(MinorityPartition, LeaseGone):
            # Whether or not the write succeeds, the transaction ends by reading the winner.
            txn = Txn((is_unchanged,), (write, Get(self.key)), (Get(self.key),))
            done = await self._strong.transact(txn, STORE_TIMEOUT_S)
            self.update(item_at(done, -1) or deleted_entry(self.key, done.revision))
        await asyncio.sleep(CAMPAIGN_S)

    # -- detecting a stall ---------------------------------------------------------------------------------------------

    async def _use_elected(self) -> None:
        """Use the elected dispatcher, and return when it stops replying although the store is reachable."""
        self._client.connect(self._elected)
        await race(self._probe_loop(), self._wait_for_silence())

    async def _wait_for_silence(self) -> None:
        """Return once the dispatcher has missed ``REPLY_TRIES`` tries in a row, or about half of the recent tries."""
        client = self._client
        clock = asyncio.get_running_loop().time
        try_s = self._reply_s / REPLY_TRIES
        # These are the times of the latest missed tries, the oldest first.
        missed_at = deque([-inf] * SLOW_TRIES, maxlen=SLOW_TRIES)
        while True:
            has_missed_all = missed_at[-REPLY_TRIES] > client.replied_at
            if has_missed_all:
                return
            # The last ``SLOW_TRIES`` misses fall within the time that twice as many tries would take.
            has_missed_half = clock() - missed_at[0] <= 2 * SLOW_TRIES * try_s
            if has_missed_half:
                return

            await client.asked.wait()
            replied_at = client.replied_at
            try:
                async with asyncio.timeout(try_s):
                    await client.replied.wait()
            except TimeoutError:
                # Wait for the store to answer before blaming the dispatcher, since this worker may be slow or isolated.
                await self._store_revision()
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

            # The reply says for how long no job can start. Stop probing for that time, or until the queue changes.
            idle_s = client.latest.idle_s
            if idle_s > interval_s:
                with suppress(TimeoutError, NetworkError):
                    async with asyncio.timeout(None if idle_s == inf else idle_s):
                        await self._wait_while_idle()
                woke_at = clock()

    async def _wait_while_idle(self) -> None:
        try:
            await self._wait_for_change(self._client.latest.revision)
        except ChangesGone:
            # The store has discarded that revision's history, so ask the dispatcher about the changes until now.
            revision = await self._store_revision()
            self._client.ask()
            await self._wait_for_change(revision)

    async def _wait_for_change(self, revision: int) -> None:
        async with aclosing(self._strong.watch_promptly(self._queue_prefix, revision + 1)) as batches:
            for entry in await anext(batches):
                # A dispatcher that never reaches this revision is cut off from the store.
                self._client.known_revision = entry.mod_revision

    async def _store_revision(self) -> int:
        return (await retry_until_available(self._strong.read, (Get(self.key),), STORE_TIMEOUT_S)).revision
