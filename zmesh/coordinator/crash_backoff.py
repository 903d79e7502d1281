"""``CrashBackoff``: delays work that crashes its process, so that it cannot kill one node after another.

*Work* is the user's function of a singleton or a periodic task. It runs on the node that holds its lock, which is
called ``term`` here, as in a term of office.

Before a node calls the user's function, it writes a record of this *attempt* to the Raft store. It deletes the record
when the function has ended or was cancelled, even if the node has lost its lease by then. So a record remains only if
the process has died, or if the function has blocked the event loop for longer than the lease lasts. The more records
remain, the longer the next node waits before it starts the work. The records are deleted once the work ends normally,
or has run for a long time.
"""

from __future__ import annotations

import asyncio
import inspect
import types
from collections.abc import Awaitable, Callable, Generator
from contextlib import suppress
from typing import Any, Final

import msgspec

from zmesh.base.incidents import IncidentKind, IncidentLog
from zmesh.base.process.tasks import is_cancelled
from zmesh.coordinator.retry import STEADY_BACKOFF, retry_until_available
from zmesh.state.api.locks import Lock
from zmesh.state.protocol.kv_store import Delete, Operation, Put, Txn
from zmesh.state.strong.access_check import WORK
from zmesh.state.strong.locks import lease_of
from zmesh.state.strong.store import ANSWER_S, StrongStore

# ``SPACINGS_S[n]`` is the minimum time between the starts of two attempts, after n crashed attempts. The first delays
# are short, because one or two crashes may be the machines' fault. The time counts from the previous start, so work
# whose nodes are only killed now and then does not wait.
SPACINGS_S: Final = (0.0, 0.0, 4.0, 30.0, 90.0, 300.0, 900.0, 3600.0)
MAX_STORED_ATTEMPTS: Final = len(SPACINGS_S)
# Work that blocks this many nodes at once gets the longest spacing.
MAX_HANGING: Final = 2
# The shortest interval at which the attempts are read again during a backoff.
POLL_S: Final = 0.5
# An attempt is reported as hanging after this time. A node that was only cut off deletes its attempt sooner.
HANGS_AFTER_S: Final = 2.0

Work = Callable[..., object]


class StoredAttempt(msgspec.Struct, array_like=True, frozen=True):
    """The record of one attempt in the Raft store."""

    # The node's name and incarnation, separated by a space.
    process: str
    # When the attempt began, by the wall clock.
    began_ms: int
    # For periodic work, the due time identifies the run.
    due_ms: int = 0
    # The attempt has ended, but counts as a crash, because it has blocked its node or called ``sys.exit``.
    is_over: bool = False

    @property
    def node_id(self) -> str:
        return self.process.partition(" ")[0]


