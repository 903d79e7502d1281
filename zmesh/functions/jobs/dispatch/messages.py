"""The messages between workers and their dispatcher (docs/spec/15-jobs.md). Their fields are a wire format."""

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
    """A free job, with what its claim must acquire."""

    job_id: str
    record: bytes  # the value of its open key
    revision: int  # of that key
    permit: tuple[int, int] | None = None  # the number and the revision of a permit of the rate limit
    concurrency_key: str = ""
    gate_below: int = 0  # the bound for the version of that key's gate; 0 if the job already holds the key


class ClaimState(Struct, array_like=True, frozen=True, gc=False):
    """Who had a job at one revision."""

    revision: int
    worker: str = ""
    uid: str = ""
    starts: int = 0
    is_cancelled: bool = False

    @classmethod
    def of(cls, revision: int, record: JobRecord | None) -> ClaimState:
        if record is None or not record.worker:
            return cls(revision)
        return cls(revision, record.worker, record.uid, record.starts, record.state is JobState.CANCELLED)

    def is_claim_of(self, record: JobRecord) -> bool:
        return (self.worker, self.uid, self.starts) == (record.worker, record.uid, record.starts)


class Demand(Struct, array_like=True, frozen=True, gc=False, tag=0):
    """A worker's request for jobs. The dispatcher replies at once, even if it has none."""

    session: int  # 0 ends the current session
    number: int = 0
    limit: int = 0  # how many offers the worker accepts, counted from the start of the session
    returned: dict[str, str] = {}  # the offers that it has not taken, each with its concurrency key or ""
    deferred: tuple[str, ...] = ()  # the jobs of which an earlier attempt still runs on its node
    dropped: tuple[str, ...] = ()  # the jobs that it may have claimed, but does not run


class Supply(Struct, array_like=True, gc=False, tag=1):
    """The dispatcher's offers and news for one worker."""

    session: int = 0
    number: int = 0  # counts from 1 in each session; 0 ends the session
    demand: int = 0  # the number of the latest ``Demand`` that has arrived
    limit: int = 0  # that of the demand, or less after an offer has expired
    offers: list[Offer] = []
    claims: dict[str, ClaimState] = {}  # the worker's jobs that have changed
    answered: list[str] = []  # the worker's jobs that have received an answer
    revision: int = 0  # up to which the dispatcher has seen the queue; 0 while it loads the queue
    idle_s: float = 0.0  # for how long it has nothing to do, unless the queue changes
    queued: int = 0
    has_ready_jobs: bool = False
    interval: bytes = b""  # the stored ``LongestInterval``


_decoder: Final = LateDecoder(tuple[str, str, str, Demand | Supply])


class DispatchChannel:
    """Carries messages between workers, at most once, and only among nodes that may serve their function.

    A message to the sender's own process is a function call.
    """

    def __init__(self, channel: Channel, processes: ProcessDirectory, access: AccessControl) -> None:
        self.receivers: dict[tuple[str, str], Callable[[str, Demand | Supply], None]] = {}  # by function and worker
        self._channel = channel
        self._processes = processes
        self._access = access
        channel.listen(Service.JOBS, self._receive)

    def send(self, function: str, sender: str, worker: str, message: Demand | Supply) -> None:
        receive = self.receivers.get((function, worker))
        if receive is not None:
            receive(sender, message)
            return
        node_id = worker.partition(" ")[0]
        is_remote = node_id != sender.partition(" ")[0]
        if is_remote and self._processes.is_up(worker.rpartition(" ")[0]) and self._access.may_offer(node_id, function):
            payload = msgspec.msgpack.encode((function, sender.partition(" ")[2], worker, message))
            self._channel.send(node_id, Service.JOBS, payload, is_urgent=True, stream=JOBS_STREAM)

    def _receive(self, node_id: str, payload: bytes) -> None:
        try:
            function, sender, worker, message = _decoder.decode(payload)
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            raise ProtocolViolation("malformed_state", f"received a malformed message about jobs: {error}") from None
        receive = self.receivers.get((function, worker))
        if receive is not None and self._access.may_offer(node_id, function):
            receive(f"{node_id} {sender}", message)
