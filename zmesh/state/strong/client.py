"""The client of the strong store: sends commands, reads, leases and watches to the members of its Raft group."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, nullcontext
from functools import partial
from itertools import count
from typing import Final, NamedTuple

from msgspec.structs import replace

from zmesh.base.backoff import Backoff
from zmesh.base.config import nearest
from zmesh.base.incidents import IncidentLog
from zmesh.base.limits import DefaultTimeout
from zmesh.base.process.loop import LoopThread
from zmesh.base.process.tasks import sliding_timeout
from zmesh.errors import LeaseGone, MinorityPartition, NetworkError, Refused, UsageError
from zmesh.security.policy.enforcer import PausedWatches
from zmesh.state.api.timeouts import TIMEOUT_S
from zmesh.state.flow_control import LARGE_BYTES, ByteWindow
from zmesh.state.protocol.kv_codec import (
    ASKS_PROGRESS,
    DEFERRED,
    MAY_DEFER,
    TRANSFERRING,
    WRITE_FAILED,
    CancelWatch,
    CommandResults,
    DescribeGroup,
    GroupAction,
    GroupDescription,
    KeyEvents,
    LeasesRenewed,
    ManageGroup,
    NotLeader,
    RenewLeases,
    StrongMessage,
    StrongRefused,
    SubmitCommands,
    SubmitReads,
    WatchBroken,
    WatchKeys,
    decode_result,
    encode_command,
)
from zmesh.state.protocol.kv_store import (
    CommandRefusalReason,
    CommandRefused,
    Delete,
    GrantLease,
    HeldLease,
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
from zmesh.state.strong.availability import NO_REPLICA, QuorumMonitor, explain_missing
from zmesh.state.strong.store import REFUSED_RETRY, ChangesGone, StrongMember, StrongStatus, StrongStore, unexpected
from zmesh.state.strong.voters import ADDED, CHOICE_PREFIX, REMOVED, VOTERS_PREFIX, AvailableNode, VoterPlan, refusal_of

SESSION_S: Final = 30.0  # how long the store keeps the session of a node that no longer renews it
SESSION_RETRY_S: Final = 0.01
IN_FLIGHT: Final = 1000  # running commands of one session; the store remembers the results of somewhat more
ROUND_TRIPS: Final = 4  # that a default timeout allows for on a slow store: a redirect, a session, and a margin
ELECTION_S: Final = 3.0  # how long to wait for a leader before the operation fails; most elections are shorter
STATUS_RETRY_S: Final = 0.05
STARTUP_S: Final = 25.0  # the most that is added to a default timeout while the store is starting


Check = Callable[[Txn], None]


def nothing_refused(_txn: Txn) -> None:
    """The ``Check`` of a mesh without a policy."""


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
        host_of: Callable[[str], str] = str,
    ) -> None:
        """``check`` raises ``Refused`` if the mesh's policy does not allow this node the transaction.

        ``host_of`` returns the node that runs a member's replica.
        """
        super().__init__(clock, incidents)
        self._check = check
        self._new_rights = asyncio.Event()  # set and replaced when a policy or a role changes
        self._exists = exists
        self._host_of = host_of
        self._quorum_monitor = quorum_monitor
        self._candidates = candidates
        self._least_wait_s = least_wait_s
        self._requests = requests
        self._watches = watches
        self._session: _Session | None = None
        self._opening = asyncio.Lock()
        self._slots = asyncio.Semaphore(IN_FLIGHT)
        self._uploads = ByteWindow()
        self._downloads = ByteWindow()

    @property
    def exists(self) -> bool:
        return self._exists() or self._quorum_monitor.is_starting

    @property
    def absence(self) -> str:
        return self._quorum_monitor.absence

    async def _fail_for_absence(self) -> None:
        """Raises ``MinorityPartition``, unless the store is back after one tick of the loop."""
        self._requests.check_open()
        self._requests.members()  # asks for a new store, which the owner of a restored authority may have allowed
        await asyncio.sleep(0)  # a program that tries again in a loop must let the node find the store
        if absence := self.absence:
            raise MinorityPartition(f"{absence}; nothing was changed")

    def _deadline(self, timeout_s: float) -> Deadline:
        """The deadline of a call. A timeout that the user has chosen is never extended.

        A default timeout allows for what a first call may have to wait for: creating the store takes about 40 fsyncs,
        its replica may then move to another process, and a new node behind a NAT must first get its relays. It also
        grows with the store's latency, or an overloaded store would only do work whose callers have given up.
        """
        if not isinstance(timeout_s, DefaultTimeout):
            return self._requests.deadline(timeout_s)
        timeout_s = max(timeout_s, ROUND_TRIPS * self._requests.latency_s)
        if self._quorum_monitor.is_to_be_created:  # its first election and writes can be as slow as its creation
            timeout_s = max(timeout_s, self._least_wait_s)
        return self._requests.deadline(timeout_s + self._quorum_monitor.relay_setup_s(), STARTUP_S)

    # -- transactions and reads ----------------------------------------------------------------------------------------

    async def transact(self, txn: Txn, timeout_s: float) -> TxnDone:
        self._check(txn)
        result = await self.execute(txn, timeout_s)
        if isinstance(result, TxnDone):
            return result
        if result == CommandRefused(CommandRefusalReason.NO_LEASE):
            raise LeaseGone
        raise unexpected(result)

    async def read(self, reads: tuple[Read, ...], timeout_s: float) -> TxnDone:
        txn = Txn((), reads)
        self._check(txn)
        if self.absence:
            await self._fail_for_absence()
        result, _ = await self._request(SubmitReads, encode_command(txn), self._deadline(timeout_s))
        if isinstance(result, TxnDone):
            return result
        raise unexpected(result)

    async def execute(self, command: Txn | GrantLease | RevokeLease, timeout_s: float) -> Result:
        """Carry out a command exactly once, even if it is sent several times, and to several leaders.

        The command has a number in this node's session, by which the store recognises a repetition.
        """
        if self.absence:
            await self._fail_for_absence()
        deadline = self._deadline(timeout_s)
        operations = (*command.then, *command.else_) if isinstance(command, Txn) else ()
        size = sum([len(each.value) for each in operations if isinstance(each, Put)])
        async with self._reserve(self._uploads, size, deadline) if size > LARGE_BYTES else nullcontext(), self._slots:
            while True:
                session = await self._open_session(deadline)
                result, sent = await self._execute_in(session, command, deadline)
                if not isinstance(result, CommandRefused) or result.reason is CommandRefusalReason.NO_LEASE:
                    return result
                if result.reason is CommandRefusalReason.TOO_MANY_UNANSWERED and sent == 1:
                    await asyncio.sleep(SESSION_RETRY_S)  # wait until an earlier command is answered
                    continue
                session.end()
                if sent > 1:
                    raise MinorityPartition(
                        "this node was disconnected for too long: the write may or may not have taken effect"
                    )

    async def _execute_in(
        self, session: _Session, command: Txn | GrantLease | RevokeLease, deadline: Deadline
    ) -> tuple[Result, int]:
        number = session.next
        session.next = session.next + 1
        session.open[number] = None
        try:
            answered = next(iter(session.open))
            data = encode_command(SessionCommand(session.lease.lease_id, number, answered, command))
            return await self._request(SubmitCommands, data, deadline)
        finally:
            del session.open[number]

    async def _request(self, kind: Submit, data: bytes, deadline: Deadline) -> tuple[Result, int]:
        """Returns the result, and how often the request was sent. A deferred result is fetched when there is room."""
        request = self._requests.submit(kind, data, deadline)
        result = await request.future
        if not (result.startswith(DEFERRED) and result[1:].isdigit()):
            return decode_result(result), request.sent
        async with self._reserve(self._downloads, int(result[1:]), deadline):
            fetch = self._requests.submit(kind, data, deadline, has_large_result=True)
            return decode_result(await fetch.future), request.sent + fetch.sent

    @asynccontextmanager
    async def _reserve(self, window: ByteWindow, size: int, deadline: Deadline) -> AsyncIterator[None]:
        try:
            async with window.reserve(size, partial(self._requests.remaining_s, deadline)):
                yield
        except TimeoutError:
            raise self._requests.timeout_error(is_sent=self._exists()) from None

    async def _open_session(self, deadline: Deadline) -> _Session:
        session = self._session
        if session is not None and not session.is_over:
            return session
        try:
            async with sliding_timeout(partial(self._requests.longest_wait_s, deadline)):
                await self._opening.acquire()  # its holder may have a longer timeout
        except TimeoutError:
            raise self._requests.timeout_error(is_sent=self._exists()) from None
        try:
            session = self._session
            if session is None or session.is_over:
                lease = await self._grant(SESSION_S, deadline)
                session = _Session(lease)
                self._session = session
                self.held_leases.hold(lease, session.end)
            return session
        finally:
            self._opening.release()

    async def _grant(self, ttl_s: float, deadline: Deadline) -> HeldLease:
        """Get a lease outside of a session. If the command takes effect twice, the unused lease expires."""
        if self.absence:
            await self._fail_for_absence()
        asked_at = self.clock()
        request = self._requests.submit(SubmitCommands, encode_command(GrantLease(int(ttl_s * 1000))), deadline)
        result = decode_result(await request.future)
        if isinstance(result, LeaseGranted):
            return HeldLease(result.lease, ttl_s, asked_at)
        raise unexpected(result)

    # -- leases --------------------------------------------------------------------------------------------------------

    async def grant(self, ttl_s: float, timeout_s: float, lost: Callable[[], None]) -> HeldLease:
        deadline = self._deadline(timeout_s)
        started_at = self._requests.store_started_at
        lease = await self._grant(ttl_s, deadline)
        if self._requests.store_started_at != started_at and self.clock() >= lease.renew_at:
            lease = await self._grant(ttl_s, deadline)  # the wait for the store has used up much of the first lease
        self.held_leases.hold(lease, lost)
        return lease

    async def renew(self, leases: list[int], timeout_s: float) -> list[int]:
        answer = await self._requests.ask(lambda ticket: RenewLeases(ticket, leases), timeout_s)
        if isinstance(answer, LeasesRenewed):
            return answer.leases
        raise MinorityPartition("the Raft store has no leader")

    async def revoke(self, lease: int, timeout_s: float) -> None:
        self.held_leases.stop_renewing(lease)
        await self.execute(RevokeLease(lease), timeout_s)

    # -- for operators -------------------------------------------------------------------------------------------------

    async def status(self, timeout_s: float) -> StrongStatus:
        """The state of the group as its leader reports it or, without a leader, the member with the latest term."""
        self._requests.check_open()
        if not await self._find_store(timeout_s):
            return StrongStatus()
        found: list[StrongStatus] = []

        async def poll() -> bool:
            answers = await asyncio.gather(*map(self._status_of, self._requests.members()))
            found[:] = [answer for answer in answers if answer is not None]
            return any(one.role == "leader" for one in found)

        await _until(poll, min(timeout_s, max(ELECTION_S, self._least_wait_s)))
        if not found:
            silent = ", ".join(self._quorum_monitor.members_up())
            raise MinorityPartition(self.absence or f"no member of the Raft store responded in time: check {silent}")
        return max(found, key=lambda one: (one.role == "leader", one.term, one.commit_index))

    async def _find_store(self, timeout_s: float) -> bool:
        """Whether there is a store. Raises ``MinorityPartition`` if there is one, and no member is up.

        It does not call ``members``, which would create the store.
        """
        quorum_monitor = self._quorum_monitor
        if not self._exists() and not quorum_monitor.known:
            await asyncio.gather(*map(self._status_of, quorum_monitor.informants()))

        async def is_decided() -> bool:
            return self._exists() or not quorum_monitor.known or bool(self.absence or quorum_monitor.missing(()))

        await _until(is_decided, timeout_s)
        if not self._exists() and quorum_monitor.known:
            raise MinorityPartition(self.absence or quorum_monitor.explain())
        return self._exists()

    async def report(self, timeout_s: float) -> StrongStatus:
        status = await self.status(timeout_s)
        if not status.voters:
            return status
        if not status.leader:
            self._quorum_monitor.hear(status.node_id, [voter.node_id for voter in status.voters])
            return replace(status, absence=self._quorum_monitor.explain())
        try:  # a leader that was cut off may not have noticed it yet
            items, _ = await self.items(VOTERS_PREFIX, timeout_s)
        except MinorityPartition as error:
            return replace(status, absence=self.absence or str(error))
        choices = VoterPlan.of(items).choices
        added, removed = (tuple(name for name in choices if choices[name] is vote) for vote in (True, False))
        return replace(status, keys=max(0, status.keys - len(items)), added=added, removed=removed)

    async def set_voter(self, name: str, vote: bool | None, timeout_s: float) -> StrongStatus:
        status = await self._existing(timeout_s)
        key = f"{CHOICE_PREFIX}{name}"
        choice = Delete(key) if vote is None else Put(key, ADDED if vote else REMOVED)
        self._check(Txn((), (choice,)))
        voter_plan = VoterPlan.of((await self.items(VOTERS_PREFIX, timeout_s))[0])
        nodes = self._candidates()
        names = [node.name for node in nodes] + [member.node_id for member in (*status.voters, *status.learners)]
        names += [*voter_plan.past_voters, *voter_plan.choices]
        if not vote and name not in names and name not in [each.partition("/")[0] for each in names]:
            raise UsageError(
                f"there is no node {name!r} that can hold a replica of the Raft "
                f"store{nearest(name, dict.fromkeys(names))}"
            )
        if refusal := refusal_of(name, vote, nodes, voter_plan):
            raise UsageError(f"the voters were not changed: {refusal}")
        await self.transact(Txn((), (choice,)), timeout_s)
        after = voter_plan._replace(choices={**voter_plan.choices, name: bool(vote)})

        async def is_done() -> bool:
            now = await self.status(timeout_s)
            voters = [voter.node_id for voter in now.voters]
            return now.role == "leader" and (name in voters if vote else not any(map(after.is_removed, voters)))

        if vote is not None and not await _until(is_done, timeout_s):
            raise NetworkError(
                f"the voter setting for {name} is stored, but the voters did not change within {timeout_s:g} s: a "
                "node is still catching up, or the leader runs an older version of zmesh; see 'zmesh raft status'"
            )
        return await self.report(timeout_s)

    async def snapshot(self, timeout_s: float) -> StrongStatus:
        """Make all members write a snapshot of everything committed until now, and truncate their logs."""
        before = await self._existing(timeout_s)
        names = [member.node_id for member in (*before.voters, *before.learners)]
        pending = dict.fromkeys(names)

        async def poll() -> bool:
            answers = await asyncio.gather(*(self._status_of(self._host_of(name)) for name in pending))
            for name, status in zip(list(pending), answers, strict=True):
                if status is not None and status.snapshot_index >= before.commit_index:
                    del pending[name]
            hosts = map(self._host_of, pending)
            questions = [self._ask(host, lambda ticket: ManageGroup(ticket, GroupAction.SNAPSHOT)) for host in hosts]
            await asyncio.gather(*questions)  # a member that is writing a snapshot already continues it
            return not pending

        if not await _until(poll, timeout_s):
            raise NetworkError(
                f"{', '.join(pending)} did not take a snapshot within {timeout_s:g} s; the other members did"
            )
        return await self.report(timeout_s)

    async def transfer(self, to: str, timeout_s: float) -> StrongStatus:
        """Make this voter the leader, or for "" the one that has most of the log."""
        before = await self._existing(timeout_s)
        successor = to or _best_successor(before)
        if successor not in [member.node_id for member in before.voters]:
            names = ", ".join(member.node_id for member in before.voters)
            raise UsageError(f"{successor!r} is not a Raft voter, so it cannot become the leader (voters: {names})")
        if not before.leader:
            raise MinorityPartition(self._quorum_monitor.explain())
        now = before

        async def has_taken_over() -> bool:
            nonlocal now
            now = await self.status(timeout_s)
            return now.leader == successor

        if successor != before.leader:
            host = self._host_of(before.leader)
            await self._ask(host, lambda ticket: ManageGroup(ticket, GroupAction.TRANSFER, successor))
        if not await _until(has_taken_over, min(timeout_s, max(ELECTION_S, self._least_wait_s))):
            raise NetworkError(
                f"{successor} did not become the leader (leader: {now.leader or 'none'}): check {successor}, and try "
                "again"
            )
        return await self.report(timeout_s)

    async def _existing(self, timeout_s: float) -> StrongStatus:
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
        try:
            answer = await self._requests.ask(make, max(self._requests.attempt_s, self._least_wait_s), node_id)
        except MinorityPartition:
            return None
        return answer if isinstance(answer, GroupDescription) else None

    # -- watches -------------------------------------------------------------------------------------------------------

    def watch(self, watched: Read, since: int) -> AsyncGenerator[list[KeyValue], None]:
        return self._watches.watch(watched, since)

    def watch_promptly(self, prefix: str, since: int) -> AsyncGenerator[list[KeyValue], None]:
        return self._watches.watch(Range(prefix), since, prefers_leader=True)

    def rights_changed(self) -> None:
        """Continue the watches that have paused, and the calls that wait after a refusal."""
        self._watches.rights_changed()
        changed = self._new_rights
        self._new_rights = asyncio.Event()
        changed.set()

    async def wait_after_refusal(self, last_s: float) -> float:
        """The waits grow, since new rights end them. Only those that come with a new capability do not."""
        wait_s = REFUSED_RETRY.longer(last_s)
        try:
            async with asyncio.timeout(wait_s):
                await self._new_rights.wait()
        except TimeoutError:
            return wait_s
        return 0.0

    def watch_pausable(self, watched: Read, since: int) -> AsyncGenerator[list[KeyValue], None]:
        return self._watches.watch(watched, since, may_pause=True)

    async def close(self, error: NetworkError) -> None:
        self._requests.close(error)
        self._watches.close(error)
        await self.held_leases.close()


class _Session:
    """A lease that numbers commands, so that a command takes effect once even if it is sent twice."""

    def __init__(self, lease: HeldLease) -> None:
        self.lease = lease
        self.is_over = False
        self.open: dict[int, None] = {}  # numbers of the commands without an answer, in order
        self.next = 1

    def end(self) -> None:
        """Mark the session as over, because its lease ended. The next command begins another one."""
        self.is_over = True


def _status(node_id: str, description: GroupDescription) -> StrongStatus:
    leads = description.role == "leader"
    members = {
        each.name: StrongMember(
            node_id=each.name,
            match_index=description.last_index if leads and each.name == description.leader else each.match,
            silent_s=each.heard_s,
        )
        for each in description.members
    }
    return StrongStatus(
        node_id=description.leader if leads else node_id,
        role=description.role,
        term=description.term,
        leader=description.leader,
        voters=tuple(members[each.name] for each in description.members if each.is_voter),
        learners=tuple(members[each.name] for each in description.members if not each.is_voter),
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


async def _until(condition: Callable[[], Awaitable[bool]], timeout_s: float) -> bool:
    """Wait for a condition. Returns whether it became true in time."""
    deadline = asyncio.get_running_loop().time() + timeout_s
    while not await condition():
        if asyncio.get_running_loop().time() >= deadline:
            return False
        await asyncio.sleep(STATUS_RETRY_S)
    return True


# -- requests to the group ---------------------------------------------------------------------------------------------

MAX_LATENCY_S: Final = 4.0  # limits how far slow answers stretch timeouts
ATTEMPT_S: Final = 1.0  # for an answer, before another member is asked
MAX_TRANSFER_S: Final = 120.0  # for the answer of a leader that is making progress
LOST_ATTEMPT_S: Final = 0.2  # the same for a member whose connection broke, if no other member is known
RETRY: Final = Backoff(0.02, 0.2)  # between attempts while no leader is known
NEVER: Final = float("inf")
DOUBTED_S: Final = 0.3  # how long to ignore other members that name a leader whose connection has broken
LISTED_S: Final = 5.0  # how long the registry may still list a member whose connection has broken
BATCH_BYTES: Final = 48 * 1024  # keeps most messages within one small record
FULL_S: Final = 2.0  # for voters to make room by a snapshot, before a write that does not fit fails
EMPTY_READ: Final = encode_command(Txn((), ()))
BATCH_CALLS: Final = 1024
UNKNOWN: Final = "if this was a write, it may or may not have taken effect"

Submit = type[SubmitCommands | SubmitReads]
MemberRequest = SubmitCommands | SubmitReads | RenewLeases | DescribeGroup | ManageGroup
_Answers = asyncio.Queue[tuple[str, StrongMessage | NetworkError]]  # each with the member that was asked


class Deadline(NamedTuple):
    """When a call times out, by the clock of ``GroupRequests``. All requests of the call share it."""

    at: float
    latest: float  # the call may last until then if it has to wait for the store to start


class GroupRequests:
    """Sends requests to the leader, or to other members if it does not answer, until their timeout.

    Commands and reads of the same tick of the event loop are sent together. A command may arrive twice: the store
    recognises it by its number in its session.

    A request that is only slow is not sent again. An *inquiry*, which is an empty read, looks for the leader in its
    place. If that leader already has the request and is making progress, the wait continues.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        clock: Callable[[], float],
        send: Callable[[str, MemberRequest], None],
        members: Callable[[], Sequence[str]],
        missing: Callable[[Sequence[str]], Sequence[str]],
        absence: Callable[[], str] = str,
        startup: Callable[[], str] = str,
    ) -> None:
        """``members`` returns the nodes that may know the leader, the likeliest first. ``send`` may lose a message.

        ``missing(voters)`` returns the voters that are gone if the others are no majority, and otherwise nothing.
        ``missing(())`` returns all known members if all of them are gone. A request fails at once if every member that
        is up reports that it lacks a majority, or as soon as ``absence`` returns a reason. ``startup`` returns a
        reason while the store is being created, or is moving to another process.
        """
        self._loop = loop
        self._clock = clock
        self._send = send
        self.members = members
        self._thread = LoopThread(loop)
        self.missing = missing
        self._absence = absence
        self._startup = startup
        self._is_store_starting = False
        self.store_started_at = -NEVER  # when a request last had to wait for that
        self._leader = ""
        self._is_redirected = False  # another member has named that leader, which has not answered since
        self._tickets = count(1)
        self._attempts: dict[int, _Attempt] = {}
        # by ticket: overdue attempts, whose answers still count
        self.late: dict[int, _Attempt] = {}
        self._collected: dict[Submit, list[GroupRequest]] = {
            SubmitCommands: [],
            SubmitReads: [],
        }
        self._questions: dict[int, _Question] = {}
        self.latency_s = 0.0  # of the leader's recent answers
        self._progress_at = -NEVER  # when the leader was last seen to commit or to transfer data
        self._inquiry_results: list[bytes] = []  # of the last inquiry; they contain the store's revision
        self._next_index = 0
        self._retry_s = RETRY.first_s
        # by node: when its connection broke; removed when the node is heard from again
        self._lost: dict[str, float] = {}
        self._failures: dict[str, str] = {}  # by member: why it cannot write, until its next ``NotLeader``
        self._is_closed: NetworkError | None = None
        self._probe: GroupRequest | None = None  # set while there is no leader, as a request has found

    # -- commands and reads --------------------------------------------------------------------------------------------

    def deadline(self, timeout_s: float, grace_s: float = 0.0) -> Deadline:
        """The deadline of a call that begins now."""
        at = self._clock() + timeout_s
        return Deadline(at, at + grace_s)

    @property
    def attempt_s(self) -> float:
        """How long to wait for a member. Repeating requests to a leader that is only slow would add to its load."""
        return max(ATTEMPT_S, 2 * self.latency_s)

    def longest_wait_s(self, deadline: Deadline) -> float:
        return max(deadline.latest - self._clock(), self.remaining_s(deadline))

    def remaining_s(self, deadline: Deadline) -> float:
        """A default timeout begins again when the store has started, and whenever it makes progress."""
        at = max(deadline.at, min(deadline.latest, self.store_started_at + TIMEOUT_S))
        if deadline.latest > deadline.at:
            at = max(at, self._progress_at + max(TIMEOUT_S, 2 * self.attempt_s))
        return at - self._clock()

    def submit(self, kind: Submit, data: bytes, deadline: Deadline, *, has_large_result: bool = False) -> GroupRequest:
        """Send a command or read. Its ``future`` gets the result, or ``MinorityPartition``."""
        self.check_open()
        self._thread.check()
        request = GroupRequest(data, deadline, self._loop.create_future())
        request.is_call = True
        request.is_large |= has_large_result
        if self._probe is not None:
            # Not at once: a program that tries again in a loop would keep the node from ever finding the leader.
            self._loop.call_soon(_fail_for_want_of_a_leader, request)
            return request
        return self._collect(request, kind)

    def check_open(self) -> None:
        """Raises the error that ``close`` was called with."""
        if self._is_closed is not None:
            raise type(self._is_closed)(*self._is_closed.args)

    def _collect(self, request: GroupRequest, kind: Submit) -> GroupRequest:
        if not any(self._collected.values()):
            self._loop.call_soon(self._send_collected)
        self._next_index += 1
        request.index = self._next_index
        self._collected[kind].append(request)
        return request

    def _send_collected(self) -> None:
        for kind, requests in self._collected.items():
            if requests:
                self._collected[kind] = []
                self._attempt(requests, kind)

    def _attempt(self, requests: list[GroupRequest], make: Submit) -> None:
        waiting = self._unanswered_of(requests)
        target = self._target(waiting[0].index + waiting[0].attempts if waiting else 0)
        if not target:
            self._retry_later(waiting, make)
            return
        large = [request for request in waiting if request.is_large]
        small = [request for request in waiting if not request.is_large]
        for group in (small, large):
            rest = group
            while rest:
                batch = _first_batch(rest)
                rest = rest[len(batch) :]
                self._send_batch(target, batch, make)

    def _send_batch(self, target: str, batch: list[GroupRequest], make: Submit) -> None:
        now = self._clock()
        ticket = next(self._tickets)
        until = now + (LOST_ATTEMPT_S if self._is_lost(target, LISTED_S) else self.attempt_s)
        may_not_lead = target != self._leader or self._is_redirected
        is_inquiry = batch[0].ticket in self.late or (batch[0].is_large and may_not_lead)
        self._attempts[ticket] = _Attempt(target, now, until, batch, make, is_inquiry)
        for request in batch:
            request.attempts += 1
            if not is_inquiry:
                request.sent += 1
                request.ticket = ticket
        if is_inquiry:
            self._send(target, SubmitReads(ticket, [EMPTY_READ], ASKS_PROGRESS))
        else:
            self._send(target, make(ticket, [request.data for request in batch], 0 if batch[0].is_large else MAY_DEFER))

    def _unanswered_of(self, requests: list[GroupRequest]) -> list[GroupRequest]:
        now = self._clock()
        members = self.members() if not self._leader else ()
        was_starting = self._is_store_starting  # this process may have been stalled since the last call
        self._is_store_starting = not self._leader and bool(self._startup())
        if was_starting or self._is_store_starting:
            self.store_started_at = now
        for request in requests:
            if request.future.done():
                continue
            if self._is_closed is not None or (now >= request.deadline.at and self.remaining_s(request.deadline) <= 0):
                if self._probe is None and now - request.alone_since >= ELECTION_S and not self._is_store_starting:
                    self._seek_leader()
                is_sent = request.attempts > 0 or bool(self._leader)
                request.future.set_exception(self.timeout_error(is_sent, request))
            elif not self._leader:
                self._fail_without_majority(request, members)
        return [request for request in requests if not request.future.done()]

    def timeout_error(self, is_sent: bool, request: GroupRequest | None = None) -> NetworkError:
        """The error for a call whose deadline has passed, with the most specific reason that is known."""
        if error := self._is_closed or self._absent(is_sent):
            return error
        if request is not None and request.failures:
            return _no_room(request)
        if startup := self._startup():
            return MinorityPartition(f"{startup}; {UNKNOWN if is_sent else 'nothing was changed'}")
        return _no_answer(is_sent)

    def _fail_without_majority(self, request: GroupRequest, members: Sequence[str]) -> None:
        """Fail a request before its deadline if it is known that no leader can be elected."""
        is_sent = request.sent > 0
        missing = self._missed_by_all(members, request.missed)
        if missing:
            request.future.set_exception(_majority_lost(missing, is_sent))
        elif request.is_call:
            error = self._absent(is_sent)
            if error is not None:
                request.future.set_exception(error)

    def _absent(self, is_sent: bool) -> MinorityPartition | None:
        absence = self._absence()
        return MinorityPartition(f"{absence}; {UNKNOWN if is_sent else 'nothing was changed'}") if absence else None

    def _missed_by_all(self, members: Sequence[str], missed: Mapping[str, Sequence[str]]) -> Sequence[str]:
        """The voters that are gone, if every member that is up lacks a majority."""
        if not members:
            return self.missing(())
        return missed[members[0]] if all(name in missed for name in members) else ()

    def _target(self, index: int) -> str:
        """The leader, or else a member by round robin.

        Each request has its own index: with one index for all, two requests could each stick to one member.
        """
        if self._leader:
            return self._leader
        listed = self.members()
        members = [name for name in listed if not self._is_lost(name, LISTED_S)] or listed
        return members[index % len(members)] if members else ""

    def _is_lost(self, node_id: str, within_s: float) -> bool:
        return node_id in self._lost and self._clock() - self._lost[node_id] < within_s

    def _retry_later(self, requests: list[GroupRequest], make: Submit) -> None:
        if requests and self._is_closed is None:
            self._loop.call_later(self._retry_s, self._attempt, requests, make)
            self._retry_s = RETRY.longer(self._retry_s)

    # -- answers -------------------------------------------------------------------------------------------------------

    def receive(self, node_id: str, message: StrongMessage) -> None:
        """Handle a member's answer."""
        self._lost.pop(node_id, None)
        if isinstance(message, CommandResults):
            self._receive_results(node_id, message)
        elif isinstance(message, NotLeader):
            self._redirect(node_id, message)
        elif isinstance(message, StrongRefused) and message.ticket == WRITE_FAILED:
            self._failures[node_id] = message.reason
        elif isinstance(message, StrongRefused):
            self._refused(message)
        elif isinstance(message, LeasesRenewed | GroupDescription):
            self._answer_question(message.ticket, message)

    def _receive_results(self, node_id: str, message: CommandResults) -> None:
        is_late = message.ticket in self.late
        attempt = (self.late if is_late else self._attempts).pop(message.ticket, None)
        if attempt is None:
            return
        if not attempt.is_inquiry:
            self._leader_answered(node_id, attempt.sent_at)
            if attempt.make is SubmitCommands or attempt.requests[0].is_large:
                self._progress_at = self._clock()
            _resolve(attempt.requests, message.results)
            return
        self._leader = node_id
        self._is_redirected = False
        self.latency_s = min(max(self._clock() - attempt.sent_at, self.latency_s), MAX_LATENCY_S)
        if message.results == [TRANSFERRING] or message.results != self._inquiry_results:
            self._progress_at = self._clock()
        self._inquiry_results = message.results
        if not is_late:
            self._wait_or_send(attempt.requests, attempt.make)

    def _wait_or_send(self, requests: list[GroupRequest], make: Submit) -> None:
        """Continue after an inquiry has found the leader. A small request is repeated if nothing explains its delay."""
        now = self._clock()
        first = requests[0]
        sent = self.late.get(first.ticket)
        is_slow = first.is_large or now - self._progress_at < self.attempt_s
        if sent is not None and sent.node_id == self._leader and is_slow and now - sent.sent_at < MAX_TRANSFER_S:
            self._attempts[first.ticket] = self.late.pop(first.ticket)._replace(until=now + ATTEMPT_S)
            return
        for request in requests:
            request.ticket = 0
            if sent is not None and now - sent.sent_at >= MAX_TRANSFER_S:
                request.deadline = Deadline(request.deadline.at, request.deadline.at)
        self._attempt(requests, make)

    def _leader_answered(self, node_id: str, sent_at: float) -> None:
        self._leader = node_id
        self._is_redirected = False
        self._retry_s = RETRY.first_s
        self.latency_s = min(max(self._clock() - sent_at, self.latency_s / 2), MAX_LATENCY_S)

    def _answer_question(self, ticket: int, answer: StrongMessage | NetworkError) -> None:
        question = self._questions.pop(ticket, None)
        if question is not None:
            question.answers.put_nowait((question.node_id, answer))
            if isinstance(answer, LeasesRenewed):
                self._leader_answered(question.node_id, question.sent_at)

    def _refused(self, message: StrongRefused) -> None:
        """Handle a refusal. It may concern one of several requests in the message, so send each of them alone."""
        self.late.pop(message.ticket, None)
        attempt = self._attempts.pop(message.ticket, None)
        requests = [request for request in attempt.requests if not request.future.done()] if attempt is not None else []
        if attempt is not None and len(requests) > 1:
            for request in requests:
                self._attempt([request], attempt.make)
        elif requests:
            requests[0].future.set_exception(Refused(message.reason))
        self._answer_question(message.ticket, Refused(message.reason))

    def _redirect(self, node_id: str, message: NotLeader) -> None:
        if message.leader and message.leader != node_id and not self._is_lost(message.leader, DOUBTED_S):
            self._leader = message.leader
            self._is_redirected = True
        else:
            self._forget_leader(node_id)
        self._answer_question(message.ticket, message)
        self.late.pop(message.ticket, None)
        failure = self._failures.pop(node_id, "")
        if (attempt := self._attempts.pop(message.ticket, None)) is not None:
            for request in attempt.requests:
                if failure:
                    request.record_failure(self._clock(), node_id, failure, message.voters)
                request.alone_since = NEVER if self._leader else min(request.alone_since, self._clock())
            if self._leader:
                self._attempt(attempt.requests, attempt.make)
                return
            missing = self.missing(message.voters) if message.voters else ()
            if missing:
                for request in attempt.requests:
                    request.missed[node_id] = missing
            self._retry_later(self._unanswered_of(attempt.requests), attempt.make)

    def node_lost(self, node_id: str) -> None:
        """Ask other members, because the connection to a node broke and its process may have ended."""
        now = self._clock()
        self._lost = {name: at for name, at in self._lost.items() if now - at < LISTED_S} | {node_id: now}
        self._ask_others(node_id)

    def node_restarted(self, node_id: str) -> None:
        """Ask other members, because a node has probably restarted and lost its requests."""
        self._lost.pop(node_id, None)
        self._ask_others(node_id)

    def _forget_leader(self, node_id: str) -> None:
        if self._leader == node_id:
            self._leader = ""

    def _ask_others(self, node_id: str) -> None:
        """Send the requests that a node may never answer to other members."""
        self._forget_leader(node_id)
        self.late = {ticket: attempt for ticket, attempt in self.late.items() if attempt.node_id != node_id}
        for ticket in [ticket for ticket, attempt in self._attempts.items() if attempt.node_id == node_id]:
            attempt = self._attempts.pop(ticket)
            self._attempt(attempt.requests, attempt.make)
        for ticket in [ticket for ticket, question in self._questions.items() if question.node_id == node_id]:
            self._answer_question(ticket, NotLeader(ticket, "", []))

    # -- without a leader ----------------------------------------------------------------------------------------------

    def ask_who_leads(self, timeout_s: float) -> asyncio.Future[bytes]:
        """Send an empty read. Members other than the leader answer with the names of the voters."""
        request = GroupRequest(EMPTY_READ, self.deadline(timeout_s), self._loop.create_future())
        return self._collect(request, SubmitReads).future

    @property
    def is_leaderless(self) -> bool:
        """Whether a request has found no leader. Further requests then fail at once, until the store answers again."""
        return self._probe is not None

    def _seek_leader(self) -> None:
        """Send empty reads until a leader answers."""
        if self._is_closed is None:
            self._probe = GroupRequest(EMPTY_READ, self.deadline(NEVER), self._loop.create_future())
            self._probe.future.add_done_callback(self._sought)
            self._collect(self._probe, SubmitReads)

    def _sought(self, answer: asyncio.Future[bytes]) -> None:
        if isinstance(answer.exception(), MinorityPartition) and self._is_closed is None:
            self._loop.call_later(RETRY.longest_s, self._seek_leader)
        else:
            self._probe = None

    # -- single questions ----------------------------------------------------------------------------------------------

    async def ask(self, make: Callable[[int], MemberRequest], timeout_s: float, node_id: str = "") -> StrongMessage:
        """Ask the leader, or only the member ``node_id``. Raises ``MinorityPartition``."""
        self._thread.check()
        answers: _Answers = asyncio.Queue()
        try:
            return await self._ask_until(self._clock() + timeout_s, make, node_id, answers)
        finally:
            self._questions = {ticket: each for ticket, each in self._questions.items() if each.answers is not answers}

    async def _ask_until(
        self, deadline: float, make: Callable[[int], MemberRequest], node_id: str, answers: _Answers
    ) -> StrongMessage:
        missed: dict[str, Sequence[str]] = {}
        indexes = count(next(self._tickets))  # a question with a short timeout must not always begin at the same member
        while self._is_closed is None:
            left_s = deadline - self._clock()
            if left_s <= 0:
                break
            target = node_id or self._target(next(indexes))
            if target:
                sender, answer = await self._ask_once(target, make, min(left_s, self.attempt_s), answers)
                if answer is not None and (node_id or not isinstance(answer, NotLeader)):
                    return answer
                if isinstance(answer, NotLeader) and answer.voters:
                    missing = self.missing(answer.voters)
                    if missing:
                        missed[sender] = missing
            # ``members`` creates the store, which a question to one node must not do
            if not node_id and not self._leader:
                missing = self._missed_by_all(self.members(), missed)
                if missing:
                    raise _majority_lost(missing, is_sent=True)
            await asyncio.sleep(RETRY.first_s)
        raise self._is_closed or _no_answer(is_sent=True)

    async def _ask_once(
        self, target: str, make: Callable[[int], MemberRequest], timeout_s: float, answers: _Answers
    ) -> tuple[str, StrongMessage | None]:
        """Return the next answer and its sender. It may be the late answer to an earlier attempt."""
        if answers.empty():
            ticket = next(self._tickets)
            self._questions[ticket] = _Question(target, self._clock(), answers)
            self._send(target, make(ticket))
        try:
            async with asyncio.timeout(timeout_s):
                sender, answer = await answers.get()
        except TimeoutError:
            self._forget_leader(target)
            return target, None
        if isinstance(answer, NetworkError):
            raise answer
        return sender, answer

    # -- time ----------------------------------------------------------------------------------------------------------

    def handle_timeout(self, now: float) -> bool:
        """Returns whether to call this again in the next tick, because requests are open."""
        for ticket, attempt in list(self.late.items()):
            if all(request.future.done() for request in attempt.requests):
                del self.late[ticket]
        for ticket, attempt in list(self._attempts.items()):
            waiting = self._unanswered_of(attempt.requests)
            if now > attempt.until:
                del self._attempts[ticket]
                if waiting and not self._is_lost(attempt.node_id, LISTED_S):
                    self.late[ticket] = attempt
                self._forget_leader(attempt.node_id)
                self._attempt(waiting, attempt.make)
        return bool(self.late or self._attempts or self._probe)

    def reconcile(self) -> None:
        """Look for another leader if the present one is gone."""
        if self._leader and self.missing([self._leader]):
            self._leader = ""

    def close(self, error: NetworkError) -> None:
        """Stop all requests. Callers that still wait get ``error``."""
        self._is_closed = error
        for attempt in self._attempts.values():
            self._unanswered_of(attempt.requests)
        self._attempts.clear()
        for ticket in list(self._questions):
            self._answer_question(ticket, type(error)(*error.args))


