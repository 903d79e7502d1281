"""Strong keys in an etcd 3 that the user runs, through its JSON gateway (docs/design/12-etcd.md).

``EtcdStore`` implements ``StrongStore``, as the client of the mesh's own Raft group does. A mesh has two kinds of keys
in etcd. The strong key ``config`` is stored as ``zmesh/MESH-ID/keys/config``. The keys under ``zmesh/MESH-ID/guards/``
are *guards*, which ensure that a retried transaction takes effect only once. A node's *session* is the lease to which
its guards are attached.

etcd counts as *absent* when requests are failing, and a check with a generous timeout has failed too. Calls then fail
quickly. ``zmesh/base/http/etcd_client.py`` has the requests and messages.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import aclosing, nullcontext
from itertools import count
from typing import Final

from zmesh.base.config import EtcdAddress, parse_etcd_address
from zmesh.base.http.etcd_client import (
    DELETED,
    DeleteRangeRequest,
    EtcdClient,
    EtcdCompare,
    EtcdEvent,
    EtcdKeyValue,
    EtcdRequestOp,
    EtcdResponseOp,
    LeaseRequest,
    LeaseTimeToLive,
    MemberUnavailable,
    PutRequest,
    RangeRequest,
    RangeResponse,
    Reasons,
    RevisionGone,
    StatusResponse,
    TxnRequest,
    TxnResponse,
    WatchCreateRequest,
    decode,
    end_of,
)
from zmesh.base.incidents import IncidentKind, IncidentLog
from zmesh.base.limits import DefaultTimeout
from zmesh.base.process.tasks import Tasks
from zmesh.base.records import StrongPart
from zmesh.errors import (
    LeaseGone,
    MinorityPartition,
    NetworkError,
    Refused,
)
from zmesh.state.api.timeouts import TIMEOUT_S
from zmesh.state.budget import StoreBudget, StoreUsage
from zmesh.state.channel import Channel, Service
from zmesh.state.protocol.chunks import owner_of
from zmesh.state.protocol.kv_codec import DescribeGroup, NotLeader, decode_strong, encode_strong
from zmesh.state.protocol.kv_store import (
    AgeRange,
    Compare,
    CompareTarget,
    Delete,
    Get,
    KeyValue,
    Operation,
    Put,
    Range,
    Read,
    ReadResult,
    Relation,
    Txn,
    TxnDone,
)
from zmesh.state.protocol.lease_clocks import GRACE, HeldLease
from zmesh.state.strong.store import ChangesGone, StrongStore

logger = logging.getLogger("zmesh.strong")

# A node's guards stay in etcd for this long after its last renewal.
SESSION_S: Final = 60.0
# This ends the error message of a request that etcd has not answered.
UNANSWERED_SUFFIX: Final = "; the change may or may not have been made"
TRANSACTION: Final = "/v3/kv/txn"
WATCH_RETRY_S: Final = 0.2
# The service looks at this interval whether requests to etcd are failing.
POLL_S: Final = 0.25
# An etcd that has failed to answer is checked at this interval.
CHECK_S: Final = 0.5
# While this node writes, it measures etcd's size at this interval. That is also the timeout of each measurement.
MEASURE_S: Final = 1.0
# etcd's quota is read only at this interval, because that requires 150 KB of metrics.
QUOTA_INTERVAL_S: Final = 60.0
QUOTA_METRIC: Final = b"etcd_server_quota_backend_bytes"
SIZE_METRIC: Final = b"etcd_mvcc_db_total_size_in_bytes"
SIZE_IN_USE_METRIC: Final = b"etcd_mvcc_db_total_size_in_use_in_bytes"
# New work may fill this fraction of the quota. The rest is for running jobs, cancellations and locks.
USABLE_QUOTA: Final = 0.9
# The quota applies to etcd's whole file, in which large values leave gaps: 15% with values of 100 KB. So the file's
# size counts as used, but only up to this multiple of the live data. Any further free pages come from a compaction, and
# etcd reuses them.
MAX_FRAGMENTATION: Final = 1.25
# A call waits this long for a sign that an absent etcd is back.
QUICK_CHECK_TIMEOUT_S: Final = 0.25


class EtcdService:
    """Replaces ``StrongService`` if an etcd holds the strong keys. No node of the mesh stores any then."""

    part: Final = StrongPart.NONE  # This node has no role in a Raft group.

    def __init__(
        self,
        address: str,
        mesh_id: str,
        channel: Channel,
        clock: Callable[[], float],
        incidents: IncidentLog,
        least_wait_s: float,
    ) -> None:
        """Create the client. Raises ``ConfigurationError`` if the address is invalid."""
        self.client = EtcdStore(parse_etcd_address(address), mesh_id, clock, least_wait_s, incidents)
        self._channel = channel
        self._incidents = incidents
        self._tasks = Tasks(incidents)
        self._checking: asyncio.Task[None] | None = None
        self._measure_at = 0.0
        channel.listen(Service.RAFT, self._report_other_store)
        channel.listen(Service.STRONG, self._receive)

    def _receive(self, node_id: str, payload: bytes) -> None:
        """Report a node that uses the Raft store, unless it only asks if there is one, as ``zmesh doctor`` does."""
        message = decode_strong(payload)
        if isinstance(message, DescribeGroup):
            # Answer that this node knows no Raft leader and no voters.
            self._channel.send(node_id, Service.STRONG, encode_strong(NotLeader(message.request_id, "", [])))
        else:
            self._report_other_store(node_id, payload)

    def _report_other_store(self, node_id: str, _payload: bytes) -> None:
        reason = (
            f"node {node_id} uses the built-in Raft store, but this node uses etcd, so they do not see each other's "
            "strong keys and locks: give all nodes the same --strong"
        )
        self._incidents.begin(IncidentKind.STRONG_STORE_DIFFERS, source=node_id, reason=reason)

    def members(self) -> Sequence[str]:
        """Return no members, because no node of the mesh holds strong keys."""
        return ()

    def start(self) -> None:
        """Nothing to start: no node has a file with strong keys."""

    def disconnected(self, node_id: str) -> None:
        """End the incident about a node that uses another store: it may return with the right setting.

        There is nothing else to clean up: requests go to etcd, not to peers.
        """
        self._incidents.end(IncidentKind.STRONG_STORE_DIFFERS, source=node_id)

    def session_began(self, node_id: str) -> None:
        """Nothing to do: no node has the log."""

    def handle_timeout(self, now: float) -> float:
        """Check an etcd that has failed to answer, and report whether it is absent."""
        if self.client.gateway.is_failing and (self._checking is None or self._checking.done()):
            self._checking = self._tasks.supervise("checking etcd", self.client.check_until_answered)
        if self.client.has_written and now >= self._measure_at:
            self.client.has_written = False
            self._measure_at = now + MEASURE_S
            self._tasks.spawn(self.client.measure_usage(TIMEOUT_S), "measuring etcd's size")
        self.client.report_absence(self._incidents, is_quiet=False)
        return now + POLL_S

    def begin_shutdown(self) -> None:
        """Nothing to announce: this node has no vote."""

    async def leave(self) -> bool:
        """Nothing to hand over: the store continues without this node."""
        return True

    async def close(self, error: NetworkError) -> None:
        """Close the connections to etcd. Calls that still wait raise ``error``."""
        await self._tasks.close()
        await self.client.close(error)


class EtcdStore(StrongStore):
    """The ``StrongStore`` in etcd. All methods raise ``Refused`` if etcd does not permit the access.

    Transactions, leases and watches map directly to etcd's. etcd does not deduplicate a retried request, so each
    writing transaction also writes a guard key: see ``TransactionGuard``.
    """

    compacts_by_age = True

    def __init__(
        self,
        address: EtcdAddress,
        mesh_id: str,
        clock: Callable[[], float],
        least_wait_s: float = 0.0,
        incidents: IncidentLog | None = None,
    ) -> None:
        super().__init__(clock, incidents, mesh_id)
        # The HTTP client of etcd's JSON gateway has nothing to do with ``zmesh.gateway``.
        self.gateway = EtcdClient(address, clock, UNANSWERED_SUFFIX, least_wait_s)
        self._keys = KeySpace(mesh_id)
        self.session: EtcdSession | None = None
        self._opening = asyncio.Lock()
        # ``EtcdService`` resets this flag whenever it starts to measure etcd's size.
        self.has_written = False
        self._size_meter = _EtcdSizeMeter(self.gateway, clock)
        self._machines = ", ".join(address.endpoints)
        self._least_wait_s = least_wait_s
        self._absence = ""

    @property
    def exists(self) -> bool:
        return True

    async def measure_usage(self, timeout_s: float) -> None:
        """Update the budget. The last measurement stays if etcd does not report its size, as behind some proxies."""
        # Measuring takes up to two requests, and must leave time for a write that is waiting for it.
        request_timeout_s = min(timeout_s / 4, max(MEASURE_S, self._least_wait_s))
        usage = await self._size_meter.measure(self.budget, request_timeout_s)
        # Repeating the last measurement makes it count as fresh.
        self.budget.update(self.budget.usage if usage is None else usage)

    # -- absence -------------------------------------------------------------------------------------------------------

    @property
    def absence(self) -> str:
        return self._suspension or (self._absence if self.gateway.is_failing else "")

    async def check_until_answered(self) -> None:
        """Read with a generous timeout, so that an etcd that is only slow does not count as absent."""
        self._absence = ""
        while self.gateway.is_failing:
            try:
                await self._ping(max(TIMEOUT_S, self._least_wait_s))
            except MinorityPartition as error:
                remedy = f"start etcd on {self._machines}, or reduce its load"
                self._absence = f"the etcd store is unavailable: {remedy} ({error.summary})"
            except NetworkError:
                # etcd has refused the read, so it is not absent. Each call gets that refusal at once, with its reason.
                self._absence = ""
                await asyncio.sleep(TIMEOUT_S)
            await asyncio.sleep(CHECK_S)
        self._absence = ""

    async def _ping(self, timeout_s: float) -> None:
        """Test whether etcd answers, by reading an arbitrary key."""
        await self.gateway.ask(TRANSACTION, unguarded(Txn((), (Get("~"),)), self._keys), TxnResponse, timeout_s)

    async def _raise_if_still_absent(self) -> None:
        """Raise ``MinorityPartition`` if etcd is known to be absent, and a quick read confirms that."""
        if self._suspension:
            raise MinorityPartition.with_ending(self._suspension, "; nothing was changed")
        if absence := self.absence:
            try:
                await self._ping(QUICK_CHECK_TIMEOUT_S)
            except MinorityPartition:
                raise MinorityPartition.with_ending(absence, "; nothing was changed") from None

    # -- transactions and reads ----------------------------------------------------------------------------------------

    async def read(self, reads: tuple[Read, ...], timeout_s: float) -> TxnDone:
        done = await self.transact(Txn((), reads), timeout_s)
        # etcd sets ``more`` whenever the range has further keys, although an ``AgeRange`` has asked for no more.
        answers: list[int | ReadResult] = []
        for read, found in zip(reads, done.answers, strict=False):
            if isinstance(read, AgeRange) and isinstance(found, ReadResult):
                answers.append(ReadResult(found.items, more=False))
            else:
                answers.append(found)
        return TxnDone(done.succeeded, done.revision, tuple(answers))

    async def transact(self, txn: Txn, timeout_s: float) -> TxnDone:
        await self._raise_if_still_absent()
        if is_read(txn):
            return await self._transact_unguarded(txn, timeout_s)
        self.has_written = True
        deadline = self.clock() + timeout_s

        def remaining_s() -> float:
            # A user's timeout limits the whole call. zmesh's default timeout starts anew for each request.
            return timeout_s if isinstance(timeout_s, DefaultTimeout) else deadline - self.clock()

        while True:
            session = await self._open_session(deadline)
            done = await self._transact_guarded(session, txn, remaining_s)
            if done is not None:
                return done
            # The session had expired, and nothing was written. Retry in a new one.
            session.end()

    async def _transact_unguarded(self, txn: Txn, timeout_s: float) -> TxnDone:
        response = await self._ask(unguarded(txn, self._keys), timeout_s)
        return TxnDone(response.succeeded, response.header.revision, self._keys.answers(response.responses))

    async def _transact_guarded(
        self, session: EtcdSession, txn: Txn, remaining_s: Callable[[], float]
    ) -> TxnDone | None:
        """Run a transaction with a guard. Returns None if nothing happened, because the session's lease has ended.

        The HTTP client resends a request whose answer is lost. If the guard has the version 4, the request means:

            if the guard's version is 4:
                run ``txn``, and write the branch that it took into the guard, whose version becomes 5
            else:
                read the guard

        So a second copy only finds version 5. The guard's value and revision then say which branch the first copy took,
        and when. That is enough for ``_recover_result`` to read the lost answers from etcd's history.
        """
        guard = session.take()
        try:
            response = await self._ask(guarded(txn, self._keys, guard, session.lease.lease_id), remaining_s())
        except LeaseGone as error:
            if await self._lease_exists(session.lease.lease_id, remaining_s()):
                raise  # The transaction itself names a lease that has ended.
            if error.is_repeated:
                # The request was resent, and its first copy may have succeeded before the lease ended.
                raise _unknown_outcome() from None
            return None
        if not response.succeeded:
            # The guard does not have the expected version, so an earlier copy of this request may have taken effect.
            return await self._recover_result(session, guard, txn, response, remaining_s())
        session.give_back(guard)
        inner = response.responses[0].response_txn or TxnResponse()
        # The last response belongs to the write of the guard.
        return TxnDone(inner.succeeded, response.header.revision, self._keys.answers(inner.responses[:-1]))

    async def _recover_result(
        self, session: EtcdSession, guard: TransactionGuard, txn: Txn, response: TxnResponse, timeout_s: float
    ) -> TxnDone:
        """Restore the result of an attempt that took effect, but whose answer was lost, from etcd's history."""
        found = response.responses[0].response_range
        if found is None or not found.kvs or found.kvs[0].version != guard.version + 1:
            raise _unknown_outcome()
        session.give_back(guard)
        written = found.kvs[0]
        succeeded = written.value == THEN
        operations = txn.then if succeeded else txn.else_
        question = recovery_reads(operations, self._keys, written.mod_revision)
        try:
            history = await self._ask(question, timeout_s)
        except RevisionGone:
            raise MinorityPartition(
                "the request succeeded, but its result is lost because etcd has since compacted its history"
            ) from None
        return recovered_result(operations, self._keys.answers(history.responses), succeeded, written.mod_revision)

    async def _ask(self, txn: TxnRequest, timeout_s: float) -> TxnResponse:
        response = await self.gateway.ask(TRANSACTION, txn, TxnResponse, timeout_s)
        is_empty = not response.responses and not response.header.revision
        operations = txn.success if response.succeeded else txn.failure
        if is_empty or len(response.responses) < len(operations):
            raise MinorityPartition(
                "etcd's response is incomplete: check any proxies in front of it; the change may or may not have been "
                "made"
            )
        return response

    async def _open_session(self, deadline: float) -> EtcdSession:
        try:
            # The call that is opening a session may have a longer timeout.
            time_limit = asyncio.timeout(deadline - self.clock()) if self._opening.locked() else nullcontext()
            async with time_limit:
                await self._opening.acquire()
        except TimeoutError:
            raise MinorityPartition.with_ending(
                f"etcd did not answer in time: check {self._machines}", "; nothing was changed"
            ) from None
        try:
            session = self.session
            if session is None or session.is_over or not self.is_held(session.lease):
                lease = await self._grant(SESSION_S, deadline - self.clock())
                session = EtcdSession(lease, self._keys.guards)
                self.session = session
                self.held_leases.hold(lease, session.end)
            return session
        finally:
            self._opening.release()

    # -- leases --------------------------------------------------------------------------------------------------------

    async def grant(self, ttl_s: float, timeout_s: float, lost: Callable[[], None]) -> HeldLease:
        await self._raise_if_still_absent()
        lease = await self._grant(ttl_s, timeout_s)
        self.held_leases.hold(lease, lost)
        return lease

    async def _grant(self, ttl_s: float, timeout_s: float) -> HeldLease:
        asked_at = self.clock()
        granted = await self.gateway.grant_lease(ttl_s, timeout_s)
        # ``GRACE`` is a factor slightly above 1. The holder assumes a shorter TTL, in case the clocks drift apart.
        return HeldLease(granted.ID, granted.TTL / GRACE, asked_at)

    async def _lease_exists(self, lease: int, timeout_s: float) -> bool:
        question = LeaseRequest(lease)
        return (await self.gateway.ask("/v3/lease/timetolive", question, LeaseTimeToLive, timeout_s)).TTL >= 0

    async def renew(self, leases: list[int], timeout_s: float) -> list[int]:
        return await self.gateway.renew_leases(leases, timeout_s)

    async def revoke(self, lease: int, timeout_s: float) -> None:
        self.held_leases.stop_renewing(lease)
        await self.gateway.revoke_lease(lease, timeout_s)

    # -- watches -------------------------------------------------------------------------------------------------------

    async def watch(self, watched: Read, since: int) -> AsyncGenerator[list[KeyValue]]:
        next_revision = since
        first, end = self._keys.span(watched)
        has_renewed_token = False
        reasons = Reasons()  # This maps each endpoint of etcd to its latest error.
        while True:
            endpoint = self.gateway.endpoint
            request = WatchCreateRequest(first, end, next_revision)
            try:
                async with aclosing(self.gateway.changes(endpoint, request)) as changes:
                    async for response in changes:
                        has_renewed_token = False
                        reasons.clear()
                        if response.events:
                            next_revision = response.events[-1].kv.mod_revision + 1
                            yield [_change(self._keys, event) for event in response.events]
                        # A response without events says that nothing has happened up to its revision.
                        elif not response.created:
                            next_revision = max(next_revision, response.header.revision + 1)
            except RevisionGone:
                raise ChangesGone from None
            except Refused:
                if has_renewed_token:
                    raise
                # etcd gives the same answer here if the token has expired, so log in again and retry once.
                has_renewed_token = True
                self.gateway.forget_token()
            except MemberUnavailable as error:
                reasons[endpoint] = error
                # Raise if all members have errors that need an operator. Otherwise, switch to the next member.
                self.gateway.check_usable(reasons)
                self.gateway.give_up(endpoint)
                await asyncio.sleep(WATCH_RETRY_S)

    async def close(self, error: NetworkError) -> None:
        await self.gateway.close(error)
        await self.held_leases.close()
        await self.budget.close()


