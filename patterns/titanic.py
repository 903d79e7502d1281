"""Titanic: requests that wait on a disk until a service can answer them (docs/patterns/titanic.md).

A Titanic server connects to a Majordomo broker in two roles. As a worker, it offers the services ``titanic.request``,
``titanic.reply`` and ``titanic.close``. As a client, it forwards each stored request to the service that the request
names. (rfc.zeromq.org/spec/9, 9/TSP.)

``TitanicMachine`` does no I/O. When it needs the disk, it delivers a ``DiskJob``. The server runs that job on its
``TitanicStore``, and passes the result back to the machine.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import math
import os
import random
import re
import shutil
import sqlite3
import struct
import threading
import time
import uuid
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple, Self

import zmq

from zmesh.base.clock_steps import ClockSteps
from zmesh.base.process.forks import OwningProcess
from zmesh.base.process.locks import call_locked
from zmesh.base.process.threads import in_thread
from zmesh.base.public import exported_from
from zmesh.base.sqlite.connections import open_connection
from zmesh.base.system import SQLITE_FULL_SYNC, clock_with_sleep, open_private
from zmesh.errors import HandlerFailed, JournalError, PeerError, RequestTimeout
from zmesh.patterns.lazy_pirate import SERVER
from zmesh.patterns.machine.codec import Value
from zmesh.patterns.machine.frames import MAX_FRAME_BYTES
from zmesh.patterns.machine.handlers import OWN_CLIENT, ErrorReply, error_in
from zmesh.patterns.machine.handles import AsyncHandle, Handle, PollableHandle
from zmesh.patterns.machine.protocol import (
    NO_CALL_ID,
    ConnectionHealth,
    DeliverItem,
    Effect,
    Frames,
    PatternMachine,
    Progress,
    ReopenSocket,
    ReportError,
    SendMessage,
    StateTable,
)
from zmesh.patterns.machine.settings import Pulse, check_counts, check_times, path_of, text_of
from zmesh.patterns.machine.sockets import Context, Options, SocketConfig, SocketConfigs
from zmesh.patterns.majordomo import (
    CLIENT_HEADERS,
    MANAGEMENT,
    WORK_TIME,
    AsyncMajordomoClient,
    MajordomoClient,
    MajordomoClientMachine,
    MajordomoCodec,
    encode_service,
)
from zmesh.patterns.paranoid_pirate import WorkerMachine

WORK_S: Final = 600.0
WEEK_S: Final = 7 * 24 * 3600.0
MAX_FILE_BYTES: Final = 1024 * 1024 * 1024
# A client's ``wait`` polls for the reply at this interval.
POLL_S: Final = 0.1

# Each reply of a Titanic server starts with one of these status codes.
OK: Final = b"200"
PENDING: Final = b"300"
UNKNOWN: Final = b"400"
ERROR: Final = b"500"


class JobKind(enum.Enum):
    """The type of a storage operation. The first three values are also the names of Titanic's Majordomo services."""

    SAVE_REQUEST = "titanic.request"
    FIND_ANSWER = "titanic.reply"
    DELETE = "titanic.close"
    LOAD_REQUEST = "load a request"
    SAVE_ANSWER = "save an answer"
    DELETE_OLD = "delete old requests"


class DiskJob(NamedTuple):
    """A storage operation, whose result goes to ``TitanicMachine.finish_job``.

    The server contains several Majordomo workers and clients. ``socket`` names the one that needs the result.
    """

    kind: JobKind
    request_id: bytes = b""
    frames: Frames = ()
    socket: str = ""


@exported_from("zmesh.patterns")
class TitanicClient(MajordomoClient[Value]):
    """A Majordomo client that can also submit requests to a Titanic server, and fetch their replies later.

    Example::

        with TitanicClient("tcp://127.0.0.1:5555") as client:
            reply = client.wait(client.submit("upper", b"hello"), timeout_s=60)
    """

    def submit(self, service: str | bytes, *frames: Any) -> str:
        """Store a request for ``service``, and return its id, with which any client can fetch the reply.

        The request is on the server's disk when this returns.
        """
        body = [encode_service(service), *self._codec.encode(frames)]
        return _read_id(self._ask(JobKind.SAVE_REQUEST, body))

    def fetch(self, request_id: str) -> Value | None:
        """Return the reply, or None if it is pending.

        Raises ``HandlerFailed`` if the service's handler failed, and ``PeerError`` if the id is unknown.
        """
        answer = self._ask(JobKind.FIND_ANSWER, [_encode_id(request_id)])
        return None if answer is None else self._codec.decode(answer)

    def wait(self, request_id: str, timeout_s: float) -> Value:
        """Poll ``fetch`` until the reply exists, and return it. Raises ``RequestTimeout`` after ``timeout_s``."""
        until = time.monotonic() + timeout_s
        while (answer := self._ask(JobKind.FIND_ANSWER, [_encode_id(request_id)], until)) is None:
            if time.monotonic() >= until:
                raise RequestTimeout(f"the request {request_id} has no answer yet: poll again later")
            time.sleep(POLL_S)
        return self._codec.decode(answer)

    def forget(self, request_id: str) -> None:
        """Delete a request and its reply. A request that is still queued will not be sent to its service."""
        self._ask(JobKind.DELETE, [_encode_id(request_id)])

    def _ask(self, kind: JobKind, body: Frames, until: float = math.inf) -> list[bytes] | None:
        return _read_answer(kind, self._request(kind.value.encode(), body, patience_s=until - time.monotonic()))