class GroupRequest:
    """A command or read without an answer yet.

    ``sent`` counts the ``attempts`` that were no inquiries, and ``ticket`` is that of the last one. ``missed`` has the
    members that know no leader because they lack a majority, each with the voters that are gone. ``alone_since`` is
    when a member first answered that there is no leader. ``failures`` has the members that cannot write, and why.
    """

    __slots__ = (
        "alone_since",
        "attempts",
        "data",
        "deadline",
        "failing_since",
        "failures",
        "future",
        "index",
        "is_call",
        "is_large",
        "missed",
        "sent",
        "ticket",
    )

    def __init__(self, data: bytes, deadline: Deadline, future: asyncio.Future[bytes]) -> None:
        self.data = data
        self.deadline = deadline
        self.future = future
        self.sent = 0
        self.index = 0
        self.attempts = 0
        self.ticket = 0
        self.is_large = len(data) > LARGE_BYTES
        self.missed: dict[str, Sequence[str]] = {}
        self.failures: dict[str, str] = {}
        self.alone_since = NEVER
        self.failing_since = NEVER
        self.is_call = False  # else it checks whether the store is there

    def record_failure(self, now: float, node_id: str, reason: str, voters: Sequence[str]) -> None:
        """Give up a large write that most voters keep failing to store: each attempt costs the store its leader."""
        self.failures[node_id] = reason
        self.failing_since = min(self.failing_since, now)
        is_hopeless = 2 * sum(name in self.failures for name in voters) > len(voters)
        if is_hopeless and len(self.data) > LARGE_BYTES and now - self.failing_since >= FULL_S:
            self.deadline = Deadline(now, now)