def _change(keys: KeySpace, event: EtcdEvent) -> KeyValue:
    item = keys.item(event.kv)
    if event.type == DELETED:
        return KeyValue(item.key, b"", create_revision=0, mod_revision=item.mod_revision, version=0, lease=0)
    return item


def _unknown_outcome() -> MinorityPartition:
    return MinorityPartition(
        "this node was disconnected from etcd for too long: the request may or may not have taken effect"
    )


# -- guards ------------------------------------------------------------------------------------------------------------
#
# etcd does not recognise a transaction that arrives twice. So each transaction also writes a guard, which is a separate
# key, and takes effect only if the guard has the version that the sender expects. A sender uses a guard for one
# transaction at a time. All guards of a node are attached to one lease, and are deleted when it ends. (The idea is from
# Ongaro, "Consensus: bridging theory and practice", 2014, section 6.3; here the client keeps the sequence numbers.)

# A guard's value records which branch its transaction has taken.
THEN = b"1"
ELSE = b"0"


class TransactionGuard:
    """A separate key for each running transaction. ``version`` is that of the key in etcd, 0 before the first write."""

    __slots__ = ("key", "version")

    def __init__(self, key: bytes) -> None:
        self.key = key
        self.version = 0


class EtcdSession:
    """The guards under one lease."""

    def __init__(self, lease: HeldLease, prefix: bytes) -> None:
        self.lease = lease
        self.is_over = False
        self._prefix = prefix
        self._numbers = count(1)
        self._free: list[TransactionGuard] = []

    def end(self) -> None:
        """Mark the session as over, because its lease ended. The next transaction begins another one."""
        self.is_over = True

    def take(self) -> TransactionGuard:
        """Take a free guard. Do not give it back if the outcome of its transaction is unknown."""
        if self._free:
            return self._free.pop()
        return TransactionGuard(b"%s%016x/%d" % (self._prefix, self.lease.lease_id, next(self._numbers)))

    def give_back(self, guard: TransactionGuard) -> None:
        """Free a guard whose transaction took effect, and so wrote the guard once more."""
        guard.version += 1
        self._free.append(guard)


