"""Transfer: resumable transfer of large data in chunks, with flow control (docs/patterns/transfer.md).

The client grants credit, which limits how many chunks and bytes the server may send. After an interruption, the client
resumes at the first missing chunk. (P. Hintjens, The ZeroMQ Guide, chapter 7, "Transferring Files"; credit as in H. T.
Kung, T. Blackwell and A. Chapman, Credit-based flow control for ATM networks, 1994.)

A client sends FETCH with its first credit, and then CREDIT as the user reads. The server answers with CHUNK messages,
and finally END or REFUSED. Each message names the client's *attempt*, so that those of an earlier attempt are ignored.
``StreamSink`` and ``StreamSource`` keep the accounts of the credit, on the client and on the server.
"""

from __future__ import annotations

import enum
import math
import os
import struct
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any, Final, NamedTuple

import zmq

from zmesh.base.process.memory import keep_freed_memory
from zmesh.base.public import exported_from
from zmesh.errors import ConfigurationError, ProtocolViolation, Refused, RequestTimeout, UsageError
from zmesh.messaging.protocol.streams import StreamCredit, StreamSink, StreamSource
from zmesh.patterns.machine.asynchronous import awaited, yield_while_busy
from zmesh.patterns.machine.attempts import TRIES, AttemptTiming, ClientConnection
from zmesh.patterns.machine.codec import FrameCodec
from zmesh.patterns.machine.driver import logger
from zmesh.patterns.machine.frames import MAX_FRAME_BYTES, check_frames
from zmesh.patterns.machine.handlers import BLOCKING_FAILURES, check_blocking, check_handler, is_failure, name_of
from zmesh.patterns.machine.handles import AsyncHandle, BlockingHandle, DirectServer, Handle, Listener, PollableHandle
from zmesh.patterns.machine.mismatches import ClientProtocol, reject
from zmesh.patterns.machine.protocol import (
    NO_CALL_ID,
    ConnectionHealth,
    DeliverItem,
    Effect,
    Frames,
    PatternMachine,
    Progress,
    ReportError,
    SendMessage,
    StateTable,
)
from zmesh.patterns.machine.settings import check_counts, check_times, is_number, setting
from zmesh.patterns.machine.sockets import Context, Options, SocketConfig

TOO_MANY: Final = "%(owner)s ignored %(count)d transfer(s), because %(limit)d were in progress: raise transfers="
ONE_AT_A_TIME: Final = "this client supports one transfer at a time: read it to the end, or use several clients"
IDLE_S: Final = 60.0
MAX_TRANSFERS: Final = 10_000
# This is the largest flow control window, in chunks. The server may drop a client that asks for more chunks at once.
MAX_WINDOW: Final = 64

# Each socket is named after its remote side: a client uses the socket SERVER, and the server uses CLIENTS.
SERVER: Final = "server"
CLIENTS: Final = "clients"


@exported_from("zmesh.patterns")
class Window(NamedTuple):
    """The flow control window: how much data may be in transit to a client, or waiting to be read."""

    chunks: int = MAX_WINDOW
    """The maximum number of chunks, from 1 to 64."""
    size_bytes: int = 8 * 1024 * 1024
    """The limit on the total size of the chunks. The total can overshoot the limit by up to one chunk."""


class Chunk(NamedTuple):
    """One chunk of a transfer. A body of None marks the end."""

    body: bytes | None


class _TransferClient(Handle[Chunk]):
    def __init__(
        self,
        endpoint: str,
        *,
        window: Window | None = None,
        timeout_s: float | None = None,
        tries: int = TRIES,
        max_frame_bytes: int = MAX_FRAME_BYTES,
        options: Options | None = None,
        context: Context | None = None,
    ) -> None:
        """Create a client.

        Args:
            endpoint: The server's address.
            window: The limit on data that is in transit or unread.
            timeout_s: How long each attempt waits for the next chunk. The default is 30 s while the server has the
                request, or else 2.5 s.
            tries: The maximum number of attempts per chunk.
            max_frame_bytes: The size limit of a frame.
            options: ZeroMQ socket options, such as CURVE keys.
            context: Your own ZeroMQ context. By default, this object creates one.
        """
        self._machine = TransferClientMachine(window, timeout_s=timeout_s, tries=tries)
        config = SocketConfig(zmq.DEALER, [endpoint], options=options, max_frame_bytes=max_frame_bytes)
        self._drive(self._machine, {SERVER: config}, context)
        # Make the allocator keep freed memory for the next burst of chunks. Returning it to the operating system causes
        # page faults, which would take a third of the CPU time.
        keep_freed_memory()


