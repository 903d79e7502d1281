"""``StrongClient``, through which a node uses the Raft store: transactions, reads, leases and operators' commands.

A *member* is a replica of the store. The store is *absent* while it is known to be unavailable, and calls then fail at
once. A busy leader may *defer* a large result: it answers only with the size, and the client asks again when it has
room for that many bytes.

A *session* here is a lease under which this node numbers its commands. It is unrelated to the sessions of links.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Final

from msgspec.structs import replace

from zmesh.base.config import nearest
from zmesh.base.incidents import IncidentLog
from zmesh.base.limits import DefaultTimeout
from zmesh.base.process.tasks import sliding_timeout
from zmesh.errors import LeaseGone, MinorityPartition, NetworkError, Refused, UsageError
from zmesh.security.policy.enforcer import machine_of
from zmesh.state.flow_control import LARGE_BYTES, ByteWindow
from zmesh.state.protocol.kv_codec import (
    DEFERRED,
    MAX_COMMANDS,
    DescribeGroup,
    GroupAction,
    GroupDescription,
    LeasesRenewed,
    ManageGroup,
    RenewLeases,
    SubmitCommands,
    SubmitReads,
    decode_result,
    encode_command,
)
from zmesh.state.protocol.kv_store import (
    WINDOW,
    CommandRefusalReason,
    CommandRefused,
    Delete,
    GrantLease,
    KeyValue,
    LeaseGranted,
    Put,
    Range,
    Read,
    Result,
    RevokeLease,
    SessionCommand,
    Txn,
    TxnDone,
)
from zmesh.state.protocol.lease_clocks import HeldLease
from zmesh.state.strong.availability import QuorumMonitor
from zmesh.state.strong.client.requests import (
    ELECTION_S,
    OUTCOME_UNKNOWN,
    GroupRequest,
    GroupRequests,
    MemberRequest,
    RequestDeadline,
    Submit,
    unavailable,
)
from zmesh.state.strong.client.watches import Check, WatchClient, nothing_refused
from zmesh.state.strong.store import REFUSED_RETRY, StrongMember, StrongStatus, StrongStore, unexpected
from zmesh.state.strong.voters import (
    ADDED,
    CHOICE_PREFIX,
    REMOVED,
    VOTERS_PREFIX,
    AvailableNode,
    VoterRecords,
    refusal_of,
)

# A command is retried after this long if the store says that its session has too many unanswered ones.
SESSION_RETRY_S: Final = 0.01
# A full session is checked at this interval, until its oldest command is answered.
FULL_SESSION_S: Final = 0.05
# This many commands may run at once. The store remembers the results of somewhat more.
IN_FLIGHT: Final = 1000
# At most this many callers may be joining the queues of locks at once. Without a limit, a burst of callers would fill
# all ``IN_FLIGHT`` slots, and the commands that release locks would wait behind them. Meanwhile, the node would have to
# renew and poll all their leases.
LOCK_QUEUE_SLOTS: Final = 128
STATUS_RETRY_S: Final = 0.05
# A default timeout is extended by at most this much while the store is starting.
STARTUP_S: Final = 25.0


class StrongClient(StrongStore):
    """The ``StrongStore`` in the mesh's own Raft group.

    Every node has a client, whether or not it is a member. ``GroupRequests`` finds the leader and retries, so a command
    may reach the log twice. The client therefore numbers its commands in a session, and the store executes each number
    once. ``WatchClient`` keeps watches running when their member is lost.
    """

    applies_policy = True

    def __init__(
        self,
        clock: Callable[[], float],
        requests: GroupRequests,
        watches: WatchClient,
        exists: Callable[[], bool],
        quorum_monitor: QuorumMonitor,
        candidates: Callable[[], Sequence[AvailableNode]],
        check: Check = nothing_refused,
        least_wait_s: float = 0.0,
        incidents: IncidentLog | None = None,
        host_of: Callable[[str], str] = lambda member: member,
        mesh_id: str = "",
    ) -> None:
        """Create a client without a session.

        Args:
            exists: Returns whether any node runs a replica.
            quorum_monitor: Tracks whether a majority of the voters is up, and explains it if not.
            candidates: Returns the nodes to which an operator may give a vote.
            check: Raises ``Refused`` if the mesh's policy does not allow this node a transaction.
            least_wait_s: A lower bound for internal timeouts, for slow networks.
            host_of: Returns the node that runs a member's replica.
        """
        super().__init__(clock, incidents, mesh_id)
        self._check = check
        # This event is set, and replaced by a new one, whenever a policy or a role changes.
        self._rights_changed = asyncio.Event()
        self._exists = exists
        self._host_of = host_of
        self._quorum_monitor = quorum_monitor
        self._candidates = candidates
        self._least_wait_s = least_wait_s
        self._requests = requests
        self._timeouts = requests.timeouts
        self._watches = watches
        self._session: _Session | None = None
        self._session_lock = asyncio.Lock()
        # A command holds one of the ``IN_FLIGHT`` slots while it runs. The slots are counted by hand, because
        # ``asyncio.Semaphore`` would cost a tenth of a write's CPU time.
        self._free_slots = IN_FLIGHT
        self._slot_waiters: deque[asyncio.Future[None]] = deque()
        # This counts the calls that wait for a slot, or have just got one. No later call may overtake them.
        self._queued_calls = 0
        self._lock_queue_slots = asyncio.Semaphore(LOCK_QUEUE_SLOTS)
        # These windows limit the bytes of large commands and of deferred results that are in flight.
        self._uploads = ByteWindow()
        self._downloads = ByteWindow()

    @property
    def exists(self) -> bool:
        """Whether a node runs a replica, or the store is starting."""
        return self._exists() or self._quorum_monitor.is_starting

    @property
    def absence(self) -> str:
        """Why the store is known to be unavailable, or "" if it is not."""
        return self._quorum_monitor.absence

    def suspend(self, reason: str) -> None:
        self._quorum_monitor.suspension = reason
        super().suspend(reason)

    @property
    def has_enough_voters(self) -> bool:
        return self._quorum_monitor.is_majority_running

    def is_on_voting_machine(self, node_id: str) -> bool:
        hosts = map(self._host_of, self._quorum_monitor.possible_voters())
        return machine_of(node_id) in map(machine_of, hosts)

    async def _raise_if_still_absent(self) -> None:
        """Raise ``MinorityPartition``, unless the store is back after one iteration of the event loop."""
        self._requests.check_open()
        # Listing the members also requests the creation of a store if there is none. An operator may have allowed a new
        # store when restoring the root CA key.
        self._requests.members()
        # A program that retries in a loop must give the node a chance to find the store.
        await asyncio.sleep(0)
        if absence := self.absence:
            raise unavailable(absence)

    def _deadline(self, timeout_s: float) -> RequestDeadline:
        """The deadline of a call. A timeout that the user has chosen is never extended.

        A default timeout allows for what a first call may have to wait for: creating the store takes about 40 fsyncs,
        its replica may then move to another process, and a new node behind a NAT must first get its relays.
        """
        if not isinstance(timeout_s, DefaultTimeout):
            return self._timeouts.deadline(timeout_s)
        extended_s: float = timeout_s
        # A new store's first election and writes can be as slow as its creation.
        if self._quorum_monitor.is_to_be_created:
            extended_s = max(extended_s, self._least_wait_s)
        return self._timeouts.deadline(extended_s + self._quorum_monitor.relay_setup_s(), STARTUP_S)

    async def close(self, error: NetworkError) -> None:
        self._requests.close(error)
        self._watches.close(error)
        await self.held_leases.close()

    # -- transactions and reads ----------------------------------------------------------------------------------------

    async def transact(self, txn: Txn, timeout_s: float) -> TxnDone:
        self._check(txn)
        if self._quorum_monitor.absence:
            await self._raise_if_still_absent()
        result = await self.execute(txn, timeout_s)
        if isinstance(result, TxnDone):
            return result
        if result == CommandRefused(CommandRefusalReason.NO_LEASE):
            raise LeaseGone
        raise unexpected(result)

    async def read(self, reads: tuple[Read, ...], timeout_s: float) -> TxnDone:
        txn = Txn((), reads)
        self._check(txn)
        if self._quorum_monitor.absence:
            await self._raise_if_still_absent()
        deadline = self._deadline(timeout_s)
        request = self._requests.submit(SubmitReads, encode_command(txn), deadline)
        data = await request.future
        if data.startswith(DEFERRED):
            data = await self._fetch_deferred(SubmitReads, request, deadline)
        result = decode_result(data)
        if isinstance(result, TxnDone):
            return result
        raise unexpected(result)

    def execute(self, command: Txn | GrantLease | RevokeLease, timeout_s: float) -> Awaitable[Result]:
        """Carry out a command exactly once, even if it is sent several times, and to several leaders.

        The command has a number in this node's session, by which the store recognises a repetition.
        """
        deadline = self._deadline(timeout_s)
        size = _upload_bytes(command)
        if size <= LARGE_BYTES:
            return self._execute_in_session(command, deadline)
        return self._execute_large(command, size, deadline)

    async def _execute_large(
        self, command: Txn | GrantLease | RevokeLease, size: int, deadline: RequestDeadline
    ) -> Result:
        async with self._reserve(self._uploads, size, deadline):
            return await self._execute_in_session(command, deadline)

    async def _execute_in_session(self, command: Txn | GrantLease | RevokeLease, deadline: RequestDeadline) -> Result:
        """Number a command in this node's session, send it, and return its result. Opens a session if needed.

        ``GroupRequests`` resends a command under the same number, which is always safe. This loop retries it under a
        new number, which is safe only if the store has refused its only copy. For example, a first copy is applied but
        its answer is lost, the session expires, and a second copy is refused. A new number would then apply it twice.
        """
        if self._free_slots and not self._queued_calls:
            self._free_slots -= 1
        else:
            await self._wait_for_slot(deadline)
        try:
            while True:
                session = self._session
                if session is None or session.is_over:
                    session = await self._open_session(deadline)
                # Once the deadline has passed, ``submit`` below produces the timeout's error.
                if session.is_full and self._timeouts.remaining_s(deadline) > 0:
                    await asyncio.sleep(FULL_SESSION_S)
                    continue

                numbered = session.begin(command)
                try:
                    request = self._requests.submit(SubmitCommands, encode_command(numbered), deadline)
                    try:
                        data = await request.future
                    except NetworkError, asyncio.CancelledError:
                        self._abandon(command, request)
                        raise
                    if data.startswith(DEFERRED):
                        data = await self._fetch_deferred(SubmitCommands, request, deadline)
                finally:
                    del session.open[numbered.sequence]
                result = decode_result(data)
                if not isinstance(result, CommandRefused) or result.reason is CommandRefusalReason.NO_LEASE:
                    return result

                # The store has refused the command because of its session.
                if result.reason is CommandRefusalReason.TOO_MANY_UNANSWERED and request.times_sent == 1:
                    # Wait until an earlier command is answered.
                    await asyncio.sleep(SESSION_RETRY_S)
                    continue
                session.end()
                if request.times_sent > 1:
                    raise MinorityPartition(
                        "this node was disconnected for too long: the write may or may not have taken effect"
                    )
                # The only copy was refused, so it is safe to try again in a new session.
        finally:
            self._release_slot()

    def _abandon(self, command: Txn | GrantLease | RevokeLease, request: GroupRequest) -> None:
        # A late revocation is still welcome, because it frees a lock before its lease ends.
        if isinstance(command, Txn):
            self._requests.withdraw(request)

    async def _wait_for_slot(self, deadline: RequestDeadline) -> None:
        """Take a slot, in the order of the calls.

        A slot can be free although calls are queued. Say that A waits, and two commands finish: one slot goes to A, and
        the other is free. If B took that before A's task has resumed, B's command would be numbered ahead of A's.
        """
        loop = asyncio.get_running_loop()
        granted: asyncio.Future[None] = loop.create_future()
        self._slot_waiters.append(granted)
        self._queued_calls += 1
        if self._free_slots:
            # Earlier calls have yet to resume. Passing the free slot through the queue keeps this call behind them.
            self._free_slots -= 1
            loop.call_soon(self._release_slot)
        try:
            await self._wait_within(deadline, granted)
        except BaseException:
            # The call may have been cancelled just after it got a slot.
            granted.cancel()
            if not granted.cancelled():
                self._release_slot()
            raise
        finally:
            self._queued_calls -= 1

    def _release_slot(self) -> None:
        """Pass a slot to the call that has waited longest."""
        while self._slot_waiters:
            granted = self._slot_waiters.popleft()
            if not granted.done():
                granted.set_result(None)
                return
        self._free_slots += 1

    async def _wait_within(self, deadline: RequestDeadline, admission: Awaitable[object]) -> None:
        """Wait no longer than this call may, since the calls ahead of it may have longer timeouts."""
        try:
            async with sliding_timeout(partial(self._timeouts.longest_wait_s, deadline)):
                await admission
        except TimeoutError:
            raise self._requests.timeout_error(may_have_arrived=self._exists()) from None

    async def _fetch_deferred(self, kind: Submit, request: GroupRequest, deadline: RequestDeadline) -> bytes:
        """Repeat a request whose result was deferred, as soon as there is room for the result.

        The repetition is added to ``request.times_sent``, because it is a further copy of the same command.
        """
        deferred = request.future.result()
        size_digits = deferred.removeprefix(DEFERRED)
        if not size_digits.isdigit():
            return deferred  # The caller cannot decode this, and reports the violation.
        try:
            async with self._reserve(self._downloads, int(size_digits), deadline):
                fetch = self._requests.submit(kind, request.data, deadline, has_large_result=True)
                data = await fetch.future
        except MinorityPartition as error:
            if kind is SubmitReads or OUTCOME_UNKNOWN in str(error):
                raise
            # The error says that nothing was changed, which is true only of the repetition.
            raise self._requests.timeout_error(may_have_arrived=True) from None
        request.times_sent += fetch.times_sent
        return data

    @asynccontextmanager
    async def _reserve(self, window: ByteWindow, size: int, deadline: RequestDeadline) -> AsyncIterator[None]:
        try:
            async with window.reserve(size, partial(self._timeouts.remaining_s, deadline)):
                yield
        except TimeoutError:
            raise self._requests.timeout_error(may_have_arrived=self._exists()) from None

    async def _open_session(self, deadline: RequestDeadline) -> _Session:
        if self._session_lock.locked():
            await self._wait_within(deadline, self._session_lock.acquire())
        else:
            await self._session_lock.acquire()
        try:
            session = self._session
            if session is None or session.is_over:
                lease = await self._request_lease(self._timeouts.session_s, deadline)
                session = _Session(lease)
                self._session = session
                self.held_leases.hold(lease, session.end)
            return session
        finally:
            self._session_lock.release()

    async def _request_lease(self, ttl_s: float, deadline: RequestDeadline) -> HeldLease:
        """Get a lease outside of a session. If the command takes effect twice, the unused lease expires."""
        if self.absence:
            await self._raise_if_still_absent()
        asked_at = self.clock()
        request = self._requests.submit(SubmitCommands, encode_command(GrantLease(int(ttl_s * 1000))), deadline)
        result = decode_result(await request.future)
        if isinstance(result, LeaseGranted):
            return HeldLease(result.lease, ttl_s, asked_at)
        raise unexpected(result)

    # -- leases --------------------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def lock_queue_slot(self, timeout_s: float) -> AsyncIterator[None]:
        """Limit how many callers join the queues of locks. Each gets its lease and writes its key in this block."""
        if self._lock_queue_slots.locked():
            await self._wait_within(self._deadline(timeout_s), self._lock_queue_slots.acquire())
        else:
            await self._lock_queue_slots.acquire()
        try:
            yield
        finally:
            self._lock_queue_slots.release()

    async def grant(self, ttl_s: float, timeout_s: float, lost: Callable[[], None]) -> HeldLease:
        """Get a lease, and renew it until ``revoke``. ``lost`` is called when it can no longer be relied on."""
        deadline = self._deadline(timeout_s)
        previous_wait_at = self._timeouts.waited_for_startup_at
        lease = await self._request_lease(ttl_s, deadline)
        has_waited_for_startup = self._timeouts.waited_for_startup_at != previous_wait_at
        if has_waited_for_startup and self.clock() >= lease.renew_at:
            # The wait for the store has used up much of the first lease.
            lease = await self._request_lease(ttl_s, deadline)
        self.held_leases.hold(lease, lost)
        return lease

    async def renew(self, leases: list[int], timeout_s: float) -> list[int]:
        """Renew leases, and return those that are still valid."""
        if len(leases) > MAX_COMMANDS:
            first, rest = await asyncio.gather(
                self.renew(leases[:MAX_COMMANDS], timeout_s), self.renew(leases[MAX_COMMANDS:], timeout_s)
            )
            return first + rest
        answer = await self._requests.ask(lambda request_id: RenewLeases(request_id, leases), timeout_s)
        self.held_leases.record_outage(self._requests.outage_seen_at)
        if isinstance(answer, LeasesRenewed):
            return answer.leases
        raise MinorityPartition("the Raft store has no leader")

    async def revoke(self, lease: int, timeout_s: float) -> None:
        self.held_leases.stop_renewing(lease)
        if self.absence:
            await self._raise_if_still_absent()
        await self.execute(RevokeLease(lease), timeout_s)

    # -- watches -------------------------------------------------------------------------------------------------------

    def watch(self, watched: Read, since: int) -> AsyncGenerator[list[KeyValue]]:
        return self._watches.watch(watched, since)

    def watch_promptly(self, prefix: str, since: int) -> AsyncGenerator[list[KeyValue]]:
        """Watch a prefix with the lowest latency, by preferring the leader to other members."""
        return self._watches.watch(Range(prefix), since, prefers_leader=True)

    def rights_changed(self) -> None:
        """Continue the watches that have paused, and the calls that wait after a refusal."""
        self._watches.rights_changed()
        changed = self._rights_changed
        self._rights_changed = asyncio.Event()
        changed.set()

    def why_denied(self, key: str) -> str:
        """Why the policy forbids this node to write a key, or "" if it does not."""
        try:
            self._check(Txn((), (Put(key, b""),)))
        except Refused as refusal:
            return str(refusal)
        return ""

    async def wait_after_refusal(self, last_s: float) -> float:
        """Back off after a refusal. A new policy or role ends the wait early, but a new capability does not."""
        wait_s = REFUSED_RETRY.longer(last_s)
        try:
            async with asyncio.timeout(wait_s):
                await self._rights_changed.wait()
        except TimeoutError:
            return wait_s
        return 0.0

    def watch_pausable(self, watched: Read, since: int) -> AsyncGenerator[list[KeyValue]]:
        """Like ``watch``, but once it has begun, it pauses while the policy forbids it."""
        return self._watches.watch(watched, since, may_pause=True)

    # -- for operators -------------------------------------------------------------------------------------------------

    async def status(self, timeout_s: float) -> StrongStatus:
        """The state of the group as its leader reports it or, without a leader, the member with the latest term."""
        self._requests.check_open()
        if not await self._find_store(timeout_s):
            return StrongStatus()
        found = await _poll(
            self._statuses_of_members,
            until=lambda statuses: any(status.role == "leader" for status in statuses),
            timeout_s=min(timeout_s, max(ELECTION_S, self._least_wait_s)),
        )
        if not found:
            silent = ", ".join(self._quorum_monitor.members_up())
            raise MinorityPartition(self.absence or f"no member of the Raft store responded in time: check {silent}")
        return max(found, key=lambda status: (status.role == "leader", status.term, status.commit_index))

    async def _statuses_of_members(self) -> list[StrongStatus]:
        answers = await asyncio.gather(*map(self._status_of, self._requests.members()))
        return [answer for answer in answers if answer is not None]

    async def _find_store(self, timeout_s: float) -> bool:
        """Whether there is a store. Raises ``MinorityPartition`` if there is one, and no member is up.

        It does not call ``GroupRequests.members``, which would create the store.
        """
        quorum_monitor = self._quorum_monitor
        # If this node has heard of no member, the oldest nodes may remember a store that is down.
        if not self._exists() and not quorum_monitor.voters_or_members:
            await asyncio.gather(*map(self._status_of, quorum_monitor.nodes_to_ask_about_store()))

        async def is_decided() -> bool:
            """Whether the store is running, was never created, or is known to be down."""
            if self._exists() or not quorum_monitor.voters_or_members:
                return True
            return bool(self.absence or quorum_monitor.missing())

        await _poll(is_decided, timeout_s=timeout_s)
        if not self._exists() and quorum_monitor.voters_or_members:
            raise MinorityPartition(self.absence or quorum_monitor.explain())
        return self._exists()

    async def report(self, timeout_s: float) -> StrongStatus:
        """Check that the store works, and return its ``status`` with the operator's choices of voters."""
        status = await self.status(timeout_s)
        if not status.voters:
            return status
        if not status.leader:
            # Tell the monitor who the voters are, so that it can name those that are down.
            self._quorum_monitor.record_reported_voters(status.node_id, [voter.node_id for voter in status.voters])
            return replace(status, absence=self._quorum_monitor.explain())
        # This read also proves that the store works. A leader that was cut off may not have noticed that yet.
        try:
            items, _ = await self.items(VOTERS_PREFIX, timeout_s)
        except MinorityPartition as error:
            return replace(status, absence=self.absence or str(error))
        choices = VoterRecords.of(items).choices
        added = tuple(name for name, vote in choices.items() if vote)
        removed = tuple(name for name, vote in choices.items() if not vote)
        # The keys that record the voters are internal, and are left out of the count.
        return replace(status, keys=max(0, status.keys - len(items)), added=added, removed=removed)

    async def set_voter(self, name: str, vote: bool | None, timeout_s: float) -> StrongStatus:
        """Store an operator's choice for a node, and wait until the leader has applied it. None deletes the choice."""
        status = await self._status_of_existing_store(timeout_s)
        key = f"{CHOICE_PREFIX}{name}"
        choice: Delete | Put = Delete(key)
        if vote is not None:
            choice = Put(key, ADDED if vote else REMOVED)
        self._check(Txn((), (choice,)))
        items, _ = await self.items(VOTERS_PREFIX, timeout_s)
        voter_records = VoterRecords.of(items)
        self._validate_choice(name, vote, status, voter_records)
        await self.transact(Txn((), (choice,)), timeout_s)
        if vote is None:
            return await self.report(timeout_s)
        updated_records = voter_records._replace(choices={**voter_records.choices, name: vote})

        async def is_done() -> bool:
            current = await self.status(timeout_s)
            voters = [voter.node_id for voter in current.voters]
            if current.role != "leader":
                return False
            if vote:
                return name in voters
            return not any(map(updated_records.is_removed, voters))

        if not await _poll(is_done, timeout_s=timeout_s):
            raise NetworkError(
                f"the voter setting for {name} is stored, but the voters did not change within {timeout_s:g} s: a "
                "node may still be catching up; see 'zmesh raft status'"
            )
        return await self.report(timeout_s)

    def _validate_choice(self, name: str, vote: bool | None, status: StrongStatus, voter_records: VoterRecords) -> None:
        """Raise ``UsageError`` if an operator's choice names an unknown node, or is not safe."""
        nodes = self._candidates()
        names = [node.name for node in nodes] + [member.node_id for member in (*status.voters, *status.learners)]
        names += [*voter_records.past_voters, *voter_records.choices]
        machines = [known.partition("/")[0] for known in names]
        is_known = name in names or name in machines
        if not vote and not is_known:
            raise UsageError(
                f"there is no node {name!r} that can hold a replica of the Raft "
                f"store{nearest(name, dict.fromkeys(names))}"
            )
        if refusal := refusal_of(name, vote, nodes, voter_records):
            raise UsageError(f"the voters were not changed: {refusal}")

    async def snapshot(self, timeout_s: float) -> StrongStatus:
        """Make all members write a snapshot of everything committed until now, and truncate their logs."""
        clock = asyncio.get_running_loop().time
        deadline = clock() + timeout_s
        before = await self._status_of_existing_store(timeout_s)
        names = [member.node_id for member in (*before.voters, *before.learners)]
        pending = dict.fromkeys(names)

        async def request_snapshots() -> bool:
            """Ask the members that still lack the snapshot. Returns whether all have it."""
            answers = await asyncio.gather(*(self._status_of(self._host_of(name)) for name in pending))
            for name, status in zip(list(pending), answers, strict=True):
                if status is not None and status.snapshot_index >= before.commit_index:
                    del pending[name]
            hosts = map(self._host_of, pending)
            questions = [
                self._ask(host, lambda request_id: ManageGroup(request_id, GroupAction.SNAPSHOT)) for host in hosts
            ]
            # A member that is already writing a snapshot continues it.
            await asyncio.gather(*questions)
            return not pending

        if not await _poll(request_snapshots, timeout_s=deadline - clock()):
            raise NetworkError(
                f"{', '.join(pending)} did not take a snapshot within {timeout_s:g} s; the other members did"
            )
        return await self.report(timeout_s)

    async def transfer(self, to: str, timeout_s: float) -> StrongStatus:
        """Make this voter the leader, or for "" the one that has most of the log."""
        before = await self._status_of_existing_store(timeout_s)
        successor = to or _best_successor(before)
        if successor not in [member.node_id for member in before.voters]:
            names = ", ".join(member.node_id for member in before.voters)
            raise UsageError(f"{successor!r} is not a Raft voter, so it cannot become the leader (voters: {names})")
        if not before.leader:
            raise MinorityPartition(self._quorum_monitor.explain())
        if successor != before.leader:
            host = self._host_of(before.leader)
            await self._ask(host, lambda request_id: ManageGroup(request_id, GroupAction.TRANSFER, successor))
        current = await _poll(
            partial(self.status, timeout_s),
            until=lambda status: status.leader == successor,
            timeout_s=min(timeout_s, max(ELECTION_S, self._least_wait_s)),
        )
        if current.leader != successor:
            raise NetworkError(
                f"{successor} did not become the leader (leader: {current.leader or 'none'}): check {successor}, and "
                "try again"
            )
        return await self.report(timeout_s)

    async def _status_of_existing_store(self, timeout_s: float) -> StrongStatus:
        status = await self.status(timeout_s)
        if not status.voters:
            raise UsageError(
                "this mesh has no Raft store yet: it is created when a job, strong key, lock or election is first used"
            )
        return status

    async def _status_of(self, node_id: str) -> StrongStatus | None:
        description = await self._ask(node_id, DescribeGroup)
        return None if description is None else _status(node_id, description)

    async def _ask(self, node_id: str, make: Callable[[int], MemberRequest]) -> GroupDescription | None:
        """Send a node ``make(request_id)``. Returns None without an answer."""
        try:
            answer = await self._requests.ask(make, max(self._timeouts.attempt_s, self._least_wait_s), node_id)
        except MinorityPartition:
            return None
        return answer if isinstance(answer, GroupDescription) else None