def is_read(txn: Txn) -> bool:
    """Whether a transaction changes nothing, so that it may be sent twice."""
    return all(isinstance(operation, Read) for operation in (*txn.then, *txn.else_))


def unguarded(txn: Txn, keys: KeySpace) -> TxnRequest:
    """Encode a transaction for etcd."""
    return TxnRequest(
        [keys.compare(compare) for compare in txn.compares],
        [keys.operation(operation) for operation in txn.then],
        [keys.operation(operation) for operation in txn.else_],
    )


def guarded(txn: Txn, keys: KeySpace, guard: TransactionGuard, lease: int) -> TxnRequest:
    """Encode a transaction that takes effect only if its guard has the expected version. Otherwise it reads the guard.

    etcd checks its quota only if the outer transaction can put something itself. For that reason the branch for a
    repeated transaction has a put.
    """
    inner = unguarded(txn, keys)
    inner.success.append(EtcdRequestOp(request_put=PutRequest(guard.key, THEN, lease)))
    inner.failure.append(EtcdRequestOp(request_put=PutRequest(guard.key, ELSE, lease)))
    return TxnRequest(
        [EtcdCompare(guard.key, "VERSION", "EQUAL", version=guard.version)],
        [EtcdRequestOp(request_txn=inner)],
        [
            EtcdRequestOp(request_range=RangeRequest(guard.key)),
            EtcdRequestOp(request_put=PutRequest(guard.key + b"/again", b"", lease)),
        ],
    )