@exported_from("zmesh.patterns")
class TransferClient(_TransferClient, BlockingHandle[Chunk]):
    """Downloads data from the ``TransferServer`` at ``endpoint``. ``window`` limits the unread data.

    Example::

        with TransferClient("tcp://127.0.0.1:5555") as client, open("copy.bin", "wb") as file:
            file.writelines(client.fetch(b"model.bin"))
    """

    # This is the process id during a transfer, and otherwise 0. A boolean would stay true in a forked child.
    _fetching_pid = 0

    def fetch(self, name: bytes, first: int = 0) -> Iterator[bytes]:
        """Yield the chunks of ``name`` in order, each exactly once. To resume, pass a chunk number as ``first``.

        Raises:
            RequestTimeout: A chunk did not arrive in ``tries`` attempts.
            Refused: The server rejected the request, or could not read a chunk.
        """
        check_frames([name])
        process_id = os.getpid()
        if self._fetching_pid == process_id:
            raise UsageError(ONE_AT_A_TIME)
        try:
            self._fetching_pid = process_id
            yield from self._chunks(name, first)
        finally:
            self._fetching_pid = 0  # Ctrl-C may have interrupted the cleanup.

    def _chunks(self, name: bytes, first: int) -> Iterator[bytes]:
        try:
            self._driver.act(self._begin_fetch, name, first)
            while (chunk := self._driver.next_stream_part()) is not None:
                self._driver.act(self._machine.take, chunk)
                if chunk.body is None:
                    return
                yield chunk.body
        finally:
            if self._driver.is_usable:
                self._driver.discard_arrived()
                self._driver.act(self._machine.cancel, NO_CALL_ID)
            self._fetching_pid = 0

    def _begin_fetch(self, now: float, name: bytes, first: int) -> list[Effect[Chunk]]:
        # Ctrl-C may have interrupted the cleanup of the previous transfer.
        self._driver.discard_arrived()
        return [*self._machine.cancel(now, NO_CALL_ID), *self._machine.fetch(now, name, first)]


@exported_from("zmesh.patterns")
class AsyncTransferClient(_TransferClient, AsyncHandle[Chunk]):
    """``TransferClient`` for asyncio: ``async with`` opens and closes it."""

    async def fetch(self, name: bytes, first: int = 0) -> AsyncIterator[bytes]:
        """Yield the chunks of ``name`` in order, from chunk ``first``. Raises ``RequestTimeout`` or ``Refused``."""
        check_frames([name])
        # After a ``break`` out of an earlier ``fetch``, the event loop needs a few iterations to close that generator.
        await yield_while_busy(is_busy=lambda: self._machine.state is not TransferClientState.IDLE)
        self._driver.act(self._machine.fetch, name, first)
        try:
            while True:
                chunk = await self._driver.next()
                self._driver.act(self._machine.take, chunk)
                if chunk.body is None:
                    return
                yield chunk.body
        finally:
            if self._driver.is_open:
                self._driver.discard_arrived()
                self._driver.act(self._machine.cancel, NO_CALL_ID)


class ChunkRequest(NamedTuple):
    """Asks the server's ``read`` function for chunk ``number`` of the data called ``name``, on behalf of a client."""

    client: bytes
    attempt: int
    name: bytes
    number: int


