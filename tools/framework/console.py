"""Writes the output of ``zmesh`` and ``zmesh-node``, and turns their errors into exit codes.

A ``Report`` is one item to print, with lines for people and fields for JSON. Control characters in data from the
network are escaped, so that a payload cannot move the terminal's cursor or forge a line.

This module does not import the network: ``zmesh`` prints the answers of a running node with this module alone.
"""

from __future__ import annotations

import atexit
import contextlib
import errno
import io
import json
import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from enum import IntEnum
from typing import NoReturn, TextIO

import msgspec

from zmesh.base.model import clean, now_ms
from zmesh.base.system import READER_GONE_ERRORS, prepare_output
from zmesh.base.system.restrictions import explaining_restrictions
from zmesh.errors import (
    ConfigurationError,
    InvitationError,
    NetworkError,
    Refused,
    UnknownAgent,
    UnknownJob,
    UsageError,
)


class Report(msgspec.Struct, frozen=True):
    """One item of a command's output, in two forms: lines for people, and fields for ``--json``.

    A running node sends reports to ``zmesh`` over the command socket, so the names of these fields must not change.
    """

    # The report's name in JSON, or "" if it is only for people.
    event: str
    # The text for people. It is empty if the report is only for JSON.
    lines: Sequence[str] = ()
    fields: Mapping[str, object] = {}
    # Print the time before each line, because the report is not the answer to a typed command.
    timed: bool = False
    # These bytes replace the lines. They are written unchanged to a pipe or a file.
    data: bytes | None = None
    # On a terminal, these lines follow ``data``.
    data_notes: Sequence[str] = ()
    # The lines are a remark for a person, and no part of the result. Print them to standard error if it is a terminal.
    beside_output: bool = False
    # The lines belong in a log, so print them to standard error even if that is not a terminal. With --json, the report
    # is printed as JSON instead, unless ``beside_output`` is set too.
    is_for_logs: bool = False
    # The command has found nothing. ``zmesh`` then fails, with the report's first line as its error message.
    is_failure: bool = False


# -- standard output ---------------------------------------------------------------------------------------------------

# This width is assumed if the terminal does not report one.
NARROW_COLUMNS = 80
DISK_IS_FULL = (errno.ENOSPC, errno.EDQUOT)
# Moves the cursor to the start of the line, and erases the line.
ERASE_LINE = "\r\x1b[K"


class Console:
    """Writes reports to ``out``, above the line that the user is typing.

    The callback ``lost`` is called once, when the output can no longer be written. With ``is_log``, a full disk does
    not count as such a failure, because it may have room again later. The console has a lock, because log records come
    from other threads.
    """

    def __init__(self, out: TextIO, *, as_json: bool, lost: Callable[[OSError], None], is_log: bool = False) -> None:
        self.as_json = as_json
        # The error that has ended the output, if any.
        self.loss: OSError | None = None
        self._out = out
        self._on_output_lost = lost
        self._is_log = is_log
        # This function renders the prompt's line while one is shown: see ``keep_below``.
        self._render_typed_line: Callable[[int], str] | None = None
        self._is_mid_line = False  # The user's code has printed a line without its end.
        self._lock = threading.RLock()
        if is_log and isinstance(out, io.TextIOWrapper):
            # The user's code prints to this stream too. Whole lines keep the output of several workers apart.
            out.reconfigure(line_buffering=True)

    def report(self, report: Report) -> None:
        """Write one report."""
        if report.is_for_logs and (report.beside_output or not self.as_json):
            _print_to_stderr(report)
        elif self.as_json:
            if report.event:
                self._write(_json_line({"event": report.event, "time_ms": now_ms(), **report.fields}) + "\n")
        elif report.beside_output:
            if sys.stderr.isatty():
                _print_to_stderr(report)
        elif report.data is None:
            now = time.strftime("%H:%M:%S  ") if report.timed else ""
            self.lines([now + line for line in report.lines])
        elif self._out.isatty():
            self.lines(report.data.decode(errors="backslashreplace").expandtabs().splitlines() or [""])
            self.lines(report.data_notes)
        else:
            self._write(report.data)

    def lines(self, lines: Sequence[str]) -> None:
        """Write plain lines, with escapes for characters that could move a terminal's cursor."""
        if lines:
            self._write("".join(f"{clean(line)}\n" for line in lines))

    def keep_below(self, typed_row: Callable[[int], str] | None) -> None:
        """Draw this line below all later output. None removes it.

        ``typed_row(width)`` returns the text of the line, which leaves the cursor where the user types.
        """
        with self._lock:
            self._finish_line()
            self._render_typed_line = typed_row
            self._write("" if typed_row is not None else ERASE_LINE)

    def redraw(self) -> None:
        """Draw the typed line again."""
        self._write("")

    @contextlib.contextmanager
    def making_room(self, *, ends_line: bool) -> Iterator[None]:
        """Hide the typed line while the caller writes to the terminal, and until that output ends a line."""
        with self._lock:
            if self._render_typed_line is not None and not self._is_mid_line:
                self._write(ERASE_LINE.encode())
            yield
            self._is_mid_line = not ends_line
            if ends_line:
                self.redraw()

    def _finish_line(self) -> None:
        """Move below an unfinished line, which the typed line would otherwise erase."""
        if self._is_mid_line:
            self._is_mid_line = False
            self._write(b"\n")

    def end(self) -> None:
        """Stop writing. Output for which the disk has no room is dropped."""
        try:
            self._out.flush()
        except OSError:
            discard_output()

    def _write(self, output: str | bytes) -> None:
        """Write and flush. A string is written above the typed line, which is then redrawn. Bytes go out unchanged."""
        with self._lock:
            self._finish_line()
            if self.loss is not None:
                return
            try:
                if isinstance(output, bytes):
                    self._out.buffer.write(output)
                elif self._render_typed_line is None:
                    self._out.write(output)
                else:
                    self._out.write(f"{ERASE_LINE}{output}{self._render_typed_line(self._columns())}")
                self._out.flush()
            except OSError as error:
                # The pipe's reader or the terminal is gone, or a disk is full.
                if self._is_log and error.errno in DISK_IS_FULL:
                    # The stream buffers some lines, and writes them first when there is room again.
                    return
                self.loss = error
                self._on_output_lost(error)

    def _columns(self) -> int:
        try:
            return os.get_terminal_size(self._out.fileno()).columns or NARROW_COLUMNS
        except OSError:
            return NARROW_COLUMNS


