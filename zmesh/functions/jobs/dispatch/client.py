"""``DispatchClient``: a worker's side of its session with the dispatcher."""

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

    A demand reserves no slot, so calls can use the slots of an idle worker, which then returns the offers that it
    cannot take. A demand has the worker's whole state, so the next one repairs its loss. The dispatcher's messages are
    numbered, and a gap starts a new session.
    """

    def __init__(
        self, name: str, context: WorkerContext, channel: DispatchChannel, may_claim: Callable[[], bool]
    ) -> None:
        self.deferred: dict[str, None] = {}  # See ``Demand``, and call ``ask_soon`` after a change.
        self.dropped: dict[str, int] = {}  # likewise, with the revision of each job's offer or claim
        self.latest = Supply()  # of this session
        self.known_revision = 0  # of a change in the queue; a dispatcher that never gets there has lost the store
        self.asked = asyncio.Event()  # set while a reply is missing
        self.replied = asyncio.Event()  # set otherwise
        self.replied_at = 0.0
        self._name = name
        self._function = context.store.function
        self._slots = context.slots
        self._channel = channel
        self._may_claim = may_claim
        self._loop = asyncio.get_running_loop()
        self._dispatcher = ""
        self._session = 0
        self._demands = 0
        self._received = 0  # offers, in this session
        self._limit = 0
        self._returned: dict[str, str] = {}
        self._reserved_slots = 0
        self._is_due = False  # a demand is about to be sent
        self._needs_credit = asyncio.Event()

    def connect(self, dispatcher: str) -> None:
        """Change to another dispatcher, or with "" to none."""
        if dispatcher != self._dispatcher:
            if self._dispatcher:
                self._channel.send(self._function, self._name, self._dispatcher, Demand(0))
            self._dispatcher = dispatcher
            self._start_session()

    def _start_session(self) -> None:
        self.latest = Supply()
        self._session += 1
        self._received = 0
        self.ask_soon()

    def ask_soon(self) -> None:
        if not self._is_due:
            self._is_due = True
            self._loop.call_soon(self.ask)

    def ask(self) -> None:
        self._is_due = False
        if not self._dispatcher:
            return
        self._demands += 1
        self._limit = self._received + (self._slots.free + self._reserved_slots if self._may_claim() else 0)
        jobs = self._returned, tuple(self.deferred), tuple(self.dropped)
        self._returned = {}
        self.replied.clear()
        self.asked.set()
        demand = Demand(self._session, self._demands, self._limit, *jobs)
        self._channel.send(self._function, self._name, self._dispatcher, demand)

    def accept(self, sender: str, supply: Supply) -> bool:
        """Returns whether the message is the next one of the session."""
        if sender != self._dispatcher or supply.session != self._session:
            return False
        if supply.number != self.latest.number + 1:
            self._start_session()
            return False
        is_stuck = 0 < supply.revision == self.latest.revision < self.known_revision
        if not is_stuck:
            self.asked.clear()
            self.replied.set()
            self.replied_at = self._loop.time()
        self.latest = supply
        self._received += len(supply.offers)
        if supply.demand == self._demands:
            self._limit = supply.limit
        return True

    def take_slot(self) -> bool:
        """Take a slot for an offer, if there is one."""
        if not self._reserved_slots:
            return self._slots.try_take()
        self._reserved_slots -= 1
        return True

    def give_back(self, job_id: str, concurrency_key: str = "") -> None:
        self._returned[job_id] = concurrency_key
        self.ask_soon()

    def refill(self) -> None:
        """Ask for more jobs, unless the dispatcher still knows of more than half of the free slots."""
        if self._lacks_credit():
            self._needs_credit.set()

    def _lacks_credit(self) -> bool:
        return 2 * (self._limit - self._received) <= self._slots.free and bool(self._dispatcher) and self._may_claim()

    async def run(self) -> NoReturn:
        """Wait in line for a slot, and keep it until the dispatcher replies, so that calls cannot starve jobs."""
        while True:
            await self._needs_credit.wait()
            self._needs_credit.clear()
            if not self._lacks_credit():
                continue
            await self._slots.take()
            self._reserved_slots = 1
            try:
                self.ask()
                if self.asked.is_set():
                    with suppress(TimeoutError):
                        async with asyncio.timeout(RESERVATION_S):
                            await self.replied.wait()
            finally:
                if self._reserved_slots:
                    self._reserved_slots = 0
                    self._slots.leave()
