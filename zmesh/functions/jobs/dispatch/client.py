"""``DispatchClient``: a worker's side of its session with the dispatcher.

One of a function's workers acts as the *dispatcher*, which watches the job queue. Each worker sends it a ``Demand``
that says how many jobs the worker can take. The dispatcher replies with a ``Supply`` that *offers* jobs, which the
worker then claims in the store. A worker's *credit* is the number of offers that it has asked for but not yet received.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import NoReturn

from zmesh.functions.jobs.dispatch.messages import Demand, DispatchChannel, Supply
from zmesh.functions.jobs.replay.attempt import WorkerContext
from zmesh.messaging.rpc.slots import RESERVATION_S


class DispatchClient:
    """Asks for as many jobs as the worker has free slots, and detects lost messages.

    Jobs share the function's concurrency slots with plain calls. Say that the worker has received 7 offers in this
    session, and has 3 free slots. Its demand then allows 10 offers in total. At most one of those slots is reserved
    (see ``run``), so calls may take the others before the offers arrive, and the worker then returns those offers.

    A demand carries the worker's whole state, so the next demand makes up for a lost one. The dispatcher's messages are
    numbered, and a gap starts a new session.
    """

    def __init__(
        self, name: str, context: WorkerContext, channel: DispatchChannel, may_claim: Callable[[], bool]
    ) -> None:
        # Each demand reports these two sets of job ids, so call ``ask_soon`` after changing either. A *deferred* job
        # still has an earlier attempt running on this node. A *dropped* job is one that the worker may have claimed,
        # but does not run. It maps to the revision of its offer or claim.
        self.deferred: dict[str, None] = {}
        self.dropped: dict[str, int] = {}
        # This is the dispatcher's latest message in the current session.
        self.latest = Supply()
        # The queue has changed at this revision. A dispatcher that never reaches it is cut off from the store.
        self.known_revision = 0
        # ``asked`` is set while the worker waits for a reply, and ``replied`` once the reply has arrived.
        self.asked = asyncio.Event()
        self.replied = asyncio.Event()
        self.replied_at = 0.0
        self._name = name
        self._function = context.store.function
        self._slots = context.slots
        self._channel = channel
        self._may_claim = may_claim
        self._loop = asyncio.get_running_loop()

        # This is the name of the worker that dispatches, or "" while there is none.
        self._dispatcher = ""
        # These are the numbers of the current session and of the latest demand.
        self._session = 0
        self._demand_number = 0
        # Both are totals for the current session. Their difference is the credit.
        self._offers_received = 0
        self._offers_allowed = 0
        # The next demand returns these offers. Each job id maps to the job's concurrency key, or to "".
        self._returned: dict[str, str] = {}
        # Whether ``run`` holds a slot for the next offer.
        self._has_reserved_slot = False
        self._is_ask_scheduled = False
        self._needs_credit = asyncio.Event()

    def connect(self, dispatcher: str) -> None:
        """Switch to another dispatcher, or disconnect if the name is empty."""
        if dispatcher != self._dispatcher:
            if self._dispatcher:
                end_of_session = Demand(session=0)
                self._channel.send(self._function, self._name, self._dispatcher, end_of_session)
            self._dispatcher = dispatcher
            self._start_session()

    def _start_session(self) -> None:
        self.latest = Supply()
        self._session += 1
        self._offers_received = 0
        self.ask_soon()

    def ask_soon(self) -> None:
        if not self._is_ask_scheduled:
            self._is_ask_scheduled = True
            self._loop.call_soon(self.ask)

    def ask(self) -> None:
        """Send the dispatcher a demand with the worker's current state."""
        self._is_ask_scheduled = False
        if not self._dispatcher:
            return
        self._demand_number += 1
        credit = 0
        if self._may_claim():
            credit = self._slots.free
            if self._has_reserved_slot:
                credit += 1
        self._offers_allowed = self._offers_received + credit
        deferred = tuple(self.deferred)
        dropped = tuple(self.dropped)
        demand = Demand(self._session, self._demand_number, self._offers_allowed, self._returned, deferred, dropped)
        self._returned = {}

        self.replied.clear()
        self.asked.set()
        self._channel.send(self._function, self._name, self._dispatcher, demand)

    def accept(self, sender: str, supply: Supply) -> bool:
        """Apply a message from the dispatcher. Returns False if it is not the next message of this session."""
        if sender != self._dispatcher or supply.session != self._session:
            return False
        if supply.number != self.latest.number + 1:
            self._start_session()
            return False
        # If the dispatcher's revision stays behind a change that this worker has seen, the dispatcher has lost contact
        # with the store. Its message then does not count as a reply, so that the election replaces it.
        is_behind = 0 < supply.revision < self.known_revision
        is_stuck = is_behind and supply.revision == self.latest.revision
        if not is_stuck:
            self.asked.clear()
            self.replied.set()
            self.replied_at = self._loop.time()
        self.latest = supply
        self._offers_received += len(supply.offers)
        if supply.demand == self._demand_number:
            # The dispatcher repeats the latest demand's limit, or lowers it if an offer has expired.
            self._offers_allowed = supply.limit
        return True

    def take_slot(self) -> bool:
        """Take a concurrency slot for an offered job. Returns False if no slot is free."""
        if not self._has_reserved_slot:
            return self._slots.try_take()
        self._has_reserved_slot = False
        return True

    def give_back(self, job_id: str, concurrency_key: str = "") -> None:
        self._returned[job_id] = concurrency_key
        self.ask_soon()

    def refill(self) -> None:
        """Ask for more jobs, unless the remaining credit still covers more than half of the free slots."""
        if self._lacks_credit():
            self._needs_credit.set()

    def _lacks_credit(self) -> bool:
        credit = self._offers_allowed - self._offers_received
        return 2 * credit <= self._slots.free and bool(self._dispatcher) and self._may_claim()

    async def run(self) -> NoReturn:
        """Send a demand whenever ``refill`` finds the credit low.

        Before each demand, this waits in line for one slot, and reserves it until the dispatcher replies. Otherwise, a
        steady stream of calls could starve the jobs.
        """
        while True:
            await self._needs_credit.wait()
            self._needs_credit.clear()
            if not self._lacks_credit():
                continue
            await self._slots.take()
            self._has_reserved_slot = True
            try:
                self.ask()
                # If the dispatcher has gone meanwhile, ``ask`` has sent nothing.
                if self.asked.is_set():
                    with suppress(TimeoutError):
                        async with asyncio.timeout(RESERVATION_S):
                            await self.replied.wait()
            finally:
                if self._has_reserved_slot:
                    self._has_reserved_slot = False
                    self._slots.leave()