@exported_from("zmesh.patterns")
class AsyncTitanicClient(AsyncMajordomoClient[Value]):
    """``TitanicClient`` for asyncio."""

    async def submit(self, service: str | bytes, *frames: Any) -> str:
        """Store a request for ``service`` on the server's disk, and return the id for ``fetch`` and ``wait``."""
        body = [encode_service(service), *self._codec.encode(frames)]
        return _read_id(await self._ask(JobKind.SAVE_REQUEST, body))

    async def fetch(self, request_id: str) -> Value | None:
        """Return the reply, or None if it is pending.

        Raises ``HandlerFailed`` if the service's handler failed, and ``PeerError`` if the id is unknown.
        """
        answer = await self._ask(JobKind.FIND_ANSWER, [_encode_id(request_id)])
        return None if answer is None else self._codec.decode(answer)

    async def wait(self, request_id: str, timeout_s: float) -> Value:
        """Poll ``fetch`` until the reply exists, and return it. Raises ``RequestTimeout`` after ``timeout_s``."""
        until = time.monotonic() + timeout_s
        while (answer := await self._ask(JobKind.FIND_ANSWER, [_encode_id(request_id)], until)) is None:
            if time.monotonic() >= until:
                raise RequestTimeout(f"the request {request_id} has no answer yet: poll again later")
            await asyncio.sleep(POLL_S)
        return self._codec.decode(answer)

    async def forget(self, request_id: str) -> None:
        """Delete a request and its reply. A request that is still queued will not be sent to its service."""
        await self._ask(JobKind.DELETE, [_encode_id(request_id)])

    async def _ask(self, kind: JobKind, body: Frames, until: float = math.inf) -> list[bytes] | None:
        return _read_answer(kind, await self._request(kind.value.encode(), body, patience_s=until - time.monotonic()))


def _encode_id(request_id: str) -> bytes:
    return text_of("request id", request_id).encode()


def _read_id(frames: list[bytes] | None) -> str:
    return frames[0].decode() if frames else ""


def _read_answer(kind: JobKind, parts: list[list[bytes]]) -> list[bytes] | None:
    """Return a reply's frames after the status code, or None for PENDING. Raises ``PeerError`` for a failure."""
    first, *frames = (frame for part in parts for frame in part)
    status = bytes(first)
    if status.startswith(OK):
        return frames
    if status.startswith(PENDING):
        return None
    raise error_in(frames) or PeerError(f"{kind.value} answered {status.decode(errors='replace')}")


class _TitanicServer(Handle[DiskJob]):
    """The constructor that the blocking and the asyncio server share."""

    def __init__(
        self,
        endpoint: str,
        path: str | Path,
        *,
        callers: int = 4,
        work_s: float = WORK_S,
        retry_s: float = 5.0,
        keep_s: float = WEEK_S,
        max_file_bytes: int = MAX_FILE_BYTES,
        pulse: Pulse | None = None,
        max_frame_bytes: int = MAX_FRAME_BYTES,
        options: Options | None = None,
        context: Context | None = None,
    ) -> None:
        """Create a server.

        Args:
            endpoint: The address of the Majordomo broker.
            path: The SQLite file that stores requests and replies.
            callers: How many requests are forwarded concurrently. Up to three more may go to services that have none.
            work_s: The time that a worker has to reply, without the time in the broker's queue.
            retry_s: The delay before an unresponsive service is tried again.
            keep_s: The age at which a request and its reply are deleted.
            max_file_bytes: The size limit of the file.
            pulse: The heartbeat interval and timeout.
            max_frame_bytes: The size limit of a frame.
            options: ZeroMQ socket options, such as CURVE keys.
            context: Your own ZeroMQ context. By default, this object creates one.
        """
        check_times(work_s=work_s, retry_s=retry_s, keep_s=keep_s)
        check_counts(callers=callers, max_file_bytes=max_file_bytes)
        self._open_store = partial(TitanicStore, path_of(path), max_file_bytes=max_file_bytes, keep_s=keep_s)
        self._machine = TitanicMachine(
            lambda: uuid.uuid4().hex.encode(),
            random.Random(),
            callers=callers,
            work_s=work_s,
            retry_s=retry_s,
            pulse=pulse,
        )
        config = SocketConfig(
            zmq.DEALER, [endpoint], options=options, max_frame_bytes=max_frame_bytes, routing_id_prefix=OWN_CLIENT
        )
        self._drive(self._machine, dict.fromkeys(self._machine.sockets, config), context)