class _Session:
    """A lease that numbers commands, so that a command takes effect once even if it is sent twice."""

    def __init__(self, lease: HeldLease) -> None:
        self.lease = lease
        self.is_over = False
        # These are the numbers of the unanswered commands, in order.
        self.open: dict[int, None] = {}
        self.next = 1

    @property
    def is_full(self) -> bool:
        """Whether so many commands have overtaken a slow one that the store would refuse the next."""
        oldest_unanswered = next(iter(self.open), self.next)
        return self.next - oldest_unanswered >= WINDOW

    def begin(self, command: Txn | GrantLease | RevokeLease) -> SessionCommand:
        """Give a command the next number. The caller removes it from ``open`` once it no longer awaits the answer."""
        number = self.next
        self.next += 1
        self.open[number] = None
        oldest_unanswered = next(iter(self.open))
        return SessionCommand(self.lease.lease_id, number, oldest_unanswered, command)

    def end(self) -> None:
        """Mark the session as over, because its lease ended. The next command begins another one."""
        self.is_over = True


def _upload_bytes(command: Txn | GrantLease | RevokeLease) -> int:
    size = 0
    if isinstance(command, Txn):
        for operation in (*command.then, *command.else_):
            if isinstance(operation, Put):
                size += len(operation.value)
    return size