class _TransferServer(Listener[ChunkRequest], DirectServer[ChunkRequest]):
    _listening_socket = CLIENTS

    def __init__(
        self,
        endpoint: str,
        *,
        idle_s: float = IDLE_S,
        transfers: int = MAX_TRANSFERS,
        max_frame_bytes: int = MAX_FRAME_BYTES,
        options: Options | None = None,
        context: Context | None = None,
    ) -> None:
        """Create a server.

        Args:
            endpoint: The address at which to listen.
            idle_s: The server forgets a transfer that is idle for this long. Its client can still resume.
            transfers: The maximum number of concurrent transfers.
            max_frame_bytes: The size limit of a chunk.
            options: ZeroMQ socket options, such as CURVE keys.
            context: Your own ZeroMQ context. By default, this object creates one.
        """
        self._machine = TransferServerMachine(idle_s=idle_s, transfers=transfers)
        self._codec = FrameCodec(max_frame_bytes)
        # Make the send queue twice as long as the largest flow control window. ZeroMQ frees queue capacity only in
        # steps of half the high-water mark, so a whole window must fit into one half.
        defaults: Options = {zmq.SNDHWM: 2 * MAX_WINDOW + 2}
        config = SocketConfig(
            zmq.ROUTER,
            bind=[endpoint],
            puts_names_in_routing_ids=True,
            options=options,
            defaults=defaults,
            max_frame_bytes=max_frame_bytes,
        )
        self._drive(self._machine, {CLIENTS: config}, context)
        keep_freed_memory()

    def _reply(self, request: ChunkRequest, chunk: Any) -> None:
        if chunk is not None:
            # Copy the chunk, because ``read`` may reuse its buffer.
            (chunk,) = self._codec.encode((chunk,), copy=True)
        self._driver.act(self._machine.reply, request, chunk)

    def _fail(self, request: ChunkRequest, read: object, error: BaseException, raise_errors: bool) -> None:
        """Tell the client that ``read`` has failed. With ``raise_errors``, re-raise any error except ``Refused``."""
        if not self._driver.is_open:
            raise error
        if isinstance(error, Refused):
            self._driver.act(self._machine.refuse, request, str(error))
            return
        reason = f"the server could not read chunk {request.number}: {type(error).__name__}"
        self._driver.act(self._machine.refuse, request, reason)
        if raise_errors:
            raise error
        logger.error(
            "the handler %s failed for chunk %d of %.200r", name_of(read), request.number, request.name, exc_info=error
        )


@exported_from("zmesh.patterns")
class TransferServer(_TransferServer, PollableHandle[ChunkRequest]):
    """Serves chunked downloads at ``endpoint``. The memory per client is limited by that client's ``Window``."""

    def serve(
        self, read: Callable[[bytes, int], Any], *, raise_errors: bool = False, for_s: float | None = None
    ) -> None:
        """Serve chunks until ``stop`` is called.

        Args:
            read: ``read(name, number)`` must return a chunk, or None at the end of the data. Chunk numbers start at 0.
                If ``read`` raises ``Refused``, the client gets that error. Any other exception is logged, and the
                client gets a ``Refused`` error that names the exception's type.
            raise_errors: Whether exceptions other than ``Refused`` also propagate from this method.
            for_s: Return after this many seconds. With 0, handle at most one request, without waiting.
        """
        check_handler(read)
        for request in self._driver.items(for_s):
            if self._machine.is_wanted(request):
                chunk = None
                try:
                    with self._driver.handling(request, request.client):
                        chunk = read(request.name, request.number)
                    self._reply(request, chunk)
                except BLOCKING_FAILURES as error:
                    # If the cause is that ``read`` is async, raise a ``UsageError`` that says so.
                    check_blocking(read, chunk)
                    self._fail(request, read, error, raise_errors)


@exported_from("zmesh.patterns")
class AsyncTransferServer(_TransferServer, AsyncHandle[ChunkRequest]):
    """``TransferServer`` for asyncio: ``async with`` opens and closes it."""

    async def serve(self, read: Callable[[bytes, int], Any], *, raise_errors: bool = False) -> None:
        """Serve until cancelled. ``read(name, number)``, which may be async, returns a chunk, or None at the end."""
        check_handler(read)
        while True:
            request = await self._driver.next()
            if self._machine.is_wanted(request):
                try:
                    with self._driver.handling(request, request.client):
                        chunk = await awaited(read(request.name, request.number))
                    self._reply(request, chunk)
                except BaseException as error:
                    if not is_failure(error):
                        raise
                    self._fail(request, read, error, raise_errors)