def _print_to_stderr(report: Report) -> None:
    print_error(*report.lines)


def print_error(*lines: str) -> None:
    """Write to standard error, with escapes as ``Console.lines`` does. If that fails, only these lines are lost."""
    with contextlib.suppress(OSError):
        print(*map(clean, lines), sep="\n", file=sys.stderr, flush=True)


@contextlib.contextmanager
def logging_to(console: Console, level: str) -> Iterator[logging.Handler]:
    """Log to standard error, or through the console if that is the same terminal."""
    on_its_terminal = sys.stderr.isatty() and sys.stdout.isatty() and not console.as_json
    handler = ConsoleLogHandler(console) if on_its_terminal else logging.StreamHandler()
    handler.setFormatter(LogFormatter("%(asctime)s %(levelname)s %(name)s: %(message)s"))
    # The root logger's level does not limit libraries that set the level of their own logger, such as zeroconf.
    handler.setLevel(level.upper())
    root = logging.getLogger()
    before = root.level
    root.addHandler(handler)
    root.setLevel(level.upper())
    try:
        yield handler
    finally:
        root.removeHandler(handler)
        root.setLevel(before)


class LogFormatter(logging.Formatter):
    """Keeps a message on one line, and indents a traceback, so that no text in them can pass for another record."""

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802 -- the name in ``logging``
        return clean(super().formatMessage(record))

    def format(self, record: logging.LogRecord) -> str:
        first, *traceback = super().format(record).split("\n")
        return "\n".join([first, *(f"  {clean(line)}" for line in traceback)])


class ConsoleLogHandler(logging.Handler):
    """Writes log records through the console, so that they do not interrupt the line being typed."""

    def __init__(self, console: Console) -> None:
        super().__init__()
        self._console = console

    def emit(self, record: logging.LogRecord) -> None:
        """Write the record, with the traceback of an exception."""
        self._console.lines(self.format(record).splitlines())


# -- input -------------------------------------------------------------------------------------------------------------

# No message can be larger than this.
MAX_INPUT_BYTES = 64 * 1024 * 1024


def read_input(name: str) -> bytes:
    """The contents of a file that an argument names; - is standard input. Raises ``UsageError``."""
    try:
        if name == "-":
            data = sys.stdin.buffer.read(MAX_INPUT_BYTES + 1)
        else:
            with open(os.path.expanduser(name), "rb") as file:
                data = file.read(MAX_INPUT_BYTES + 1)
    except OSError as error:
        advice = ""
        if isinstance(error, FileNotFoundError):
            # An argument "@NAME" names a file, but the user may have meant that text itself.
            advice = f"; write a literal value that starts with @ as @@{name}"
        raise UsageError(f"cannot read {name!r}: {error.strerror}{advice}") from None
    if len(data) > MAX_INPUT_BYTES:
        raise UsageError(f"{name!r} exceeds the maximum message size ({MAX_INPUT_BYTES >> 20} MiB): send it in parts")
    return data


