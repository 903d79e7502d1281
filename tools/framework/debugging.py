"""Lets pdb read the terminal, in a node that shows a prompt and in its workers.

The prompt reads everything that is typed, and workers have no standard input. So a debugger asks the prompt for each of
its lines (``request_line`` in ``framework/terminal.py``).
"""

from __future__ import annotations

import contextlib
import io
import os
import socket
import sys
import traceback
from collections.abc import Iterator
from typing import Final

from zmesh.base.interpreter.patches import replacing_stream
from zmesh.base.system import HAS_UNIX_SOCKETS
from zmesh.tools.framework.console import print_error
from zmesh.tools.framework.terminal import request_line

DEBUGGER_FILES: Final = ("/bdb.py", "/pdb.py")
NO_PROMPT: Final = (
    "the debugger cannot read its commands, because the workers of --workers and --reload get them from the node's "
    "prompt: run zmesh-node on a terminal and without --json, or run it without workers"
)


class _DebuggerInput(io.TextIOWrapper):
    """Standard input. It behaves as before, except that a debugger gets its lines from the prompt."""

    def __init__(self, prompt_socket: socket.socket | None) -> None:
        # Use a copy of the descriptor. With descriptor 0, ``input`` would bypass ``readline`` and read the terminal.
        # Use no buffer either, because a buffered file cannot be closed while another thread reads from it.
        super().__init__(io.FileIO(os.dup(sys.stdin.fileno())), sys.stdin.encoding, sys.stdin.errors)
        self._prompt_socket = prompt_socket

    def readline(self, size: int = -1, /) -> str:  # type: ignore[override]  # typeshed's base class returns bytes
        # The reader is a debugger if one of pdb's source files is on the call stack.
        frames = traceback.walk_stack(sys._getframe())
        if not any(frame.f_code.co_filename.endswith(DEBUGGER_FILES) for frame, _ in frames):
            return super().readline(size)
        if self._prompt_socket is None:
            print_error(NO_PROMPT)
            return ""
        return request_line(self._prompt_socket).decode(self.encoding, "replace")


@contextlib.contextmanager
def debugging_at_prompt(prompt_socket: socket.socket | None) -> Iterator[None]:
    """Let debuggers in this process request their lines on this socket. None means that there is no prompt."""
    # A request for a line passes a file descriptor, which only Unix sockets can carry.
    if not HAS_UNIX_SOCKETS:
        yield
        return
    with _DebuggerInput(prompt_socket) as replacement, replacing_stream("stdin", replacement):
        yield
