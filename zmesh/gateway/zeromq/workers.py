"""``WorkerEndpoint``: serves a Majordomo worker as a function of the mesh.

Majordomo is ZeroMQ's protocol for named services, and the gateway plays its broker. A worker sends READY with a
function's name. It then gets a REQUEST for each call, and answers with FINAL, which for a stream follows a PARTIAL for
each item. Both sides send HEARTBEAT, and either can end the service with DISCONNECT.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncGenerator, Callable
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from zmesh.errors import NetworkError, UsageError
from zmesh.frontend.errors import ClientError, ExternalWorkerLost
from zmesh.gateway.limits import MIB
from zmesh.gateway.services.external_functions import ExternalFunction, FunctionDeclaration
from zmesh.gateway.zeromq.messages import ERROR, WORKER_1, WORKER_2, decode_map, error_body

if TYPE_CHECKING:
    from zmesh import AgentMessage
    from zmesh.base.process.tasks import Tasks
    from zmesh.frontend.authorization import Caller
    from zmesh.transport.curve_router import CurveConnection

HEARTBEAT_S: Final = 1.0
# An idle worker is dropped after this many intervals of silence. The workers in the ZeroMQ Guide send a heartbeat only
# every 2.5 to 5 s.
MAX_MISSED_HEARTBEATS: Final = 10
MAX_ABANDONED_HEARTBEATS: Final = 300  # This applies instead while a worker is busy with a call that nobody waits for.
# A refusal is delayed, because a worker reconnects at once after DISCONNECT, and would otherwise retry in a tight loop.
REFUSAL_DELAY_S: Final = 0.25
# A larger declaration of a function is not parsed. After parsing, a lower limit applies to its size without whitespace.
MAX_DECLARATION_BYTES: Final = 4 * MIB
MAX_UNREAD_BYTES: Final = 16 * MIB  # Majordomo has no flow control, so a call fails if its caller is this far behind.
# Each unread result counts this much more than its size, so that the limit also applies to empty results.
ITEM_OVERHEAD_BYTES: Final = 64
MAX_ERROR_CHARS: Final = 4096

# The keys are the headers of Majordomo's two versions. The code of a command is its position, counted from 1.
_COMMANDS: Final = {
    WORKER_1: ("READY", "REQUEST", "FINAL", "HEARTBEAT", "DISCONNECT"),
    WORKER_2: ("READY", "REQUEST", "PARTIAL", "FINAL", "HEARTBEAT", "DISCONNECT"),
}


class _WorkerCall:
    """A call that a worker has not finished. Majordomo cannot cancel it, so it may outlast its caller."""

    def __init__(self, on_end: Callable[[], None]) -> None:
        self.is_awaited = True
        self._on_end = on_end
        # The results are followed by None if the call succeeds, or by its error.
        self._unread: asyncio.Queue[bytes | Exception | None] = asyncio.Queue()
        self._unread_bytes = 0

    def add(self, result: bytes) -> None:
        if not self.is_awaited:
            return
        self._unread_bytes += len(result) + ITEM_OVERHEAD_BYTES
        if self._unread_bytes <= MAX_UNREAD_BYTES:
            self._unread.put_nowait(result)
            return
        self.is_awaited = False
        text = f"the worker is more than {MAX_UNREAD_BYTES} bytes ahead of its caller: send less, or more slowly"
        self._unread.put_nowait(ClientError(text))

    def end(self, error: Exception | None = None) -> None:
        self._unread.put_nowait(error)
        self._on_end()

    async def next_result(self) -> bytes | None:
        """The next result, or None after the last. Raises the call's error."""
        result = await self._unread.get()
        if isinstance(result, Exception):
            raise result
        self._unread_bytes -= len(result or b"") + ITEM_OVERHEAD_BYTES
        return result