# -- messages ----------------------------------------------------------------------------------------------------------

# The client sends these message types.
FETCH: Final = b"\x01"
CREDIT: Final = b"\x02"
STOP: Final = b"\x03"
# The server sends these message types.
CHUNK: Final = b"\x11"
END: Final = b"\x12"
REFUSED: Final = b"\x13"
UNKNOWN: Final = b"\x14"

# A transfer must start below this chunk number, which limits how far a client can make the server seek.
MAX_CHUNKS: Final = 2**32

_HEADER: Final = struct.Struct(">cIQ")
_CREDIT: Final = struct.Struct(">QQ")


class TransferHeader(NamedTuple):
    """The first frame of every message, with the message type, the client's attempt number and the chunk number."""

    kind: bytes
    attempt: int
    number: int = 0

    def encode(self) -> bytes:
        return _HEADER.pack(*self)


def decode_message(frames: Frames) -> tuple[TransferHeader, Frames] | None:
    """Split a message into its header and the remaining frames, or return None if it is invalid."""
    if not frames or len(frames[0]) != _HEADER.size:
        return None
    return TransferHeader(*_HEADER.unpack(frames[0])), frames[1:]


def encode_credit(grant: StreamCredit) -> bytes:
    return _CREDIT.pack(grant.items, grant.size)


def decode_credit(frames: Frames) -> StreamCredit | None:
    """Decode the flow control credit in the last frame, or return None if that frame is missing or invalid."""
    if not frames or len(frames[-1]) != _CREDIT.size:
        return None
    return StreamCredit(*_CREDIT.unpack(frames[-1]))


# -- the client's machine ----------------------------------------------------------------------------------------------


class TransferClientState(enum.Enum):
    IDLE = "idle"
    FETCHING = "fetching"
    # The transfer has finished or failed, but the user has not read all buffered chunks yet.
    ENDED = "ended"


class TransferClientEvent(enum.Enum):
    FETCH = "fetch / FETCH from the first chunk"
    CHUNK = "next chunk / deliver it"
    TIMEOUT = "timeout / reopen, FETCH from the next chunk"
    LAST_TIMEOUT = "last timeout / reopen, report it"
    END = "END or REFUSED / deliver it"
    CANCEL = "cancelled / STOP"
    TAKEN = "all taken"


STATES: Final = StateTable(
    TransferClientState.IDLE,
    [
        (TransferClientState.IDLE, TransferClientEvent.FETCH, TransferClientState.FETCHING),
        (TransferClientState.FETCHING, TransferClientEvent.CHUNK, TransferClientState.FETCHING),
        (TransferClientState.FETCHING, TransferClientEvent.TIMEOUT, TransferClientState.FETCHING),
        (TransferClientState.FETCHING, TransferClientEvent.LAST_TIMEOUT, TransferClientState.ENDED),
        (TransferClientState.FETCHING, TransferClientEvent.END, TransferClientState.ENDED),
        (TransferClientState.FETCHING, TransferClientEvent.CANCEL, TransferClientState.IDLE),
        (TransferClientState.ENDED, TransferClientEvent.TAKEN, TransferClientState.IDLE),
    ],
)