class _Attempt(NamedTuple):
    """A message to one member, which should answer before ``until``."""

    node_id: str
    sent_at: float
    until: float
    requests: list[GroupRequest]
    make: Submit
    is_inquiry: bool


class _Question(NamedTuple):
    """One attempt of ``GroupRequests.ask``. All attempts of a call share ``answers``."""

    node_id: str
    sent_at: float
    answers: _Answers


def _resolve(requests: list[GroupRequest], results: list[bytes]) -> None:
    for request, result in zip(requests, results, strict=False):
        if not request.future.done():
            request.future.set_result(result)


def _first_batch(requests: list[GroupRequest]) -> list[GroupRequest]:
    size = 0
    for number, request in enumerate(requests):
        size += len(request.data)
        if number and (size > BATCH_BYTES or number >= BATCH_CALLS):
            return requests[:number]
    return requests


def _no_answer(is_sent: bool) -> MinorityPartition:
    if not is_sent:
        return MinorityPartition(f"{NO_REPLICA}; nothing was changed")
    return MinorityPartition(
        "the Raft store did not respond in time: a majority of its voters is unreachable, or they have no leader; "
        f"{UNKNOWN}"
    )


def _no_room(request: GroupRequest) -> MinorityPartition:
    names = sorted(request.failures)
    error = MinorityPartition(
        f"the Raft store cannot write on {', '.join(names)}. On {names[0]}: {request.failures[names[0]]}; {UNKNOWN}"
    )
    error.lacks_room = len(request.data) > LARGE_BYTES
    return error


