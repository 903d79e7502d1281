"""The messages between workers and their dispatcher (docs/spec/15-jobs.md). Their fields are a wire format.

The dispatcher is the worker that watches a function's job queue. A worker sends it a ``Demand`` for jobs, and receives
a ``Supply`` with an ``Offer`` for each job. The worker must then *claim* the job with a transaction in the Raft store.

Messages can be lost, so they are numbered within a *session* between one worker and the dispatcher. A worker that finds
a gap in the numbers starts a new session, and reads the state of its jobs from the store.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import msgspec
from msgspec import Struct

from zmesh.base.decoders import LateDecoder
from zmesh.coordinator.processes import ProcessDirectory
from zmesh.errors import ProtocolViolation
from zmesh.functions.jobs.records import JobRecord
from zmesh.functions.jobs.status import JobState
from zmesh.security.policy.enforcer import AccessControl
from zmesh.state.channel import JOBS_STREAM, Channel, Service


class Offer(Struct, array_like=True, frozen=True, gc=False):
    """A free job, and the limits that a claim of the job must acquire."""

    job_id: str
    # These are the value and the revision of the job's entry in the queue (``JobKeys.open``).
    record: bytes
    revision: int
    # The number and the revision of a permit of the rate limit.
    permit: tuple[int, int] | None = None
    concurrency_key: str = ""
    # The claim succeeds only if the gate, a counter of claims (see ``KeyLimiter``), is below this value. 0 means that
    # the job already holds its concurrency key.
    gate_below: int = 0


class ClaimState(Struct, array_like=True, frozen=True, gc=False):
    """Which worker and attempt held a job at one revision of the store."""

    revision: int
    worker: str = ""
    uid: str = ""  # Unlike a job's id, its uid is never reused.
    starts: int = 0  # The job has had this many attempts.
    is_cancelled: bool = False

    @classmethod
    def of(cls, revision: int, record: JobRecord | None) -> ClaimState:
        if record is None or not record.worker:
            return cls(revision)
        return cls(revision, record.worker, record.uid, record.starts, record.state is JobState.CANCELLED)

    def is_claim_of(self, record: JobRecord) -> bool:
        return (self.worker, self.uid, self.starts) == (record.worker, record.uid, record.starts)


class Demand(Struct, array_like=True, frozen=True, gc=False, tag=0):
    """A worker's request for jobs. The dispatcher replies at once, even if it has no jobs."""

    # A new value starts a new session, and 0 ends the current one.
    session: int
    # The worker numbers its demands, and ``Supply.demand`` acknowledges them.
    number: int = 0
    # The worker accepts this many offers in total, counted from the start of the session.
    limit: int = 0
    # The worker has not taken these offers. Each job id maps to the job's concurrency key, or to "".
    returned: dict[str, str] = {}
    # An earlier attempt of each of these jobs is still running on the worker's node.
    deferred: tuple[str, ...] = ()
    # The worker may have claimed these jobs, but is not running them.
    dropped: tuple[str, ...] = ()


class Supply(Struct, array_like=True, gc=False, tag=1):
    """The dispatcher's offers and job updates for one worker."""

    session: int = 0
    number: int = 0  # Messages are numbered from 1, and 0 ends the session.
    # The number of the latest ``Demand`` that has arrived.
    demand: int = 0
    # That demand's ``limit``, or less if an offer has expired.
    limit: int = 0
    offers: list[Offer] = []
    # The worker's jobs that have changed, by id.
    claims: dict[str, ClaimState] = {}
    # The worker's jobs that have received a user's answer to their question.
    answered: list[str] = []
    # The dispatcher has seen the queue up to this revision. The value is 0 while the queue is loading.
    revision: int = 0
    # No job can start for this long, unless the queue changes.
    idle_s: float = 0.0
    # The number of unclaimed jobs that are due.
    queued: int = 0
    # Whether any job is waiting only for a worker. The worker's ``QueueWatchdog`` uses this to detect a stall.
    has_ready_jobs: bool = False
    # How long healthy jobs have gone without progress, as an encoded ``LongestInterval``.
    interval: bytes = b""


# A payload is (function, sender's name without its node, receiving worker, message).
_decoder: Final = LateDecoder(tuple[str, str, str, Demand | Supply])


class DispatchChannel:
    """Carries messages between workers, at most once, and only among nodes that may serve their function.

    A message to the sender's own process is a function call.
    """

    def __init__(self, channel: Channel, processes: ProcessDirectory, access: AccessControl) -> None:
        # The receivers in this process, by the names of the function and of the worker.
        self.receivers: dict[tuple[str, str], Callable[[str, Demand | Supply], None]] = {}
        self._channel = channel
        self._processes = processes
        # ``access.may_offer`` says whether the policy lets a node serve a function. It is unrelated to ``Offer``.
        self._access = access
        channel.listen(Service.JOBS, self._receive)

    def send(self, function: str, sender: str, worker: str, message: Demand | Supply) -> None:
        receive = self.receivers.get((function, worker))
        if receive is not None:
            receive(sender, message)
            return
        # A worker's name is "NODE INCARNATION NUMBER". The sender's node is left out, because the link proves it.
        node_id, _, _ = worker.partition(" ")
        process, _, _ = worker.rpartition(" ")
        own_node_id, _, sender_suffix = sender.partition(" ")
        is_reachable = node_id != own_node_id and self._processes.is_up(process)
        if is_reachable and self._access.may_offer(node_id, function):
            payload = msgspec.msgpack.encode((function, sender_suffix, worker, message))
            self._channel.send(node_id, Service.JOBS, payload, is_urgent=True, stream=JOBS_STREAM)

    def _receive(self, node_id: str, payload: bytes) -> None:
        try:
            function, sender, worker, message = _decoder.decode(payload)
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            raise ProtocolViolation("malformed_state", f"received a malformed message about jobs: {error}") from None
        receive = self.receivers.get((function, worker))
        if receive is not None and self._access.may_offer(node_id, function):
            receive(f"{node_id} {sender}", message)