class CrashBackoff:
    """Records the attempts to run one singleton or periodic task, and delays the next attempt after crashes.

    The node that holds the lease uses the methods in this order:

    1. ``reload`` reads the earlier attempts, and ``wait_for_backoff`` waits as long as they require.
    2. The node commits ``start_writes``, which record its own attempt.
    3. ``call`` runs the work.
    4. If the work went well, the node commits ``clearing_writes``, which reset the backoff. Otherwise it calls
       ``settle``, which updates only the record of its own attempt.
    """

    def __init__(
        self,
        name: str,
        store: StrongStore,
        process: Callable[[], str],
        is_up: Callable[[str], bool],
        wall_ms: Callable[[], int],
        incidents: IncidentLog,
    ) -> None:
        """``process()`` names this process, as in ``StoredAttempt``. ``is_up(process)`` says if one is known to run."""
        self._name = name
        self._store = store
        self._process = process
        self._is_up = is_up
        self._wall_ms = wall_ms
        self._incidents = incidents
        self._prefix = f"{WORK}{name}/attempt/"
        # The earlier attempts as of the last ``reload``, by key, the oldest first.
        self.earlier: dict[str, StoredAttempt] = {}
        # The key and the value of this node's attempt, for as long as it may be in the store.
        self._own_attempt: tuple[str, StoredAttempt] | None = None
        self._is_at_fault = False

    # -- earlier attempts ----------------------------------------------------------------------------------------------

    async def reload(self) -> None:
        """Read the earlier attempts from the store. An open attempt of this process is no crash, and is skipped."""
        items, _ = await retry_until_available(self._store.items, self._prefix, ANSWER_S, backoff=STEADY_BACKOFF)
        found = ((item.key, msgspec.msgpack.decode(item.value, type=StoredAttempt)) for item in items)
        self.earlier = {key: attempt for key, attempt in found if attempt.is_over or attempt.process != self._process()}

    @property
    def last(self) -> StoredAttempt | None:
        return next(reversed(self.earlier.values()), None)

    def hangs(self, attempt: StoredAttempt) -> bool:
        """Whether an attempt still runs without its lease: its process is alive, and has not said that it is over."""
        return not attempt.is_over and self._is_up(attempt.process)

    def _hanging_nodes(self) -> list[str]:
        return [attempt.node_id for attempt in self.earlier.values() if self.hangs(attempt)]

    async def report_hanging(self) -> None:
        """Keep an incident for as long as earlier attempts hang."""
        source = f"{self._name} elsewhere"
        try:
            while self._hanging_nodes():
                await asyncio.sleep(HANGS_AFTER_S)
                await self.reload()
                if nodes := self._hanging_nodes():
                    reason = (
                        f"{self._name} is still running on {', '.join(nodes)} after its lease expired, probably "
                        "because it blocks the event loop there: move slow calls into 'await asyncio.to_thread(...)'"
                    )
                    self._incidents.begin(IncidentKind.WORK_GOES_ON, source=source, reason=reason)
        finally:
            self._incidents.end(IncidentKind.WORK_GOES_ON, source=source)

    async def wait_for_backoff(self, min_s: Callable[[int], float] = lambda _count: 0.0) -> None:
        """Wait until the next attempt may start, and report an incident meanwhile.

        ``min_s(count)`` returns a lower bound for the time between two starts, given the number of crashed attempts.
        """
        clock = self._store.clock
        # Start times are converted to the monotonic clock once, because the wall clock may be set back.
        began_at: dict[StoredAttempt, float] = {}
        try:
            while (last := self.last) is not None:
                count = len(self.earlier)
                spacing_s = max(self._spacing_s(), min_s(count))
                # The attempt began at the present time minus its age, which comes from the wall clock.
                began_at.setdefault(last, clock() - max(0, self._wall_ms() - last.began_ms) / 1000)
                left_s = began_at[last] + spacing_s - clock()
                if left_s <= 0:
                    return
                nodes = ", ".join(attempt.node_id for attempt in self.earlier.values())
                reason = (
                    f"{self._name} is in crash backoff for {left_s:.0f} s, because {count} consecutive attempts "
                    f"crashed or blocked their process (on {nodes}): check the logs there, and look for out-of-memory "
                    "kills"
                )
                self._incidents.begin(IncidentKind.WORK_PUT_OFF, source=self._name, reason=reason)
                await asyncio.sleep(min(left_s, max(POLL_S, spacing_s / 100)))
                # A node that was only cut off may have withdrawn its attempt by now.
                await self.reload()
        finally:
            self._incidents.end(IncidentKind.WORK_PUT_OFF, source=self._name)

    def _spacing_s(self) -> float:
        """Return the minimum time between the start of the last attempt and the start of the next."""
        if len(self._hanging_nodes()) >= MAX_HANGING:
            return SPACINGS_S[-1]
        return SPACINGS_S[min(len(self.earlier), MAX_STORED_ATTEMPTS - 1)]

    # -- this node's attempt -------------------------------------------------------------------------------------------

    def start_writes(self, term: Lock, due_ms: int = 0) -> tuple[Operation, ...]:
        """Return the writes that record a new attempt and drop the oldest records. Commit them before ``call``.

        ``term`` is the lock under which the work will run.
        """
        key = f"{self._prefix}{term.fencing_token:016x}"
        attempt = StoredAttempt(self._process(), self._wall_ms(), due_ms)
        self._own_attempt = (key, attempt)
        self._is_at_fault = False
        oldest_keys = list(self.earlier)[:-MAX_STORED_ATTEMPTS]
        return (*map(Delete, oldest_keys), Put(key, msgspec.msgpack.encode(attempt)))

    async def call(self, work: Work, term: Lock, ending: asyncio.Event) -> None:
        """Call the user's function, and record whether it ends the process or blocks it beyond the lease.

        The caller sets ``ending`` before it cancels the work. That distinguishes its cancellation from those that the
        work causes itself.
        """
        lease = lease_of(term)

        def after_step(took_s: float) -> None:
            # A *step* is the code between two suspensions of the work. A network failure can end the lease too, so
            # blame the work only if the step has blocked for more than half of the lease's duration.
            if took_s > lease.ttl_s / 2 and not self._store.is_held(lease):
                self._is_at_fault = True

        try:
            await _time_steps(_call_work(work, term), self._store.clock, after_step)
        except SystemExit:
            # This node may shut down gracefully, but the work would end the next node too.
            self._is_at_fault = True
            raise
        except Exception, asyncio.CancelledError:
            await _uncancel(ending)
            raise
        await _uncancel(ending)

    @property
    def is_at_fault(self) -> bool:
        """Whether the last ``call`` has blocked beyond the lease, or ended the process."""
        return self._is_at_fault

    def clearing_writes(self, *, has_ended: bool) -> tuple[Operation, ...]:
        """Return the writes that reset the backoff. Call ``cleared`` after committing them.

        They delete the earlier attempts, except those that still hang. With ``has_ended``, they delete this node's
        attempt too.
        """
        keys = [key for key, attempt in self.earlier.items() if not self.hangs(attempt)]
        if has_ended and self._own_attempt is not None:
            own_key, _ = self._own_attempt
            keys.append(own_key)
        return tuple(map(Delete, keys))

    def cleared(self, *, has_ended: bool) -> None:
        """Forget the attempts that ``clearing_writes`` has deleted from the store."""
        self.earlier = {key: attempt for key, attempt in self.earlier.items() if self.hangs(attempt)}
        if has_ended:
            self._own_attempt = None

    async def settle(self, timeout_s: float) -> None:
        """Record in the store that this process has survived its attempt. Raises ``NetworkError``."""
        if self._own_attempt is not None:
            key, attempt = self._own_attempt
            over = msgspec.msgpack.encode(msgspec.structs.replace(attempt, is_over=True))
            write = Put(key, over) if self._is_at_fault else Delete(key)
            await self._store.transact(Txn((), (write,)), timeout_s)
            self._own_attempt = None


async def _uncancel(ending: asyncio.Event) -> None:
    """Withdraw cancellations that the work has left on its task, or it would count as interrupted."""
    if is_cancelled() and not ending.is_set():
        # Absorb a cancellation that is still pending. If all tasks were cancelled, ``ending`` is set during this wait.
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(0)
    task = asyncio.current_task()
    while task is not None and task.cancelling() and not ending.is_set():
        task.uncancel()


async def _call_work(work: Work, term: Lock) -> None:
    result = work(term)
    if inspect.isawaitable(result):
        await result


@types.coroutine
def _time_steps(
    work: Awaitable[None], clock: Callable[[], float], after_step: Callable[[float], None]
) -> Generator[Any]:
    """Await something, and report how long each of its steps has blocked the event loop."""
    steps = work.__await__()
    error = None
    while True:
        began = clock()
        try:
            waits_for = steps.send(None) if error is None else steps.throw(error)
        except StopIteration:
            return
        finally:
            error = None
            after_step(clock() - began)
        try:
            yield waits_for
        except BaseException as raised:  # noqa: BLE001  # All exceptions are passed on to the work.
            error = raised