@exported_from("zmesh.patterns")
class TitanicServer(_TitanicServer, PollableHandle[DiskJob]):
    """Stores requests on disk, and forwards them to Majordomo services until they reply. Call ``run`` to serve."""

    def run(self, for_s: float | None = None) -> None:
        """Serve for ``for_s`` seconds, or until ``stop`` is called or Ctrl-C is pressed."""
        self._driver.serve(self._do_jobs, for_s)

    def _do_jobs(self, until: float, is_ended: Callable[[], object]) -> None:
        while self._driver.wait_until(lambda: bool(is_ended() or self._driver.count_unread()), until):
            job = None if is_ended() else self._driver.next(0)
            if job is None:
                return
            # If the operation raises, ``handling`` marks it as failed, so that ``run`` can be called again.
            with self._driver.handling(job):
                status, frames = self._store.do(job)
            self._driver.act(self._machine.finish_job, job, status, frames)

    def close(self) -> None:
        """Disconnect from the broker, and close the SQLite file."""
        self._driver.close(self._machine.leave)
        self._store.close()

    def _drive(self, machine: PatternMachine[DiskJob], configs: SocketConfigs, context: Context | None) -> None:
        """Load the stored requests, and then create the driver that runs the machine. The constructor calls this."""
        self._store = self._open_store()
        try:
            self._machine.restore(self._store.unanswered())
            super()._drive(machine, configs, context)
        except BaseException:
            self._store.close()
            raise


@exported_from("zmesh.patterns")
class AsyncTitanicServer(_TitanicServer, AsyncHandle[DiskJob]):
    """``TitanicServer`` for asyncio. It works for as long as its ``async with`` block lasts."""

    async def __aenter__(self) -> Self:
        self._driver.check_not_parents()
        self._store = await in_thread(self._open_store)
        try:
            self._machine.restore(self._store.unanswered())
            await super().__aenter__()
        except BaseException:
            self._store.close()
            raise
        self._working = asyncio.create_task(self._work())
        return self

    async def __aexit__(self, *error: object) -> None:
        if self._driver.belongs_to_parent:
            return
        self._working.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await self._working
        self._driver.act(self._machine.leave)
        await super().__aexit__(*error)
        await in_thread(self._store.close)

    async def _work(self) -> None:
        while True:
            job = await self._driver.next()
            with self._driver.handling(job):
                status, frames = await in_thread(self._store.do, job)
            self._driver.act(self._machine.finish_job, job, status, frames)


# -- the machine -------------------------------------------------------------------------------------------------------

SERVICES: Final = {kind.value: kind for kind in (JobKind.SAVE_REQUEST, JobKind.FIND_ANSWER, JobKind.DELETE)}
DELETE_OLD_EVERY_S: Final = 3600.0
REQUEST_ID: Final = re.compile(rb"[0-9A-Za-z]{32}")
# At most this many further callers are kept for services that have no request in flight, so that a slow service cannot
# occupy all callers. Each needs a connection to the broker.
MAX_SPARE_CALLERS: Final = 3
# A caller asks at this interval whether the broker still has its request.
CHECK_INTERVAL_S: Final = 30.0
# The broker has this long, or ``work_s`` if that is shorter, to tell when a worker began a request.
BROKER_TIMEOUT_S: Final = 5.0

EXPIRED: Final = (
    "%(owner)s deleted %(count)d request(s) that no worker had answered in time: start their workers, or raise keep_s="
)
UNSAVED: Final = (
    "%(owner)s dropped %(count)d reply(s) that it could not store (%(status)s), and will repeat the work: forget old "
    "requests, free the disk, or raise max_file_bytes="
)
OVERDUE: Final = (
    "%(owner)s gave up on %(count)d reply(s), and will repeat the work: no worker of %(service).200r replied within "
    "work_s=%(work_s)g, so check the workers, or raise that limit"
)


class StoredRequestState(enum.Enum):
    """The state of a stored request. ASKED means that it is being forwarded to its service."""

    WAITING = "waiting"
    ASKED = "asked"
    ANSWERED = "answered"
    CLOSED = "closed"


class StoredRequestEvent(enum.Enum):
    ASK = "its service is asked"
    FAIL = "no answer, or no disk for it"
    ANSWER = "the answer is on the disk"
    CLOSE = "titanic.close"


STATES: Final = StateTable(
    StoredRequestState.WAITING,
    [
        (StoredRequestState.WAITING, StoredRequestEvent.ASK, StoredRequestState.ASKED),
        (StoredRequestState.ASKED, StoredRequestEvent.FAIL, StoredRequestState.WAITING),
        (StoredRequestState.ASKED, StoredRequestEvent.ANSWER, StoredRequestState.ANSWERED),
        (StoredRequestState.WAITING, StoredRequestEvent.CLOSE, StoredRequestState.CLOSED),
        (StoredRequestState.ASKED, StoredRequestEvent.CLOSE, StoredRequestState.CLOSED),
        (StoredRequestState.ANSWERED, StoredRequestEvent.CLOSE, StoredRequestState.CLOSED),
    ],
)