class TransferClientMachine(PatternMachine[Chunk]):
    """Runs one transfer at a time. The caller must pass each chunk to ``take``, which grants more credit.

    The timeout runs only while the user has read all received chunks, because the server may otherwise be waiting for
    credit. So each arriving chunk clears the deadline, and ``take`` sets it again after the last unread one.
    """

    wants_health = True

    def __init__(self, window: Window | None = None, *, timeout_s: float | None = None, tries: int = TRIES) -> None:
        self._window = setting("window", window, Window())
        if not 1 <= self._window.chunks <= MAX_WINDOW or self._window.size_bytes < 1:
            raise ConfigurationError(f"{self._window} must have 1 to {MAX_WINDOW} chunks, and at least 1 byte")
        self._timing = AttemptTiming(timeout_s)
        check_counts(tries=tries)
        self.state = STATES.first
        self.refused = 0  # Counts invalid and out-of-sequence messages.
        self._connection = ClientConnection(SERVER)
        self._tries = self._tries_left = tries
        self._sink = StreamSink(*self._window)
        self._name = b""
        self._first = 0
        self._attempt = 0
        self._extensions_left = 0
        # Whether the server has said that it does not work on the current attempt.
        self._is_unknown_to_server = False
        self._deadline: float | None = None

    def fetch(self, now: float, name: bytes, first: int) -> list[Effect[Chunk]]:
        if self.state is not TransferClientState.IDLE:
            raise UsageError(ONE_AT_A_TIME)
        if not is_number(first, MAX_CHUNKS):
            raise UsageError(f"chunk numbers must be from 0 to {MAX_CHUNKS - 1}, not {first}")
        self._change_state(TransferClientEvent.FETCH)
        self._sink = StreamSink(*self._window)
        self._name = name
        self._first = first
        self._tries_left = self._tries
        if self._connection.was_lost:
            return [self._connection.replace(), *self._begin_attempt(now)]
        return self._begin_attempt(now)

    def cancel(self, now: float, call_id: int) -> list[Effect[Chunk]]:
        """End the transfer, and tell the server to stop if the transfer is incomplete."""
        if self.state is TransferClientState.FETCHING:
            self._change_state(TransferClientEvent.CANCEL)
            return [SendMessage(SERVER, [TransferHeader(STOP, self._attempt).encode()])]
        if self.state is TransferClientState.ENDED:
            self._change_state(TransferClientEvent.TAKEN)
        return []

    def receive(self, now: float, socket: str, frames: Frames) -> list[Effect[Chunk]]:
        expected = (self._attempt, self.next_number)
        is_next_chunk = len(frames) > 1 and frames[0] == _HEADER.pack(CHUNK, *expected)
        if is_next_chunk and self.state is TransferClientState.FETCHING:
            is_within_credit = self._charge_credit(len(frames[1]))
            if is_within_credit:
                self._change_state(TransferClientEvent.CHUNK)
                self._tries_left = self._tries
                self._deadline = None
                return [DeliverItem(Chunk(frames[1]))]

        message = decode_message(frames)
        if message is not None:
            header, _ = message
            if header.kind == UNKNOWN:
                self._is_unknown_to_server |= header.attempt == self._attempt
                return []

        # The only other valid messages end the transfer. They have the number that the next chunk would have had.
        if self.state is TransferClientState.FETCHING and message is not None:
            header, arguments = message
            is_expected = (header.attempt, header.number) == expected
            if is_expected and header.kind == END:
                self._change_state(TransferClientEvent.END)
                return [DeliverItem(Chunk(None))]
            if is_expected and header.kind == REFUSED and arguments:
                self._change_state(TransferClientEvent.END)
                return [ReportError(Refused(arguments[0].decode("utf-8", "replace")))]
        self.refused += 1
        return []

    def progress(self, now: float, progress: Progress) -> None:
        if self._deadline is not None:
            self._restart_timeout(now)
            if progress.received_bytes:
                self._extensions_left = 0

    def update_health(self, socket: str, health: ConnectionHealth) -> None:
        self._connection.update(health)

    def _restart_timeout(self, now: float) -> None:
        self._deadline = now + self._timing.timeout_s
        self._extensions_left = self._timing.extensions

    def backlog_bytes(self, socket: str) -> float:
        """Do not limit the backlog, because the flow control window already does."""
        return math.inf

    def take(self, now: float, chunk: Chunk) -> list[Effect[Chunk]]:
        """Record that the user has read a chunk, and grant the server more credit if enough buffer space is free."""
        if chunk.body is None:
            return []
        grant = self._sink.take(len(chunk.body))
        if self.state is not TransferClientState.FETCHING:
            return []
        if not self._sink.held_items:
            self._restart_timeout(now)
        if grant is None:
            return []
        return [SendMessage(SERVER, [TransferHeader(CREDIT, self._attempt).encode(), encode_credit(grant)])]

    def handle_timeout(self, now: float) -> list[Effect[Chunk]]:
        """Resume the transfer on a new connection, or fail with ``RequestTimeout`` after the last attempt."""
        if self._deadline is None or now < self._deadline:
            return []
        if self._extensions_left and self._connection.has_delivered_all and not self._is_unknown_to_server:
            self._extensions_left -= 1
            self._deadline = now + self._timing.timeout_s
            return []
        if self._tries_left:
            self._change_state(TransferClientEvent.TIMEOUT)
            return [self._connection.replace(), *self._begin_attempt(now)]
        self._change_state(TransferClientEvent.LAST_TIMEOUT)
        waited = self._timing.describe(self._tries)
        error = RequestTimeout(f"chunk {self.next_number} did not arrive after {waited}")
        return [self._connection.replace(), ReportError(error)]

    def next_deadline(self) -> float | None:
        return self._deadline

    @property
    def next_number(self) -> int:
        return self._first + self._sink.offset

    def _charge_credit(self, size: int) -> bool:
        """Count a received chunk against the granted credit. Returns False if the server has exceeded it."""
        try:
            self._sink.receive(size)
        except ProtocolViolation:
            return False
        return True

    def _begin_attempt(self, now: float) -> list[Effect[Chunk]]:
        self._tries_left -= 1
        self._attempt = (self._attempt + 1) % 2**32
        self._is_unknown_to_server = False
        self._restart_timeout(now)
        header = TransferHeader(FETCH, self._attempt, self.next_number)
        return [SendMessage(SERVER, [header.encode(), self._name, encode_credit(self._sink.begin())])]

    def _change_state(self, event: TransferClientEvent) -> None:
        self.state = STATES.after(self.state, event)
        if self.state is not TransferClientState.FETCHING:
            self._deadline = None


