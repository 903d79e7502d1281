"""Standard input and output on Windows. Keys are translated to the bytes that a POSIX terminal would send.

``posix_terminal.py`` documents the public functions that both systems have.
"""

from __future__ import annotations

import sys

assert sys.platform == "win32"

import codecs
import ctypes
import errno
import io
import os
import re
import socket
import stat
import struct
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from ctypes import byref
from ctypes.wintypes import DWORD
from typing import Final, TextIO

from zmesh.base.system.common import INPUT_READ_BYTES, InputReader
from zmesh.base.system.windows.api import check, handle_of, kernel32

# The C runtime reports a write to a closed pipe as EINVAL.
READER_GONE_ERRORS: Final = (errno.EPIPE, errno.EINVAL)

_INPUT_POLL_S: Final = 0.02
_CONSOLE_WAIT_MS: Final = 100  # A reader notices ``stop`` within this time.
_ESCAPE_SEQUENCE_MODES: Final = 0x1 | 0x4  # ENABLE_PROCESSED_OUTPUT and ENABLE_VIRTUAL_TERMINAL_PROCESSING
# An ``INPUT_RECORD`` has its type, and for a key: whether it is down, its repetitions, its code, and its character.
_INPUT_RECORD: Final = struct.Struct("<H2xiHH2x2s4x")
_KEY_EVENT: Final = 0x1
_VK_MENU: Final = 0x12  # Windows calls the Alt key "menu".
_KEY_SEQUENCES: Final = {
    0x0D: "\n",  # VK_RETURN
    0x23: "\x1b[F",  # VK_END
    0x24: "\x1b[H",  # VK_HOME
    0x25: "\x1b[D",  # VK_LEFT
    0x26: "\x1b[A",  # VK_UP
    0x27: "\x1b[C",  # VK_RIGHT
    0x28: "\x1b[B",  # VK_DOWN
    0x2E: "\x1b[3~",  # VK_DELETE
}


def _console_mode(descriptor: int) -> int | None:
    """Returns None if this is no console. ``isatty`` cannot tell, because it is also true of NUL."""
    mode = DWORD()
    return mode.value if kernel32.GetConsoleMode(handle_of(descriptor), byref(mode)) else None


def is_interactive(stdin: TextIO, stdout: TextIO) -> bool:
    return all(stream.isatty() and _console_mode(stream.fileno()) is not None for stream in (stdin, stdout))


def quote_program(path: str) -> str:
    if re.fullmatch(r"[\w.:\\-]+", path):
        return path
    return f'& "{path}"'  # PowerShell runs a quoted path only with this operator.


def quote_argument(argument: str) -> str:
    return f'"{argument}"'  # cmd.exe does not know single quotes.


def prepare_output() -> None:
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError):  # The stream may have no descriptor.
            mode = _console_mode(stream.fileno())
            if mode is not None:
                kernel32.SetConsoleMode(handle_of(stream.fileno()), mode | _ESCAPE_SEQUENCE_MODES)
            elif isinstance(stream, io.TextIOWrapper) and "PYTHONIOENCODING" not in os.environ:
                # Python would use a legacy code page for pipes and files, but JSON must be UTF-8.
                stream.reconfigure(encoding="utf-8", errors=stream.errors)


def write_to_terminal(descriptor: int, data: bytes) -> int:
    # ``open`` recognizes a console, and converts from UTF-8. ``os.write`` would use the console's code page.
    with open(descriptor, "wb", buffering=0, closefd=False) as terminal:
        return terminal.write(data)


def reading_keys(descriptor: int, redraw: Callable[[], None]) -> AbstractContextManager[None]:
    return nullcontext()  # ``input_reader`` reads key events, which have no echo in any mode.


def restore_terminals() -> None:
    """Does nothing, because ``reading_keys`` changes no mode."""


class _PollingReader:
    """Polls standard input. A blocked read would block every other use of the handle, such as starting a subprocess."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._stopped = threading.Event()
        # A character outside the Basic Multilingual Plane arrives as two events.
        self._decoder = codecs.getincrementaldecoder("utf-16-le")("replace")

    def read(self) -> bytes | None:
        """Wait for the next bytes. Returns ``b""`` at the end of the input, and None after ``stop``."""
        try:
            is_console = _console_mode(self._descriptor) is not None
            is_pipe = stat.S_ISFIFO(os.fstat(self._descriptor).st_mode)
            while not self._stopped.is_set():
                if is_console:
                    keys = self._read_keys()
                    if keys:
                        return keys.encode()
                elif not is_pipe or self._has_piped_data():
                    return os.read(self._descriptor, INPUT_READ_BYTES)
                else:
                    self._stopped.wait(_INPUT_POLL_S)
        except OSError:  # The pipe or the console was closed.
            return b""
        return None

    def stop(self) -> None:
        self._stopped.set()

    def close(self) -> None:
        """Does nothing, because this reader opens no files."""

    def _has_piped_data(self) -> bool:
        available = DWORD()
        check(kernel32.PeekNamedPipe(handle_of(self._descriptor), None, 0, None, byref(available), None))
        return available.value > 0

    def _read_keys(self) -> str:
        """Wait briefly for console events, and return the keys among them."""
        console = handle_of(self._descriptor)
        kernel32.WaitForSingleObject(console, _CONSOLE_WAIT_MS)
        count = DWORD()
        check(kernel32.GetNumberOfConsoleInputEvents(console, byref(count)))
        record = ctypes.create_string_buffer(_INPUT_RECORD.size)
        keys = ""
        for _ in range(count.value):
            check(kernel32.ReadConsoleInputW(console, record, 1, byref(DWORD())))
            event_type, is_down, repetitions, key, character = _INPUT_RECORD.unpack(record.raw)
            # A character that the keyboard lacks arrives with the release of the Alt key.
            if event_type == _KEY_EVENT and (is_down or key == _VK_MENU):
                if key in _KEY_SEQUENCES:
                    keys += _KEY_SEQUENCES[key] * repetitions
                elif character != b"\0\0":  # Keys such as Shift have no character.
                    keys += self._decoder.decode(character) * repetitions
        return keys


def input_reader(descriptor: int, requests: socket.socket | None) -> InputReader:
    return _PollingReader(descriptor)