def recovery_reads(operations: Sequence[Operation], keys: KeySpace, revision: int) -> TxnRequest:
    """Encode reads that restore a transaction's answers, from the revisions just before and after it.

    Raises ``MinorityPartition`` if the transaction read a range between two changes to it, since no revision shows
    that.

    For example, ``Get(a), Put(a), Delete(b)`` at revision 9 becomes: read a at 8, read a at 9, and read b at 8.
    """
    reads = []
    for index, operation in enumerate(operations):
        read = operation if isinstance(operation, Read) else Get(operation.key)
        # The answer is in the revision before the transaction if this or a later operation has destroyed it.
        is_before = isinstance(operation, Delete) or _writes_to(operations[index + 1 :], read)
        if is_before and _writes_to(operations[:index], read):
            raise MinorityPartition(
                "the request succeeded, but its result is lost because the connection to etcd broke"
            )
        reads.append(keys.read(read, revision - 1 if is_before else revision))
    return TxnRequest(success=reads)


def _writes_to(operations: Sequence[Operation], read: Read) -> bool:
    """Whether any of ``operations`` writes or deletes a key that ``read`` covers."""
    changed = [operation.key for operation in operations if isinstance(operation, Put | Delete)]
    if isinstance(read, Range):
        return any(key.startswith(read.prefix) for key in changed)
    return read.key in changed