class WorkerEndpoint:
    """The broker's side of the worker protocol, for one connection. It serves a function after the worker's READY."""

    def __init__(self, caller: Caller, connection: CurveConnection, tasks: Tasks, warn: Callable[[str], None]) -> None:
        """``warn`` logs why the worker gets no calls."""
        self._worker_identity = caller
        self._connection = connection
        self._tasks = tasks
        # The envelope and the protocol header of the worker's last message. Each message to it begins with them.
        self._head: tuple[bytes, ...] = ()
        # The worker may repeat its READY, but only with these same frames.
        self._ready_frames: list[bytes] = []
        self._is_stream = False
        self._function: ExternalFunction | None = None
        self._heartbeat_timer: asyncio.TimerHandle | None = None
        self._missed_heartbeats = 0
        # The unfinished calls, by the *address* that the worker repeats in its replies.
        self._calls: dict[bytes, _WorkerCall] = {}
        self._warn = warn
        self._disconnecting: asyncio.Task[None] | None = None

    def receive(self, head: tuple[bytes, ...], frames: list[bytes]) -> None:
        """Handle the frames after a worker's protocol header."""
        self._head = head
        self._missed_heartbeats = 0
        commands = _COMMANDS[head[-1]]
        # The first frame must be a single byte, the command's code. Anything else leaves ``command`` None.
        code = frames[0][0] if frames and len(frames[0]) == 1 else 0
        command = commands[code - 1] if 1 <= code <= len(commands) else None
        try:
            self._worker_identity.check_valid()
            if command == "READY":
                self._register(frames[1:])
            elif command == "DISCONNECT":
                self.close()
            elif command in (None, "REQUEST"):
                raise UsageError("this is not a command of a Majordomo worker: begin with READY, the byte 0x01")
            elif self._function is None:  # The node may have restarted. The worker responds with READY.
                self._send_disconnect()
            elif command in ("PARTIAL", "FINAL"):
                self._receive_reply(frames[1:], is_final=command == "FINAL")
        except NetworkError as error:
            self._warn(str(error))
            self.close()
            self._send_disconnect(*error_body(error))

    def close(self) -> None:
        """Stop serving the function, and fail its running calls."""
        if self._function is None:
            return
        self._function.close()
        self._function = None
        if self._heartbeat_timer is not None:
            self._heartbeat_timer.cancel()
        while self._calls:
            _, call = self._calls.popitem()
            call.end(ExternalWorkerLost())

    def _send_disconnect(self, *error: bytes) -> None:
        """Send DISCONNECT, unless one still waits for its delay or for room in the connection's queue."""
        if self._disconnecting is None or self._disconnecting.done():
            message = self._message("DISCONNECT", *error)
            # A refusal is never sent at once: see ``REFUSAL_DELAY_S``.
            was_sent = not error and self._connection.try_send(message)
            if not was_sent:
                self._disconnecting = self._tasks.spawn(self._send_later(message), "a ZeroMQ DISCONNECT")

    async def _send_later(self, message: list[bytes]) -> None:
        await asyncio.sleep(REFUSAL_DELAY_S)
        await self._connection.send(message)

    def _message(self, command: str, *frames: bytes) -> list[bytes]:
        protocol = self._head[-1]
        code = _COMMANDS[protocol].index(command) + 1
        return [*self._head, bytes([code]), *frames]

    def _register(self, frames: list[bytes]) -> None:
        if self._function is not None:
            if frames != self._ready_frames:
                raise UsageError(f"this socket already serves {self._function.name!r}: use one for each function")
            return
        if not 1 <= len(frames) <= 2:
            raise UsageError("READY must be followed by the function's name, and optionally by its declaration")
        name = frames[0].decode(errors="replace")
        if name.startswith(("zmesh.", "mmi.")):
            raise UsageError("names that begin with 'zmesh.' or 'mmi.' are reserved: choose another name")
        if len(frames[-1]) > MAX_DECLARATION_BYTES:
            raise UsageError(f"the declaration of {name:.200} has {len(frames[-1])} bytes: shorten its schemas")
        declared = decode_map(b"".join(frames[1:]), FunctionDeclaration, f"the declaration of {name:.200}")
        if declared.stream and self._head[-1] == WORKER_1:
            raise UsageError("a stream needs version 2 of Majordomo: use the header 'MDPW02'")
        declared = replace(declared, concurrency=declared.concurrency or 1)
        self._function = ExternalFunction(self._worker_identity, name, declared, self._invoke, self._tasks, self._warn)
        self._ready_frames = frames
        self._is_stream = declared.stream
        self._send_heartbeat_or_drop()

    def _send_heartbeat_or_drop(self) -> None:
        """Send a heartbeat, or drop the worker if it has been silent for too long.

        A busy worker may be unable to send heartbeats, so its silence does not count while callers are waiting for it.
        """
        has_waiting_callers = any(call.is_awaited for call in self._calls.values())
        runs_only_abandoned_calls = bool(self._calls) and not has_waiting_callers
        if runs_only_abandoned_calls and self._function is not None:
            # Other callers may be queued behind the abandoned calls.
            has_waiting_callers = self._function.has_waiting_calls
        if not has_waiting_callers:
            self._missed_heartbeats += 1

        max_missed = MAX_ABANDONED_HEARTBEATS if self._calls else MAX_MISSED_HEARTBEATS
        if not self._connection.is_open:  # A busy socket reports this late.
            self.close()
        elif self._missed_heartbeats > max_missed:
            self._warn("it has stopped sending heartbeats")
            self.close()
            self._send_disconnect()
        else:
            self._connection.try_send(self._message("HEARTBEAT"))
            self._heartbeat_timer = asyncio.get_running_loop().call_later(HEARTBEAT_S, self._send_heartbeat_or_drop)

    def _receive_reply(self, frames: list[bytes], *, is_final: bool) -> None:
        """Handle PARTIAL or FINAL.

        The frames are ``[address, b"", result]``, in which the result is optional. A FINAL can instead report an error
        with ``[address, b"", ERROR, type, text]``.
        """
        is_error = is_final and len(frames) == 5 and frames[2] == ERROR
        has_valid_length = is_error or len(frames) in (2, 3)
        if not has_valid_length or frames[1] != b"":
            raise UsageError("a reply must have the request's address, an empty frame, and the result in one frame")
        if not (is_final or self._is_stream):
            raise UsageError('PARTIAL is only for streams: declare the function with {"stream": true}')
        address, _, *body = frames
        if address not in self._calls:  # The call is from before a restart or a DISCONNECT.
            return
        if is_error:
            type_and_text = b": ".join(body[1:]).decode(errors="replace")
            self._calls.pop(address).end(ClientError(type_and_text[:MAX_ERROR_CHARS]))
            return
        only_ends_stream = is_final and self._is_stream and not any(body)
        if not only_ends_stream:
            self._calls[address].add(b"".join(body))
        if is_final:
            self._calls.pop(address).end()

    async def _invoke(self, _: AgentMessage, arguments: bytes, on_end: Callable[[], None]) -> AsyncGenerator[bytes]:
        """Send a call to the worker, and yield its results. ``on_end`` is called when the worker is free again."""
        # The prefix asks the workers of ``zmesh.patterns`` to report their errors. The rest is random, so that a reply
        # from before a restart matches no new call.
        address = f"zmesh1:{secrets.token_hex(8)}".encode()
        call = self._calls[address] = _WorkerCall(on_end)
        is_sent = False
        try:
            await self._connection.send(self._message("REQUEST", address, b"", arguments))
            is_sent = True
            while (result := await call.next_result()) is not None:
                yield result
        finally:
            call.is_awaited = False
            if not is_sent and address in self._calls:
                self._calls.pop(address).end()