def _fail_for_want_of_a_leader(request: GroupRequest) -> None:
    if not request.future.done():
        request.future.set_exception(_nobody_leads())


def _nobody_leads() -> MinorityPartition:
    return MinorityPartition(
        "the Raft store is not responding: a majority of its voters is unreachable, or they have no leader; nothing "
        "was changed; 'zmesh raft status' lists the voters"
    )


def _majority_lost(missing: Sequence[str], is_sent: bool) -> MinorityPartition:
    return MinorityPartition(f"{explain_missing(missing)}; {UNKNOWN if is_sent else 'nothing was changed'}")


# -- watches -----------------------------------------------------------------------------------------------------------

BACKLOG: Final = 65_536  # how many changes a reader may be behind
# The same limit in bytes, for the watches of users and clients.
BACKLOG_BYTES: Final = 64 * 1024 * 1024
WATCH_RETRY_S: Final = 0.2
CONFIRMATION: Final = Backoff(3.0, 60.0)  # for a member's first answer to a watch, which may hold many changes


class WatchClient:
    """The watches of this node on strong keys. If the member that serves a watch is lost, another one continues it.

    Followers learn of a commit some milliseconds after the leader, so a watch can prefer the leader, and move with the
    leadership. If the leader fails to serve it, it stays at another member until there is a new leader.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        send: Callable[[str, WatchKeys | CancelWatch], None],
        members: Callable[[], Sequence[str]],
        check: Check = nothing_refused,
        pauses: PausedWatches | None = None,
        own: str = "",
    ) -> None:
        """``check`` raises ``Refused``, as for ``StrongClient``. Watches that it pauses are reported to ``pauses``.

        A watch begins at this node, ``own``, if that is a member.
        """
        self._pauses = pauses
        self._own = own
        self._leaders: list[str] = []  # the nodes that claim to lead, the latest claim last
        self._unconfirmed: dict[int, float] = {}  # by watch: until when its member must answer
        self._asked: dict[str, None] = {}  # the members that may have watches
        self._loop = loop
        self._send = send
        self._members = members
        self._check = check
        self._rights_changed = asyncio.Event()
        self._thread = LoopThread(loop)
        self._numbers = count(1)
        self._watches: dict[int, _Watch] = {}
        self._next_index = 0
        self._closed: NetworkError | None = None

    async def watch(
        self, watched: Read, since: int, *, may_pause: bool = False, prefers_leader: bool = False
    ) -> AsyncGenerator[list[KeyValue], None]:
        """Yield all changes from a revision on. Raises ``NetworkError`` if some are gone, or the reader is too slow."""
        self._thread.check()
        if self._closed is not None:
            raise type(self._closed)(*self._closed.args)
        watch = _Watch(next(self._numbers), watched, since, prefers_leader)
        self._watches[watch.number] = watch
        self._begin(watch.number)
        watch.may_pause = may_pause
        try:
            while True:
                changes = await watch.changes.get()
                if isinstance(changes, NetworkError):
                    raise changes
                watch.waiting -= len(changes)
                watch.waiting_bytes -= sum(len(each.value) for each in changes)
                await self._until_allowed(watch)
                yield changes
        finally:
            self._unpause(watch)
            self._unconfirmed.pop(watch.number, None)
            if self._watches.pop(watch.number, None) is not None and watch.node_id:
                self._send(watch.node_id, CancelWatch(watch.number))

    async def _until_allowed(self, watch: _Watch) -> None:
        """A new policy may be here before the member has it. Raises ``Refused`` unless the watch may pause."""
        while self._closed is None:
            try:
                return self._check(Txn((), (watch.watched,)))
            except Refused:
                if not watch.may_pause:
                    raise
            self._rights_changed.clear()
            await self._rights_changed.wait()
        raise type(self._closed)(*self._closed.args)

    def _begin(self, number: int, lost: str = "") -> None:
        """Start a watch at a member other than ``lost``, which may still be listed for some seconds."""
        watch = self._watches.get(number)
        if watch is None:
            return
        try:
            self._check(Txn((), (watch.watched,)))
        except Refused as error:
            watch.node_id = ""
            if not watch.may_pause:
                self._fail(number, error)
            else:
                self._pause(watch, error)
            return
        self._unpause(watch)
        members = [name for name in self._members() if name != lost]
        if not members:
            watch.node_id = ""
            self._loop.call_later(WATCH_RETRY_S, self._begin, number)
            return
        watch.node_id = self._choose_member(watch, members)
        watch.is_new = False
        self._asked[watch.node_id] = None
        is_prefix = isinstance(watch.watched, Range)
        key = watch.watched.prefix if isinstance(watch.watched, Range) else watch.watched.key
        if watch.node_id in watch.ignored:
            self._renumber(watch)
        self._unconfirmed[watch.number] = self._loop.time() + watch.attempt_s
        self._send(watch.node_id, WatchKeys(watch.number, key, is_prefix, watch.since))

    def _choose_member(self, watch: _Watch, members: Sequence[str]) -> str:
        self._next_index += 1
        leader = self._leader
        if watch.prefers_leader and leader in members and leader != watch.tried_leader:
            watch.tried_leader = leader
            return leader
        return self._own if watch.is_new and self._own in members else members[self._next_index % len(members)]

    @property
    def _leader(self) -> str:
        return self._leaders[-1] if self._leaders else ""

    def update_leaders(self, claimants: Sequence[str]) -> None:
        """Move the watches that prefer the leader to the latest claimant: a stalled leader keeps its claim."""
        before = self._leader
        self._leaders = [name for name in dict.fromkeys([*self._leaders, *claimants]) if name in claimants]
        leader = self._leader
        if leader in ("", before):
            return
        for watch in [watch for watch in self._watches.values() if watch.prefers_leader]:
            watch.tried_leader = ""
            if watch.node_id not in ("", leader):
                self._send(watch.node_id, CancelWatch(watch.number))
                self._renumber(watch)
                self._begin(watch.number)

    def _renumber(self, watch: _Watch) -> None:
        """Changes that follow ignored ones may still be on their way, and must not be taken for the new beginning."""
        del self._watches[watch.number]
        self._unconfirmed.pop(watch.number, None)
        watch.number = next(self._numbers)
        watch.ignored = ()
        self._watches[watch.number] = watch

    def _pause(self, watch: _Watch, refusal: Refused) -> None:
        watch.is_paused = True
        watched = watch.watched
        what = f"keys {watched.prefix}..." if isinstance(watched, Range) else f"key {watched.key}"
        if self._pauses is not None:
            self._pauses.begin(watch, f"watch of the strong {what}", str(refusal))

    def _unpause(self, watch: _Watch) -> None:
        watch.is_paused = False
        if self._pauses is not None:
            self._pauses.end(watch)

    def receive(self, node_id: str, message: StrongMessage) -> None:
        """Handle changes, or the end of a watch, from a member."""
        if not isinstance(message, KeyEvents | WatchBroken):
            return
        watch = self._watches.get(message.watch)
        if watch is None or watch.node_id != node_id:
            if isinstance(message, KeyEvents):  # the watch has moved, and that member was not notified
                self._send(node_id, CancelWatch(message.watch))
                if watch is not None and node_id not in watch.ignored:
                    watch.ignored += (node_id,)
            return
        self._unconfirmed.pop(message.watch, None)
        watch.attempt_s = CONFIRMATION.first_s
        if isinstance(message, WatchBroken):
            self._broken(message, watch)
            return
        watch.tried_leader = ""
        # A member that takes over the watch may repeat changes.
        changes = [event for event in message.events if event.mod_revision >= watch.since]
        watch.since = max(watch.since, message.revision + 1)
        if changes:
            watch.waiting += len(changes)
            watch.waiting_bytes += sum(len(each.value) for each in changes)
            watch.changes.put_nowait(changes)
        if watch.waiting > BACKLOG or (watch.may_pause and watch.waiting_bytes > BACKLOG_BYTES):
            reason = (
                f"this watch fell more than {BACKLOG} changes or {BACKLOG_BYTES >> 20} MiB behind: start a new watch"
            )
            self._fail(message.watch, NetworkError(reason))

    def _broken(self, message: WatchBroken, watch: _Watch) -> None:
        if message.oldest > watch.since:
            self._fail(message.watch, ChangesGone())
        else:
            watch.node_id = ""
            self._loop.call_later(WATCH_RETRY_S, self._begin, message.watch)

    def _fail(self, number: int, error: NetworkError) -> None:
        watch = self._watches.pop(number)
        if watch.node_id:
            self._send(watch.node_id, CancelWatch(number))
        watch.changes.put_nowait(error)

    def rights_changed(self) -> None:
        """Continue the paused watches that are allowed again, and end forbidden ones that may not pause."""
        self._rights_changed.set()
        for number, watch in list(self._watches.items()):
            if watch.is_paused:
                self._begin(number)
            elif not watch.may_pause:
                try:
                    self._check(Txn((), (watch.watched,)))
                except Refused as error:
                    self._fail(number, error)

    def node_lost(self, node_id: str) -> None:
        """Continue the watches of a lost member at another one."""
        for number, watch in list(self._watches.items()):
            if watch.node_id == node_id:
                self._begin(number, node_id)

    def reconcile(self) -> bool:
        """Move watches away from members that are not listed, or have not answered. Returns whether some still must."""
        if self._watches:
            members = self._members()
            now = self._loop.time()
            if any(name not in members for name in self._asked):
                self._asked = dict.fromkeys(name for name in self._asked if name in members)
                for number, watch in list(self._watches.items()):
                    if watch.node_id and watch.node_id not in members:
                        self._begin(number)
            for number in [number for number, until in self._unconfirmed.items() if now > until]:
                del self._unconfirmed[number]
                silent = self._watches.get(number)
                if silent is not None and silent.node_id:
                    silent.attempt_s = CONFIRMATION.longer(silent.attempt_s)
                    self._begin(number, silent.node_id)
        return bool(self._unconfirmed)

    def close(self, error: NetworkError) -> None:
        """End all watches with ``error``."""
        watches = self._watches
        self._watches = {}
        self._closed = error
        self._rights_changed.set()
        for watch in watches.values():
            watch.changes.put_nowait(error)


class _Watch:
    def __init__(self, number: int, watched: Read, since: int, prefers_leader: bool) -> None:
        self.number = number
        self.prefers_leader = prefers_leader
        self.tried_leader = ""  # until some member has accepted the watch
        self.watched = watched
        self.ignored: tuple[str, ...] = ()  # members whose changes under this number came while it was elsewhere
        self.since = since  # the first revision that has not arrived
        self.node_id = ""
        self.changes: asyncio.Queue[list[KeyValue] | NetworkError] = asyncio.Queue()
        self.waiting = 0
        self.waiting_bytes = 0
        self.may_pause = False  # whether it pauses, and does not fail, while the policy forbids it
        self.is_paused = False
        self.is_new = True
        self.attempt_s = CONFIRMATION.first_s
