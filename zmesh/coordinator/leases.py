"""How long the holder of work relies on each renewal of its lease: for singletons, periodic work and keyed agents.

A short time makes a take-over quick, since the next holder waits for it. But a renewal that takes longer than that time
is worth nothing. So the time follows the renewals, under two rules that keep the next holder waiting long enough:

1. The holder relies on a longer time only after it has stored that time, while its lease was valid.
2. It stores a shorter time only after all that it has promised with the longer one has passed.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from zmesh.base.incidents import IncidentKind, IncidentLog
from zmesh.errors import NetworkError
from zmesh.state.protocol.kv_store import (
    GRACE,
    RENEWALS,
    Compare,
    CompareTarget,
    Delete,
    KeyValue,
    Operation,
    Put,
    Relation,
    Txn,
)
from zmesh.state.strong.access_check import WORK
from zmesh.state.strong.store import ANSWER_S, Lock, StrongStore, lease_of

logger = logging.getLogger("zmesh.work")

REVIEW_S: Final = 0.1
AGAIN_S: Final = 0.5  # after a time could not be stored
CALM: Final = 2  # renewals must be so many times quicker than needed before the time shrinks, or it would flutter

Note = Callable[[float], tuple[Operation, ...]]


class AdaptiveLease:
    """Adapts the time for which the holder of one term relies on each renewal."""

    def __init__(
        self, name: str, store: StrongStore, term: Lock, key: str, note: Note, incidents: IncidentLog, revision: int = 0
    ) -> None:
        """``term`` is held, and the next holder knows the ``trust_s`` that it was made with. That is the least time.

        ``note(seconds)`` returns the writes that tell the next holder another time. One of them puts ``key``.
        ``revision`` is that of the last write of ``key``, unless that is the term's own key.
        """
        self._name = name
        self._store = store
        self._term = term
        self._incidents = incidents
        self._key = key
        self._note = note
        self._lease = lease = lease_of(term)
        self._least_s = self._stored_s = lease.validity_s  # the store has at least ``_stored_s``
        self._may_be_stored_s = lease.validity_s  # and at most this
        self._promised_until = 0.0
        self._revision = revision or term.fencing_token  # the last one that this object has seen
        self.noted_s = lease.validity_s  # for other writes of ``key``: the time that it has, or is about to get

    async def adapt(self) -> None:
        """Follow the renewals until the term is lost. Safe to cancel, and to start again."""
        lease = self._lease
        held_leases = self._store.held_leases
        while not self._term.is_lost:
            needed_s = self._enough_for(held_leases.renewal_s)
            if needed_s > lease.validity_s:
                if needed_s <= self._stored_s or await self._write(needed_s):
                    lease.set_validity(needed_s, is_in_use=True)
                    self._report_slowness()
                    continue
            elif (shorter_s := self._enough_for(CALM * held_leases.renewal_s)) < lease.validity_s:
                self._promised_until = lease.valid_until
                lease.set_validity(shorter_s, is_in_use=True)
            elif self._may_be_stored_s > lease.validity_s and self._store.clock() >= self._promised_until:
                self._stored_s = lease.validity_s
                await self._write(lease.validity_s)
            await asyncio.sleep(REVIEW_S)

    def _enough_for(self, renewal_s: float) -> float:
        """The time with which such renewals leave no gap. It doubles, so that few changes must be stored."""
        trust_s = self._least_s
        while trust_s < RENEWALS * renewal_s:
            trust_s *= 2
        return min(trust_s, self._lease.ttl_s)

    async def _write(self, trust_s: float) -> bool:
        """Store a time. A write that was given up may arrive late, and must not replace a later one then."""
        self.noted_s = trust_s
        self._may_be_stored_s = max(trust_s, self._may_be_stored_s)
        is_held = Compare(self._term.fence.key, CompareTarget.CREATE_REVISION, Relation.EQUAL, self._term.fencing_token)
        is_last = Compare(self._key, CompareTarget.MOD_REVISION, Relation.LESS, self._revision + 1)
        try:
            done = await self._store.transact(Txn((is_held, is_last), self._note(trust_s)), self._lease.ttl_s)
        except NetworkError as error:
            logger.debug("the lease of %s cannot be adapted now: %s", self._name, error)
            await asyncio.sleep(AGAIN_S)
            return False
        self._revision = done.revision
        if done.succeeded:
            self._stored_s = self._may_be_stored_s = trust_s
        return done.succeeded

    def _report_slowness(self) -> None:
        reason = (
            f"the strong store needs {self._store.held_leases.renewal_s:.1f} s to renew a lease, so {self._name} is "
            f"slow, and another node would take it over {self._lease.validity_s:g} s later: look for a blocked event loop "
            "or a slow disk or line, here and at the leader that 'zmesh raft status' names"
        )
        self._incidents.report(IncidentKind.SLOW_LEASE, source=self._name, reason=reason)


class LeaseValidityTable:
    """The times of several holders under one name, such as the hosts of keyed agents.

    A holder's own key ends with its lease, and a node that comes later would never see it. A note stays until a next
    holder has waited for it. There are only notes of holders that rely on more than their least time.
    """

    def __init__(self, name: str, store: StrongStore) -> None:
        self._store = store
        self._table = f"{WORK}{name}/"
        self._prefix = f"{self._table}/trust/"  # a policy counts it as a part of the table, and older nodes ignore it

    def change(self, term: Lock, trust_s: float, least_s: float) -> Operation:
        """The write that notes the time of a holder."""
        key = self._prefix + term.fence.key.removeprefix(self._table)
        return Put(key, b"%r" % trust_s) if trust_s > least_s else Delete(key)

    async def wait_for_expiry(self, least_s: float) -> None:
        """Wait until no holder whose lease ended before this call relies on it. ``least_s`` is for those without notes.

        If the store cannot be read, this waits until it can.
        """
        until = self._store.clock() + least_s * GRACE
        ended = await self._ended()
        noted_s = max((float(note.value) for note in ended), default=0.0)
        await asyncio.sleep(max(until - self._store.clock(), noted_s * GRACE))
        if ended:
            with suppress(NetworkError):  # then the next take-over waits for them once more
                await self._store.transact(Txn((), tuple(Delete(note.key) for note in ended)), ANSWER_S)

    async def _ended(self) -> list[KeyValue]:
        """The notes of holders whose leases have ended."""
        while True:
            try:
                notes, _ = await self._store.items(self._prefix, ANSWER_S)
                reads = [self._has_holder(note.key) for note in notes]
                are_held = await asyncio.gather(*reads, return_exceptions=True)  # one round trip; no read is left over
                if errors := [each for each in are_held if isinstance(each, BaseException)]:
                    raise errors[0]
                return [note for note, is_held in zip(notes, are_held, strict=True) if not is_held]
            except NetworkError as error:
                logger.debug("%s cannot be read now: %s", self._prefix, error)
                await asyncio.sleep(AGAIN_S)

    async def _has_holder(self, note: str) -> bool:
        return await self._store.value(self._table + note.removeprefix(self._prefix), ANSWER_S) is not None