Effects = list[Effect[DiskJob]]


class _UnansweredRequests:
    """The ids of the requests that still need an answer, with a queue for each service.

    A request is in ``states`` until it is answered or deleted. The id of a deleted request may remain in its queue,
    where ``take`` skips it.
    """

    def __init__(self) -> None:
        self.states: dict[bytes, StoredRequestState] = {}
        # This maps each service to its queue. The services take turns in the order of the keys.
        self.waiting: dict[bytes, deque[bytes]] = {}

    def add(self, request_id: bytes, service: bytes) -> None:
        self.states[request_id] = STATES.first
        self.waiting.setdefault(service, deque()).append(request_id)

    def take(self, service: bytes) -> bytes:
        """Remove and return the id of the service's next request, or b"" if there is none.

        The service moves to the end of the round-robin order.
        """
        requests = self.waiting.pop(service)
        while requests and requests[0] not in self.states:
            requests.popleft()
        if not requests:
            return b""
        request_id = requests.popleft()
        if requests:
            self.waiting[service] = requests
        self.change_state(request_id, StoredRequestEvent.ASK)
        return request_id

    def put_back(self, request_id: bytes, service: bytes) -> None:
        """Return a taken request to the front of its queue, unless it has been deleted meanwhile."""
        if request_id in self.states:
            self.change_state(request_id, StoredRequestEvent.FAIL)
            self.waiting.setdefault(service, deque()).appendleft(request_id)

    def forget_expired(self, request_ids: Frames) -> None:
        for request_id in request_ids:
            if request_id in self.states:
                self.change_state(request_id, StoredRequestEvent.CLOSE)
        for service, requests in list(self.waiting.items()):
            self.waiting[service] = deque(queued_id for queued_id in requests if queued_id in self.states)
            if not self.waiting[service]:
                del self.waiting[service]

    def change_state(self, request_id: bytes, event: StoredRequestEvent) -> None:
        state = STATES.after(self.states[request_id], event)
        if state in (StoredRequestState.ANSWERED, StoredRequestState.CLOSED):
            del self.states[request_id]
        else:
            self.states[request_id] = state


class _WorkTimingClient(MajordomoClientMachine):
    """A Majordomo client whose timeout counts only a worker's time, and not the wait in the broker's queue.

    The client periodically asks the broker whether it still has the request, and for how long a worker has had it. A
    broker without that extension tells nothing. The client then counts from ``queued_until``, while it stays connected.
    """

    def __init__(self, work_s: float) -> None:
        super().__init__(version=1, timeout_s=min(work_s, CHECK_INTERVAL_S), tries=1)
        self._work_s = work_s
        self.broker_has_management = False  # True if the broker has answered ``mmi.service`` with 200.
        self.sent_at = 0.0
        # Until this time, the request may have waited behind earlier ones of the same Titanic server.
        self.queued_until = 0.0
        self._is_checking = False  # True while the question to the broker is unanswered.

    def ask(self, now: float, service: bytes, body: Frames, patience_s: float = math.inf) -> list[Effect[list[bytes]]]:
        self.sent_at = now
        self.queued_until = now
        self._is_checking = False
        return super().ask(now, service, body, patience_s)

    def handle_timeout(self, now: float) -> list[Effect[list[bytes]]]:
        is_overdue = self._deadline is not None and now >= self._deadline
        if not is_overdue or self._is_checking or self.service.startswith(MANAGEMENT):
            return super().handle_timeout(now)
        if not self.broker_has_management:
            return self._time_without_broker(now)
        self._is_checking = True
        self._deadline = now + min(self._work_s, BROKER_TIMEOUT_S)
        return [SendMessage(SERVER, [*CLIENT_HEADERS[1], WORK_TIME, self.service])]

    def receive(self, now: float, socket: str, frames: Frames) -> list[Effect[list[bytes]]]:
        if list(frames[:3]) != [*CLIENT_HEADERS[1], WORK_TIME]:
            return super().receive(now, socket, frames)
        if self._deadline is None or not self._is_checking:
            return []  # The service's reply has arrived first.
        self._is_checking = False
        match frames[3:]:
            case [b"200", milliseconds] if re.fullmatch(rb"\d{1,15}", milliseconds):
                return self._time_from(now, now - int(milliseconds) / 1000)
            case [b"404"]:
                return self._fail(now)
            case _:
                return self._time_without_broker(now)

    def _fail(self, now: float) -> list[Effect[list[bytes]]]:
        self._deadline = now
        return super().handle_timeout(now)

    def _time_without_broker(self, now: float) -> list[Effect[list[bytes]]]:
        if self._connections[0].was_lost:
            return self._fail(now)
        return self._time_from(now, self.queued_until)

    def _time_from(self, now: float, began_at: float) -> list[Effect[list[bytes]]]:
        """Give the worker ``work_s`` from ``began_at``, and fail the request if that time is already over."""
        self._deadline = min(began_at + self._work_s, now + CHECK_INTERVAL_S)
        if now >= self._deadline:
            self.losses.add(OVERDUE, service=self.service, work_s=self._work_s)
        return super().handle_timeout(now)


