"""Standard input and output on Linux and macOS. These docstrings also define the interface of ``windows/console.py``.

The prompt of ``zmesh-node`` reads single keys without echo, and draws the typed line itself. This module switches the
terminal to that mode and back. A debugger must not compete with the prompt for the keys, so it asks the prompt's reader
for each line, over a socket.

``shlex``, ``termios`` and ``tty`` are imported on first use, so programs that do not need them never load them.
"""

from __future__ import annotations

import errno
import os
import signal
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from types import FrameType
from typing import Any, Final, TextIO

from zmesh.base.system.common import INPUT_READ_BYTES, InputReader
from zmesh.base.system.posix import wait_for_input

# A write to standard output fails with one of these errors if its pipe or terminal is gone.
READER_GONE_ERRORS: Final = (errno.EPIPE, errno.EIO)

_original_modes: dict[int, list[Any]] = {}  # This maps the descriptor of each changed terminal to its original mode.


def is_interactive(stdin: TextIO, stdout: TextIO) -> bool:
    """Whether a user can type here and see the output: both are terminals, and this is the foreground job."""
    if not (stdin.isatty() and stdout.isatty()) or os.environ.get("TERM", "dumb") == "dumb":
        return False
    return _in_foreground(stdin.fileno())


def quote_program(path: str) -> str:
    """A program's path, as the user types it to begin a shell command. Only Windows has special rules for it."""
    return quote_argument(path)


def quote_argument(argument: str) -> str:
    """A path or a pip requirement such as ``.[gateway]``, as the user types it after a program's name."""
    import shlex

    return shlex.quote(argument)


def prepare_output() -> None:
    """Make standard output accept escape sequences and UTF-8. Only Windows has to be asked."""


def write_to_terminal(descriptor: int, data: bytes) -> int:
    """Write bytes in the encoding of the standard streams. Returns how many were written."""
    return os.write(descriptor, data)


def input_reader(descriptor: int, requests: socket.socket | None) -> InputReader:
    """A reader of standard input. While it waits, debuggers can ask it for a line on the socket ``requests``."""
    return _WaitingReader(descriptor, requests)


class _WaitingReader:
    """An ``InputReader`` that blocks until there is input. ``stop`` interrupts the wait by writing to a pipe."""

    def __init__(self, descriptor: int, requests: socket.socket | None) -> None:
        self._descriptor = descriptor
        self._requests = requests
        self._wake_reader, self._wake_writer = os.pipe()

    def read(self) -> bytes | None:
        """Wait for the next bytes. Returns ``b""`` at the end of the input, and None after ``stop``."""
        while True:
            watched = [self._descriptor, self._wake_reader]
            if self._requests is not None:
                watched.append(self._requests.fileno())
            readable = wait_for_input(watched)
            if self._wake_reader in readable:
                return None
            if self._requests is None or self._requests.fileno() not in readable:
                break
            _read_line_for_debugger(self._descriptor, self._wake_reader, self._requests)
        try:
            return os.read(self._descriptor, INPUT_READ_BYTES)
        except OSError:  # EIO means that the terminal hung up, so there is no more input.
            return b""

    def stop(self) -> None:
        os.write(self._wake_writer, b"w")  # Closing is not enough, because a forked process may have a copy.
        os.close(self._wake_writer)

    def close(self) -> None:
        os.close(self._wake_reader)


def _read_line_for_debugger(terminal: int, stop_pipe: int, requests: socket.socket) -> None:
    """Answer one request on ``requests`` with the next line that the user types.

    The request carries a pipe for the answer, and one that reaches EOF if the debugger's process ends. The terminal
    returns to its original mode meanwhile, so that it echoes and edits the line itself. zmesh's prompt cannot do that
    while a debugger blocks the event loop.
    """
    import termios

    _, pipes, _, _ = socket.recv_fds(requests, bufsize=1, maxfds=2)
    with ExitStack() as stack, suppress(OSError, termios.error):
        for pipe in pipes:
            stack.callback(os.close, pipe)
        if len(pipes) < 2:  # This process has too many open files.
            return
        answer_pipe, exit_pipe = pipes
        mode = termios.tcgetattr(terminal)
        termios.tcsetattr(terminal, termios.TCSANOW, _original_modes.get(terminal, mode))
        try:
            # The wait also ends if the reader is stopped, or if the debugger's process has ended.
            readable = wait_for_input((terminal, stop_pipe, exit_pipe))
            line = os.read(terminal, INPUT_READ_BYTES) if readable == [terminal] else b""
        finally:
            termios.tcsetattr(terminal, termios.TCSANOW, mode)
        os.write(answer_pipe, line)


@contextmanager
def reading_keys(descriptor: int, redraw: Callable[[], None]) -> Iterator[None]:
    """Read single characters without echo. Ctrl-C and Ctrl-Z still work, and ``fg`` shows the typed line again."""
    import termios
    import tty

    _original_modes[descriptor] = termios.tcgetattr(descriptor)

    def enter() -> None:
        if _in_foreground(descriptor):
            # TCSAFLUSH would discard the characters that were typed earlier.
            tty.setcbreak(descriptor, termios.TCSADRAIN)

    # After Ctrl-Z and ``fg``, the shell has reset the terminal's mode, and has written over the prompt.
    def resumed(_signum: int, _frame: FrameType | None) -> None:
        enter()
        redraw()

    previous = signal.signal(signal.SIGCONT, resumed)
    enter()
    try:
        yield
    finally:
        signal.signal(signal.SIGCONT, previous)
        restore_terminals()


def restore_terminals() -> None:
    """Restore the original modes of all terminals. Also called before an exit that runs no ``finally``."""
    while _original_modes:
        import termios

        descriptor, attributes = _original_modes.popitem()
        if _in_foreground(descriptor):
            with suppress(termios.error):  # it hung up, so there is nothing to restore
                termios.tcsetattr(descriptor, termios.TCSADRAIN, attributes)


def _in_foreground(descriptor: int) -> bool:
    try:
        return os.tcgetpgrp(descriptor) == os.getpgrp()
    except OSError:  # not our controlling terminal, or gone: changing its mode could stop us with SIGTTOU
        return False