def _status(node_id: str, description: GroupDescription) -> StrongStatus:
    leads = description.role == "leader"
    members = {
        member.name: StrongMember(
            node_id=member.name,
            match_index=description.last_index if leads and member.name == description.leader else member.match,
            silent_s=member.heard_s,
        )
        for member in description.members
    }
    return StrongStatus(
        node_id=description.leader if leads else node_id,
        role=description.role,
        term=description.term,
        leader=description.leader,
        voters=tuple(members[member.name] for member in description.members if member.is_voter),
        learners=tuple(members[member.name] for member in description.members if not member.is_voter),
        first_index=description.first_index,
        last_index=description.last_index,
        commit_index=description.commit,
        snapshot_index=description.snapshot_index,
        revision=description.revision,
        keys=description.keys,
    )


def _best_successor(status: StrongStatus) -> str:
    others = [member for member in status.voters if member.node_id != status.leader]
    if not others:
        raise UsageError("the Raft store has only one voter: start more nodes, which become voters automatically")
    return max(others, key=lambda member: (member.match_index, -member.silent_s)).node_id


async def _poll[T](fetch: Callable[[], Awaitable[T]], *, timeout_s: float, until: Callable[[T], bool] = bool) -> T:
    """Repeat ``fetch`` until its result is accepted or the time is up. Returns the last result in either case."""
    clock = asyncio.get_running_loop().time
    deadline = clock() + timeout_s
    while True:
        result = await fetch()
        if until(result) or clock() >= deadline:
            return result
        await asyncio.sleep(STATUS_RETRY_S)