# -- the server's machine ----------------------------------------------------------------------------------------------


class _Transfer:
    """The server's state for one client's current transfer."""

    __slots__ = ("is_requested", "next_chunk", "source", "used_at")

    def __init__(self, first: ChunkRequest) -> None:
        self.next_chunk = first
        self.source = StreamSource()
        # This is true while ``serve`` has been asked to read ``next_chunk``, and has not replied yet.
        self.is_requested = False
        self.used_at = 0.0


class TransferServerMachine(PatternMachine[ChunkRequest]):
    """The server's state machine, which asks ``serve`` to read one chunk at a time for each client.

    ``serve`` answers each ``ChunkRequest`` by calling ``reply`` or ``refuse``.
    """

    def __init__(self, *, idle_s: float = IDLE_S, transfers: int = MAX_TRANSFERS) -> None:
        check_times(idle_s=idle_s)
        check_counts(transfers=transfers)
        self.refused = 0
        self._idle_s = idle_s
        self._max_transfers = transfers
        self._transfers: dict[bytes, _Transfer] = {}  # The keys are clients, least recently used first.

    def receive(self, now: float, socket: str, frames: Frames) -> list[Effect[ChunkRequest]]:
        message = decode_message(frames[1:])
        client = frames[0]
        if message is None:
            self.refused += 1
            return [*reject(CLIENTS, frames, "TransferServer", ClientProtocol.TRANSFER)]
        header, arguments = message
        # A FETCH has the name of the data and the first credit. It replaces the client's previous transfer.
        if header.kind == FETCH and len(arguments) == 2 and header.number < MAX_CHUNKS:
            self._transfers.pop(client, None)
            if len(self._transfers) >= self._max_transfers:
                self.losses.add(TOO_MANY, limit=self._max_transfers)
                return [self._report_unknown(client, header)]
            self._transfers[client] = _Transfer(ChunkRequest(client, header.attempt, arguments[0], header.number))

        # From here on, a FETCH is treated as a CREDIT for the transfer that it has just created.
        transfer = self._transfers.get(client)
        grant = decode_credit(arguments)
        if transfer is None and header.kind == CREDIT and grant is not None:
            return [self._report_unknown(client, header)]
        if transfer is None or transfer.next_chunk.attempt != header.attempt:
            return self._count_invalid_message()
        if header.kind == STOP:
            del self._transfers[client]
            return []
        if header.kind not in (FETCH, CREDIT) or grant is None:
            return self._count_invalid_message()
        transfer.source.granted(grant.items, grant.size)
        return self._request_next(now, transfer)

    def metered_peers(self, socket: str) -> dict[bytes, bool]:
        """Ask for ``progress`` reports on the clients without credit, whose chunks may still be in transit."""
        return {client: not transfer.source.may_send for client, transfer in self._transfers.items()}

    def progress(self, now: float, progress: Progress) -> None:
        """Restart the idle timeout of a client that is still downloading chunks over a slow link."""
        transfer = self._transfers.pop(progress.peer, None)
        if transfer is not None:
            transfer.used_at = now
            self._transfers[progress.peer] = transfer

    def is_wanted(self, request: ChunkRequest) -> bool:
        """Whether the client still waits for this chunk."""
        transfer = self._transfers.get(request.client)
        return transfer is not None and transfer.next_chunk == request

    def reply(self, now: float, request: ChunkRequest, chunk: bytes | None) -> list[Effect[ChunkRequest]]:
        """Send the chunk, or end the transfer if ``chunk`` is None."""
        if not self.is_wanted(request):
            return []
        if chunk is None:
            return self._end(request, END)
        transfer = self._transfers[request.client]
        transfer.source.sent(len(chunk))
        transfer.next_chunk = ChunkRequest(request.client, request.attempt, request.name, request.number + 1)
        transfer.is_requested = False
        return [self._send(request, CHUNK, chunk), *self._request_next(now, transfer)]

    def refuse(self, now: float, request: ChunkRequest, reason: str) -> list[Effect[ChunkRequest]]:
        """End the transfer with an error for the client."""
        return self._end(request, REFUSED, reason.encode(errors="replace")) if self.is_wanted(request) else []

    def unsent(self, now: float, socket: str, frames: Frames) -> list[Effect[ChunkRequest]]:
        """Drop the transfer of a client that has disconnected or has a full queue. A live client will resume."""
        self._transfers.pop(frames[0], None)
        return []

    def handle_timeout(self, now: float) -> list[Effect[ChunkRequest]]:
        """Forget the transfers that have been idle for ``idle_s``. Their clients can still resume with a new FETCH."""
        deadline = self.next_deadline()
        while deadline is not None and deadline <= now:
            del self._transfers[next(iter(self._transfers))]
            deadline = self.next_deadline()
        return []

    def next_deadline(self) -> float | None:
        if not self._transfers:
            return None
        return next(iter(self._transfers.values())).used_at + self._idle_s

    def _request_next(self, now: float, transfer: _Transfer) -> list[Effect[ChunkRequest]]:
        client = transfer.next_chunk.client
        transfer.used_at = now
        # Move the transfer to the end, as the most recently used one.
        self._transfers[client] = self._transfers.pop(client)
        if transfer.is_requested or not transfer.source.may_send:
            return []
        transfer.is_requested = True
        return [DeliverItem(transfer.next_chunk)]

    def _end(self, request: ChunkRequest, kind: bytes, *arguments: bytes) -> list[Effect[ChunkRequest]]:
        del self._transfers[request.client]
        return [self._send(request, kind, *arguments)]

    def _send(self, request: ChunkRequest, kind: bytes, *arguments: bytes) -> SendMessage:
        return SendMessage(CLIENTS, [request.client, _HEADER.pack(kind, request.attempt, request.number), *arguments])

    def _report_unknown(self, client: bytes, header: TransferHeader) -> SendMessage:
        """Tell a client that nobody works on its transfer, so that it does not mistake the silence for a slow read."""
        return SendMessage(CLIENTS, [client, TransferHeader(UNKNOWN, header.attempt).encode()])

    def _count_invalid_message(self) -> list[Effect[ChunkRequest]]:
        self.refused += 1
        return []