def recovered_result(
    operations: Sequence[Operation], found: Sequence[int | ReadResult], succeeded: bool, revision: int
) -> TxnDone:
    """Convert the answers to ``recovery_reads`` into the result that the transaction had."""
    return TxnDone(succeeded, revision, tuple(map(_as_answered, operations, found, strict=False)))


def _as_answered(operation: Operation, found: int | ReadResult) -> int | ReadResult:
    """Return an operation's original answer: the keys for a read, or the key's version for a put or a delete."""
    if isinstance(operation, Read) or isinstance(found, int):
        return found
    return found.items[0].version if found.items else 0


# -- size --------------------------------------------------------------------------------------------------------------


class _EtcdSizeMeter:
    """Finds out how full etcd is. Its size comes from its status or else its metrics, and its quota from the latter."""

    def __init__(self, gateway: EtcdClient, clock: Callable[[], float]) -> None:
        self._gateway = gateway
        self._clock = clock
        # The quota is 0 until etcd has reported it.
        self._quota_bytes = 0
        self._read_quota_at = 0.0
        self._has_warned = False

    async def measure(self, budget: StoreBudget, timeout_s: float) -> StoreUsage | None:
        """Return etcd's size and limit, or None if it does not report its size. ``budget`` is only read."""
        if self._gateway.is_failing:
            return None
        status = await self._read_status(timeout_s)
        if status is None:
            self._warn_without_budget(
                budget, "its size at /v3/maintenance/status or /metrics: allow either for zmesh's user"
            )
            return None
        # The lower of the two limits applies. One that is None or 0 is not set, or not known.
        limits = budget.configured_bytes, int(USABLE_QUOTA * self._quota_bytes)
        limit_bytes = min(filter(None, limits), default=0)
        if not limit_bytes:
            self._warn_without_budget(budget, "its quota at /metrics: allow that path, or set store_limit_bytes")
        used_bytes = min(status.db_size, int(MAX_FRAGMENTATION * status.db_size_in_use))
        # Until its alarm is disarmed, etcd is full whatever its size.
        if any("NOSPACE" in error for error in status.errors):
            limit_bytes = limit_bytes or used_bytes
            used_bytes = max(used_bytes, limit_bytes)
        return StoreUsage(used_bytes, limit_bytes)

    async def _read_status(self, timeout_s: float) -> StatusResponse | None:
        """Read etcd's size, and its quota if that is due. Returns None if etcd does not report its size."""
        data = await self._gateway.ask_once("/v3/maintenance/status", timeout_s)
        status = decode(data, StatusResponse) if b"dbSizeInUse" in data else None
        if status is not None and self._clock() < self._read_quota_at:
            return status
        metrics = await self._gateway.ask_once("/metrics", timeout_s)
        self._quota_bytes = _metric(metrics, QUOTA_METRIC) or self._quota_bytes
        self._read_quota_at = self._clock() + QUOTA_INTERVAL_S
        # Some releases of etcd, such as 3.5.28 and 3.6.0 to 3.6.11, show their status only to the user root.
        if status is None and (size := _metric(metrics, SIZE_METRIC)):
            return StatusResponse(size, _metric(metrics, SIZE_IN_USE_METRIC) or size)
        return status

    def _warn_without_budget(self, budget: StoreBudget, what: str) -> None:
        """Warn once, unless an earlier measurement has succeeded, or etcd may only be down."""
        if not (self._has_warned or budget.usage.limit_bytes or self._gateway.is_failing):
            self._has_warned = True
            logger.warning("zmesh cannot warn before etcd is full, because etcd has not reported %s", what)