# -- exit: one sentence on standard error, and an exit code for scripts ------------------------------------------------


class ExitCode(IntEnum):
    """The exit codes of ``zmesh-node`` and ``zmesh`` (docs/reference/command-line.md)."""

    OK = 0
    FAILED = 1
    USAGE = 2
    REFUSED = 3
    NOBODY = 4  # The agent, job, key or message was not found.
    INCOMPLETE = 5
    INTERRUPTED = 130


class NoSuchKey(NetworkError):
    """A requested key has no value."""


class NoSuchMessage(NetworkError):
    """No node knows the state of a message."""


class Incomplete(NetworkError):
    """A command has done its work, but not on all machines, or not all of it. Raised after the command's reports."""


# All other errors are failures at run time.
_CODES: tuple[tuple[type[NetworkError], ExitCode], ...] = (
    (Incomplete, ExitCode.INCOMPLETE),
    (InvitationError, ExitCode.REFUSED),
    (Refused, ExitCode.REFUSED),
    (UnknownAgent, ExitCode.NOBODY),
    (UnknownJob, ExitCode.NOBODY),
    (NoSuchKey, ExitCode.NOBODY),
    (NoSuchMessage, ExitCode.NOBODY),
    (UsageError, ExitCode.USAGE),
)


def exit_code_of(error: NetworkError) -> ExitCode:
    """The exit code for an error that ended the program."""
    return next((code for kind, code in _CODES if isinstance(error, kind)), ExitCode.FAILED)


def error_lines(error: NetworkError) -> list[str]:
    """The escaped text of an error.

    An error may quote text from other nodes, so its line breaks are escaped too. The exception is an error that lists
    the mistakes in a file, which keeps one line for each mistake.
    """
    if isinstance(error, ConfigurationError) and hasattr(error, "problems"):
        return [clean(line) for line in str(error).split("\n")]
    return [clean(str(error))]


def run_program(program: str, body: Callable[[], int]) -> int:
    """Run a program, and convert whatever ends it to an exit code and at most one sentence.

    An exception that is not a ``NetworkError`` is a bug. It is not caught, because a bug report needs the traceback.
    """
    try:
        with explaining_restrictions():
            _prepare_streams()
            return body()
    except NetworkError as error:
        first, *more = error_lines(error)
        print_error(f"{program}: {first}", *more)
        return exit_code_of(error)
    except KeyboardInterrupt:
        # A second interruption, while Python exits, would change the code.
        atexit.register(signal.signal, signal.SIGINT, signal.SIG_IGN)
        return ExitCode.INTERRUPTED
    except BrokenPipeError:
        # The reader of our output is gone. Prevent another error from the flush at Python's exit.
        discard_output()
        return ExitCode.FAILED
    except SystemExit as ended:
        # argparse exits this way after --help.
        return ended.code if isinstance(ended.code, int) else ExitCode.OK


def _json_line(fields: Mapping[str, object]) -> str:
    try:
        return json.dumps(fields)
    except RecursionError:
        from zmesh.frontend.json_input import for_json  # Few commands need this module.

        return json.dumps(for_json(fields))


def output_lost(error: OSError) -> NoReturn:
    """End the program because its output cannot be written. If the reader has gone, the program ends silently."""
    if error.errno in READER_GONE_ERRORS:
        raise BrokenPipeError from error
    discard_output()
    raise NetworkError(f"cannot write to standard output: {error.strerror}") from error


def _prepare_streams() -> None:
    """Open substitutes for closed standard streams, and make the output accept every character.

    Otherwise the first socket would get the number of a closed stream, and receive whatever is printed; and a character
    missing from the terminal's encoding would end the program.
    """
    # The order matters, because each opened file gets the lowest free descriptor.
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            descriptor = os.open(os.devnull, os.O_RDWR)
            # Workers and other child processes need the substitute too.
            os.set_inheritable(descriptor, True)
            stream = os.fdopen(descriptor, mode, encoding="utf-8", errors="backslashreplace", closefd=False)
            setattr(sys, name, stream)
            setattr(sys, f"__{name}__", stream)
    prepare_output()
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")


def discard_output() -> None:
    """Redirect standard output to /dev/null, so that later output causes no errors."""
    # A standard output without a descriptor needs no redirection.
    with contextlib.suppress(OSError, ValueError):
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