class _Caller:
    """A Majordomo client that forwards one stored request at a time. ``request_id`` is empty while it is idle."""

    def __init__(self, work_s: float) -> None:
        self.client = _WorkTimingClient(work_s)
        self.request_id = b""
        self.service = b""
        self.is_asking_broker = False
        self.answer: list[bytes] = []


class TitanicMachine(PatternMachine[DiskJob]):
    """The state machine of a Titanic server.

    It contains three Majordomo workers, one for each ``titanic.*`` service, and several Majordomo clients that forward
    the stored requests. ``callers`` is the number of those clients, not counting the spare ones.

    Request bodies are kept on disk only. A request takes these steps:

    1. ``_serve`` receives it from a client. After the job SAVE_REQUEST, ``finish_job`` queues it and sends its id.
    2. ``_start_forwarding`` gives it to an idle caller, which asks the broker whether the service has workers, unless
       that is known.
    3. After the job LOAD_REQUEST, ``_send_loaded_request`` sends it to the service.
    4. ``_receive_answer`` gets the reply. After the job SAVE_ANSWER, ``_finish_forwarding`` frees the caller.

    If step 2, 3 or 4 fails, the request returns to its queue, and its service is skipped for ``retry_s``. A request
    that has timed out also waits until the service's other requests have ended. Otherwise it would queue behind them,
    and a broker that has dropped it for waiting too long could do that again and again.
    """

    wants_health = True
    has_file = True

    def __init__(
        self,
        new_id: Callable[[], bytes],
        rng: random.Random,
        *,
        callers: int = 4,
        work_s: float = WORK_S,
        retry_s: float = 5.0,
        pulse: Pulse | None = None,
    ) -> None:
        self._new_id = new_id
        self._retry_s = retry_s
        self._workers = {
            name: WorkerMachine(MajordomoCodec(version=1), rng, service=name.encode(), pulse=pulse) for name in SERVICES
        }
        self._max_in_flight = callers
        # With ``callers=1``, there is no spare caller, so requests still run one at a time.
        spare_callers = min(callers - 1, MAX_SPARE_CALLERS)
        self._callers = {f"caller {number}": _Caller(work_s) for number in range(callers + spare_callers)}
        self._inner_machines: dict[str, PatternMachine[list[bytes]]] = {
            **self._workers,
            **{name: caller.client for name, caller in self._callers.items()},
        }
        for inner in self._inner_machines.values():
            inner.losses = self.losses
        self._requests = _UnansweredRequests()
        self._retry_at: dict[bytes, float] = {}  # Maps each unresponsive service to its retry time.
        # These services answered their last request, so there is no need to ask the broker whether they have workers.
        self._responsive_services: dict[bytes, None] = {}
        # These services had a timeout, and get no further request while they have one in flight.
        self._draining_services: set[bytes] = set()
        self._delete_old_at = 0.0

    @property
    def sockets(self) -> list[str]:
        """The names of the server's DEALER sockets: one connection to the broker per Majordomo worker and client."""
        return list(self._inner_machines)

    def restore(self, requests: Iterable[tuple[bytes, bytes]]) -> None:
        """Queue the unanswered requests from the disk, given as (id, service) pairs. Call this before ``start``."""
        for request_id, service in requests:
            if request_id not in self._requests.states:  # A reopened server already knows some requests.
                self._requests.add(request_id, service)

    def start(self, now: float) -> Effects:
        self._delete_old_at = now
        effects: Effects = []
        for name, inner in self._inner_machines.items():
            effects += self._translate(now, name, inner.start(now))
        # Requeue the requests that were being forwarded when the server was last closed. Their replies cannot arrive on
        # the new connections.
        for name, caller in self._callers.items():
            effects += self._translate(now, name, caller.client.cancel(now, NO_CALL_ID))
            self._put_back(caller)
        return [*effects, *self._start_forwarding(now)]

    def receive(self, now: float, socket: str, frames: Frames) -> Effects:
        inner = self._inner_machines[socket]
        # ``refused`` counts invalid messages. The driver sees only this machine, so add those of the inner one.
        refused = inner.refused
        effects = inner.receive(now, socket, frames)
        self.refused += inner.refused - refused
        return self._translate(now, socket, effects)

    def progress(self, now: float, progress: Progress) -> None:
        # Each inner machine knows its only socket by the name ``SERVER``.
        self._inner_machines[progress.socket].progress(now, progress._replace(socket=SERVER))

    def update_health(self, socket: str, health: ConnectionHealth) -> None:
        if socket in self._callers:
            self._callers[socket].client.update_health(SERVER, health)

    def handle_timeout(self, now: float) -> Effects:
        effects: Effects = []
        for name, inner in self._inner_machines.items():
            effects += self._translate(now, name, inner.handle_timeout(now))
        if now >= self._delete_old_at:
            self._delete_old_at = now + DELETE_OLD_EVERY_S
            effects.append(DeliverItem(DiskJob(JobKind.DELETE_OLD)))
        for service in [service for service, until in self._retry_at.items() if until <= now]:
            del self._retry_at[service]
        return [*effects, *self._start_forwarding(now)]

    def next_deadline(self) -> float | None:
        deadlines = [inner.next_deadline() for inner in self._inner_machines.values()]
        return min([self._delete_old_at, *self._retry_at.values(), *(at for at in deadlines if at is not None)])

    def leave(self, now: float) -> Effects:
        """Disconnect the three workers from the broker."""
        effects: Effects = []
        for name, worker in self._workers.items():
            effects += self._translate(now, name, worker.leave(now))
        return effects

    def finish_job(self, now: float, job: DiskJob, status: bytes, frames: Frames) -> Effects:
        """Handle the result of a storage operation."""
        if job.kind is JobKind.DELETE_OLD:
            self._requests.forget_expired(frames)
            self.losses.add(EXPIRED, len(frames))
            return []
        if job.kind is JobKind.LOAD_REQUEST:
            return self._send_loaded_request(now, job, status, frames)
        if job.kind is JobKind.SAVE_ANSWER:
            if status != OK:
                self.losses.add(UNSAVED, status=status.decode())
            return self._finish_forwarding(now, job, status)

        # The other jobs come from the ``titanic.*`` services, whose client waits for the result.
        if status == OK and job.kind is JobKind.SAVE_REQUEST:
            # A request's first frame names its service.
            self._requests.add(job.request_id, job.frames[0])
        elif status == OK and job.kind is JobKind.DELETE and job.request_id in self._requests.states:
            self._requests.change_state(job.request_id, StoredRequestEvent.CLOSE)
        reply = self._workers[job.socket].reply(now, [status, *frames])
        return [*self._translate(now, job.socket, reply), *self._start_forwarding(now)]

    def abandon(self, now: float, item: DiskJob) -> Effects:
        return self.finish_job(now, item, ERROR, ())

    # -- what the workers and callers do -------------------------------------------------------------------------------

    def _translate(self, now: float, name: str, effects: Iterable[Effect[list[bytes]]]) -> Effects:
        """Convert the effects of the inner Majordomo worker or client ``name`` to effects of this machine."""
        translated: Effects = []
        for effect in effects:
            if isinstance(effect, SendMessage):
                translated.append(SendMessage(name, effect.frames))
            elif isinstance(effect, ReopenSocket):
                translated.append(effect._replace(socket=name))
            elif name in self._workers:
                translated += self._serve(now, name, effect)
            else:
                translated += self._receive_answer(now, name, self._callers[name], effect)
        return translated

    def _serve(self, now: float, name: str, effect: Any) -> Effects:
        """Turn a client's request to a ``titanic.*`` service into a disk job, or reject it if it is malformed.

        ``titanic.request`` takes a service name and a body. The other two services take a request id.
        """
        kind = SERVICES[name]
        body = effect.item
        if kind is JobKind.SAVE_REQUEST and len(body) >= 2 and body[0]:
            return [DeliverItem(DiskJob(kind, self._new_id(), body, name))]
        if kind is not JobKind.SAVE_REQUEST and len(body) == 1 and REQUEST_ID.fullmatch(body[0]):
            return [DeliverItem(DiskJob(kind, body[0], (), name))]
        return self._translate(now, name, self._workers[name].reply(now, [UNKNOWN]))

    # -- forwarding stored requests ------------------------------------------------------------------------------------

    def _start_forwarding(self, now: float) -> Effects:
        """Assign a waiting request to each idle ``_Caller``, which forwards the request to its service."""
        effects: Effects = []
        for name, caller in self._callers.items():
            if caller.request_id:
                continue
            has_request = self._assign_request(caller)
            if not has_request:
                break
            if caller.service in self._responsive_services:
                effects.append(DeliverItem(DiskJob(JobKind.LOAD_REQUEST, caller.request_id, (), name)))
            else:
                caller.is_asking_broker = True
                # The broker itself answers ``mmi.service``, with whether the named service has workers.
                question = caller.client.ask(now, b"mmi.service", [caller.service])
                effects += self._translate(now, name, question)
        return effects

    def _assign_request(self, caller: _Caller) -> bool:
        """Give an idle caller the next request of a service that may have one. Returns False if there is none."""
        in_flight = [other.service for other in self._callers.values() if other.request_id]
        self._draining_services.intersection_update(in_flight)
        # A spare caller may take only a service that has no request in flight.
        skipped = set(in_flight) if len(in_flight) >= self._max_in_flight else self._draining_services
        while not caller.request_id:
            candidates = (name for name in self._requests.waiting if name not in self._retry_at and name not in skipped)
            service = next(candidates, None)
            if service is None:
                return False
            caller.request_id = self._requests.take(service)
            caller.service = service
        return True

    def _receive_answer(
        self, now: float, name: str, caller: _Caller, effect: DeliverItem[list[bytes]] | ReportError
    ) -> Effects:
        """Handle a reply or an error that a caller has received, from the broker's check or from the service."""
        if isinstance(effect, ReportError):
            if caller.is_asking_broker or not isinstance(effect.error, HandlerFailed):
                self._draining_services.add(caller.service)
                return self._retry_later(now, caller)
            # The error of the service's handler is a final answer, which is stored like any other.
            failure = ErrorReply.of(effect.error.error_type, effect.error.error_text)
            return self._save_answer(now, name, caller, failure)
        # The reply arrives in parts, and an empty item marks its end.
        if effect.item:
            caller.answer += effect.item
            return []
        answer = caller.answer
        caller.answer = []
        if not caller.is_asking_broker:
            self._responsive_services[caller.service] = None
            return self._save_answer(now, name, caller, answer)
        caller.is_asking_broker = False
        if answer == [b"404"]:  # The service has no workers.
            return self._retry_later(now, caller)
        for other in self._callers.values():
            other.client.broker_has_management = answer == [b"200"]
        return [DeliverItem(DiskJob(JobKind.LOAD_REQUEST, caller.request_id, (), name))]

    def _save_answer(self, now: float, name: str, caller: _Caller, answer: Frames) -> Effects:
        """Store an answer, and note that the service's later requests may have waited for its worker until now."""
        for other in self._callers.values():
            if other.service == caller.service and other.client.sent_at >= caller.client.sent_at:
                other.client.queued_until = now
        return [DeliverItem(DiskJob(JobKind.SAVE_ANSWER, caller.request_id, answer, name))]

    def _send_loaded_request(self, now: float, job: DiskJob, status: bytes, frames: Frames) -> Effects:
        if status != OK:
            return self._finish_forwarding(now, job, status)
        caller = self._callers[job.socket]
        return self._translate(now, job.socket, caller.client.ask(now, frames[0], frames[1:]))

    def _finish_forwarding(self, now: float, job: DiskJob, status: bytes) -> Effects:
        """Free a caller, because its answer is saved (OK), its request was deleted (UNKNOWN), or the disk failed."""
        caller = self._callers[job.socket]
        if status not in (OK, UNKNOWN):
            return self._retry_later(now, caller)
        if job.request_id in self._requests.states:
            is_answered = job.kind is JobKind.SAVE_ANSWER
            self._requests.change_state(
                job.request_id, StoredRequestEvent.ANSWER if is_answered else StoredRequestEvent.CLOSE
            )
        caller.request_id = b""
        return self._start_forwarding(now)

    def _retry_later(self, now: float, caller: _Caller) -> Effects:
        self._retry_at[caller.service] = now + self._retry_s
        self._responsive_services.pop(caller.service, None)
        self._put_back(caller)
        return self._start_forwarding(now)

    def _put_back(self, caller: _Caller) -> None:
        """Return the caller's request to the front of its queue, and make the caller idle."""
        self._requests.put_back(caller.request_id, caller.service)
        caller.request_id = b""
        caller.is_asking_broker = False
        caller.answer = []