def _metric(metrics: bytes, name: bytes) -> int:
    """The value of a metric without labels in Prometheus's text format, or 0 if it is missing."""
    found = re.search(rb"\n%s (\d+(?:\.\d+)?(?:e\+\d+)?)$" % name, b"\n" + metrics, re.MULTILINE)
    return int(float(found[1])) if found else 0


# -- keys --------------------------------------------------------------------------------------------------------------

# One answer has at most this many keys. etcd does not limit its size, which reaches 70 MB with the largest values.
PAGE_KEYS: Final = 100
# Each target maps to its name in etcd, and to the field of ``EtcdCompare`` that takes the operand.
TARGETS: Final[Mapping[CompareTarget, tuple[str, str]]] = {
    CompareTarget.VALUE: ("VALUE", "value"),
    CompareTarget.VERSION: ("VERSION", "version"),
    CompareTarget.CREATE_REVISION: ("CREATE", "create_revision"),
    CompareTarget.MOD_REVISION: ("MOD", "mod_revision"),
    CompareTarget.LEASE: ("LEASE", "lease"),
}
RELATIONS: Final = {relation: relation.name for relation in Relation}


class KeySpace:
    """Maps the strong keys of one mesh to keys in etcd, and converts requests and answers.

    All keys are below ``zmesh/MESH-ID/``, so several meshes, and other users, can share one etcd.
    """

    def __init__(self, mesh_id: str) -> None:
        self.guards = f"zmesh/{mesh_id}/guards/".encode()
        self._keys = f"zmesh/{mesh_id}/keys/".encode()

    # -- requests ------------------------------------------------------------------------------------------------------

    def compare(self, compare: Compare) -> EtcdCompare:
        target, operand = TARGETS[compare.target]
        condition = EtcdCompare(self._full(compare.key), target, RELATIONS[compare.relation])
        setattr(condition, operand, compare.operand)
        return condition

    def operation(self, operation: Operation) -> EtcdRequestOp:
        """Encode a read or write. A write also requests the old value, because its version gives the new version."""
        if isinstance(operation, Put):
            put = PutRequest(self._full(operation.key), operation.value, operation.lease, prev_kv=True)
            return EtcdRequestOp(request_put=put)
        if isinstance(operation, Delete):
            prev_kv = not owner_of(operation.key)  # Nobody needs the version of a chunk, and its value is large.
            return EtcdRequestOp(request_delete_range=DeleteRangeRequest(self._full(operation.key), prev_kv=prev_kv))
        return self.read(operation)

    def read(self, read: Read, revision: int = 0) -> EtcdRequestOp:
        """Encode a read of the present state, or of an earlier revision."""
        if isinstance(read, Get):
            return EtcdRequestOp(request_range=RangeRequest(self._full(read.key), revision=revision))
        first, end = self.span(read)
        if read.after:
            first = max(first, self._full(read.after) + b"\0")
        request = RangeRequest(first, end, limit=min(read.limit, PAGE_KEYS), revision=revision)
        if isinstance(read, AgeRange):
            request.limit = read.count
            request.sort_order = "DESCEND" if read.created_by else "ASCEND"
            request.sort_target = "CREATE"
            request.max_create_revision = read.created_by
        return EtcdRequestOp(request_range=request)

    def span(self, read: Read) -> tuple[bytes, bytes]:
        """The first key of a range, and the key after its last. For a single key, the second is empty."""
        if isinstance(read, Get):
            return self._full(read.key), b""
        first = self._full(read.prefix)
        return first, end_of(first)

    def _full(self, key: str) -> bytes:
        return self._keys + key.encode()

    # -- answers -------------------------------------------------------------------------------------------------------

    def answers(self, answers: Sequence[EtcdResponseOp]) -> tuple[int | ReadResult, ...]:
        """Decode the answers to the operations of a transaction."""
        return tuple(map(self._answer, answers))

    def _answer(self, answer: EtcdResponseOp) -> int | ReadResult:
        if answer.response_put is not None:
            before = answer.response_put.prev_kv
            return 1 if before is None else before.version + 1
        if answer.response_delete_range is not None:
            # The list has one item, or none if the key was absent.
            return sum(item.version for item in answer.response_delete_range.prev_kvs)
        found = answer.response_range or RangeResponse()
        return ReadResult(tuple(map(self.item, found.kvs)), found.more)

    def item(self, item: EtcdKeyValue) -> KeyValue:
        """Convert a key and its value to the form of the Raft store. Version 0 means that the key was deleted."""
        key = item.key.removeprefix(self._keys).decode(errors="replace")
        return KeyValue(key, item.value, item.create_revision, item.mod_revision, item.version, item.lease)