# -- the disk ----------------------------------------------------------------------------------------------------------

PAGE_BYTES: Final = 4096
# This much disk space is reserved for SQLite's write-ahead log (1,000 pages between checkpoints) and one request.
SPARE_BYTES: Final = 8 * 1024 * 1024
_LENGTH: Final = struct.Struct("<I")

_SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS requests (
    position INTEGER PRIMARY KEY AUTOINCREMENT,
    request_id BLOB NOT NULL UNIQUE,
    came_at REAL NOT NULL,
    request BLOB NOT NULL,
    answer BLOB
)
"""


class TitanicStore:
    """Requests and answers in an SQLite file that belongs to one process.

    The file does not grow beyond ``max_file_bytes``. The store also leaves some disk space free, because SQLite needs
    space even to delete rows.
    """

    def __init__(self, path: Path, *, max_file_bytes: int, keep_s: float) -> None:
        self._keep_s = keep_s
        self._clock_steps = ClockSteps(lambda: time.time_ns() // 10**6, clock_with_sleep())
        self._owner = OwningProcess()
        self._lock = threading.RLock()
        real_path = os.path.realpath(path)
        _create_private(real_path)
        try:
            self._file = open_connection(path)
        except sqlite3.Error as error:
            raise JournalError(f"{path} cannot be opened: {error}") from None
        try:
            for pragma in ("locking_mode=EXCLUSIVE", "journal_mode=WAL", "synchronous=FULL"):
                self._file.execute(f"PRAGMA {pragma}")
            # On Windows, the write-ahead log would get the permissions of its directory, and not of its database.
            _create_private(f"{real_path}-wal")
            self._file.execute(SQLITE_FULL_SYNC)
            room_bytes = path.stat().st_size + shutil.disk_usage(path.parent).free - SPARE_BYTES
            max_pages = max(min(max_file_bytes, room_bytes) // PAGE_BYTES, 1)
            self._file.execute(f"PRAGMA max_page_count={max_pages}")
            self._file.execute(_SCHEMA)
        except sqlite3.Error as error:
            self._file.close()
            raise JournalError(
                f"cannot use the database {path}, possibly because another Titanic server has it open: {error}"
            ) from None
        self._do: dict[JobKind, Callable[[DiskJob], tuple[bytes, Frames]]] = {
            JobKind.SAVE_REQUEST: self._save_request,
            JobKind.FIND_ANSWER: self._find_answer,
            JobKind.DELETE: self._delete,
            JobKind.LOAD_REQUEST: self._load_request,
            JobKind.SAVE_ANSWER: self._save_answer,
            JobKind.DELETE_OLD: self._delete_old,
        }

    def unanswered(self) -> list[tuple[bytes, bytes]]:
        """Return the id and the service of each unanswered request, oldest first."""
        rows = self._file.execute("SELECT request_id, request FROM requests WHERE answer IS NULL ORDER BY position")
        return [(request_id, next(_unpack(request))) for request_id, request in rows]

    def do(self, job: DiskJob) -> tuple[bytes, Frames]:
        """Run a storage operation, and return its status code and result. After ``ERROR``, the file is unchanged."""
        try:
            return call_locked(self._lock, self._do[job.kind], job)
        except sqlite3.Error as error:
            return ERROR + b" " + str(error).encode(), ()

    def close(self) -> None:
        # Wait for the lock, because another thread may still be running an operation whose caller was cancelled.
        # A forked child could wait for ever, because it does not have that thread.
        if self._owner.is_current:
            call_locked(self._lock, self._file.close)

    def _save_request(self, job: DiskJob) -> tuple[bytes, Frames]:
        self._file.execute(
            "INSERT INTO requests (request_id, came_at, request) VALUES (?, ?, ?)",
            (job.request_id, time.time(), _pack(job.frames)),
        )
        return OK, (job.request_id,)

    def _find_answer(self, job: DiskJob) -> tuple[bytes, Frames]:
        row = self._file.execute("SELECT answer FROM requests WHERE request_id = ?", (job.request_id,)).fetchone()
        if row is None:
            return UNKNOWN, ()
        if row[0] is None:
            return PENDING, ()
        answer = tuple(_unpack(row[0]))
        status = OK if error_in(answer) is None else ERROR
        return status, answer

    def _delete(self, job: DiskJob) -> tuple[bytes, Frames]:
        self._file.execute("DELETE FROM requests WHERE request_id = ?", (job.request_id,))
        return OK, ()

    def _load_request(self, job: DiskJob) -> tuple[bytes, Frames]:
        row = self._file.execute("SELECT request FROM requests WHERE request_id = ?", (job.request_id,)).fetchone()
        return (UNKNOWN, ()) if row is None else (OK, tuple(_unpack(row[0])))

    def _save_answer(self, job: DiskJob) -> tuple[bytes, Frames]:
        self._file.execute("UPDATE requests SET answer = ? WHERE request_id = ?", (_pack(job.frames), job.request_id))
        return OK, ()

    def _delete_old(self, job: DiskJob) -> tuple[bytes, Frames]:
        """Delete the expired requests, and return the ids of those that had no answer."""
        # If the wall clock was set forwards, the skipped time does not count towards a request's age.
        cutoff = time.time() - self._keep_s - self._clock_steps.skipped_ms(1000 * self._keep_s) / 1000
        rows = self._file.execute("SELECT request_id FROM requests WHERE came_at < ? AND answer IS NULL", (cutoff,))
        unanswered = tuple(request_id for (request_id,) in rows)
        self._file.execute("DELETE FROM requests WHERE came_at < ?", (cutoff,))
        return OK, unanswered


def _create_private(path: str) -> None:
    """Create an empty file that only this user can read, unless it exists. SQLite would let everybody read it."""
    # SQLite reports what is wrong with the path. An existing file must not be opened, because closing any descriptor of
    # a file releases the locks that this process holds on it.
    with contextlib.suppress(OSError):
        os.close(open_private(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL))


def _pack(frames: Sequence[bytes]) -> bytes:
    """Join frames into one blob, each preceded by its length."""
    return b"".join(part for frame in frames for part in (_LENGTH.pack(len(frame)), frame))


def _unpack(data: bytes) -> Iterator[bytes]:
    start = 0
    while start < len(data):
        (length,) = _LENGTH.unpack_from(data, start)
        start += _LENGTH.size + length
        yield data[start - length : start]
