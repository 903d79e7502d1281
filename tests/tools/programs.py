"""Running ``zmesh-node`` and ``zmesh``: within this process, or as real processes on pipes or on a real terminal.

| | within this process | as a real process |
|---|---|---|
| a node | ``node_here`` | ``start_node``, ``node_on_a_terminal`` |
| a command that a running node executes | ``run_via_node`` | ``run``, ``Program`` |
| a command that reads files, or joins as a client | ``run_here`` | ``run``, ``Program`` |

A real process takes ten times as long. It is for what only a process has: signals, standard streams, a terminal.
Everything waits for a condition, with ``PATIENCE_S`` as the bound of a test that has failed.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import functools
import io
import json
import logging
import os
import pty
import re
import select
import signal
import subprocess
import sys
import termios
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Self
from unittest import mock

import pytest

from perf.harness.servers import node_port
from tests.support import python_path
from zmesh.base.config import NetworkConfig
from zmesh.tools import cli, command_server, node
from zmesh.tools import main as shell
from zmesh.tools.framework.terminal import StopRequest

PATIENCE_S = 90.0  # for what takes a second or two on an idle machine
POLL_S = 0.05
ROOT = Path(__file__).parents[2]
_newer = ROOT / "build" / "newer-python"
NEWER_PYTHON = _newer / "bin" / "python" if (_newer / ".installed").exists() else None  # `make test-all` installs it
Event = dict[str, Any]
UNBUFFERED = {"PYTHONUNBUFFERED": "1"}  # for the examples, which only print
DEFAULT_TIMES = {
    "ZMESH_PRESET": ""
}  # for tests of the defaults, and those that wait until a silent node counts as dead


def slow(*cases: object) -> list[Any]:
    """These cases of a parametrised test, for ``make test-extended``."""
    return [pytest.param(*(case if isinstance(case, tuple) else (case,)), marks=pytest.mark.slow) for case in cases]


def environment(home: Path, more: Mapping[str, str] | None = None) -> dict[str, str]:
    """The variables of a process of this home: the project to import, and none of the developer's own settings."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("ZMESH_")}
    on_loopback = {"ZMESH_LISTEN": "tcp://127.0.0.1:0", "ZMESH_MDNS": "0"}
    ours = {"PYTHONPATH": python_path(ROOT), "ZMESH_HOME": str(home), "ZMESH_PRESET": "patient", "TERM": "xterm"}
    return inherited | ours | on_loopback | dict(more or {})


def config_of(home: Path, **more: Any) -> NetworkConfig:
    """For a node of the test itself, beside the programs of this home."""
    return NetworkConfig(home=home, listen="tcp://127.0.0.1:0", mdns=False, preset="patient", **more)


def command(program: str, *arguments: str) -> list[str]:
    """The command line of ``zmesh-node`` or ``zmesh``."""
    module = {"zmesh-node": "zmesh.tools.node", "zmesh": "zmesh.tools.main"}[program]
    return [sys.executable, "-m", module, *arguments]


def example(name: str, *arguments: str) -> list[str]:
    """The command line of a program in ``examples/``."""
    return [sys.executable, str(ROOT / "examples" / f"{name}.py"), *arguments]


def soon(found: Callable[[], Any], complaint: str) -> Any:
    """Ask again and again until the answer is true, and return it."""
    deadline = time.monotonic() + PATIENCE_S
    while not (answer := found()):
        assert time.monotonic() < deadline, complaint
        time.sleep(POLL_S)
    return answer


def statuses(members: Callable[[], list[Event]]) -> dict[str, str]:
    """The status of each member, when none is suspected: on a busy machine, a healthy node can be for a moment."""
    deadline = time.monotonic() + PATIENCE_S
    while "inactive" in (found := {member["node_id"]: member["status"] for member in members()}).values():
        assert time.monotonic() < deadline, found
        time.sleep(POLL_S)
    return found


class Running:
    """A program that runs, with JSON events, or plain lines, on standard output, and commands on standard input."""

    def __init__(self) -> None:
        self.events: list[Event] = []
        self._errors: list[str] = []
        self._news = threading.Condition()
        self._has_ended = False

    def __enter__(self) -> Self:
        return self

    def write(self, line: str) -> None:
        """Give it a line on standard input."""
        raise NotImplementedError

    def type(self, line: str) -> Event:
        """Give it a command and return the result, or the error."""
        seen = len(self.events)
        self.write(line)
        return self.expect(lambda event: event["event"] in ("result", "error"), since=seen)

    def invite(self) -> str:
        """A new join string from this node, which has ``--json``."""
        self.event("banner")
        return str(self.type("invite")["join"])

    def expect(self, wanted: Callable[[Event], bool], since: int = 0) -> Event:
        """The first such event, when it is there."""

        def found() -> Event | None:
            return next((event for event in self.events[since:] if wanted(event)), None)

        with self._news:
            self._news.wait_for(lambda: found() is not None or self._has_ended, PATIENCE_S)
        event = found()
        assert event is not None, f"no such event among {self.events}; standard error: {''.join(self._errors)}"
        return event

    def event(self, name: str, /, **fields: object) -> Event:
        """The first event of this name with these fields, when it is there."""
        return self.expect(lambda event: event["event"] == name and fields.items() <= event.items())

    def line(self, part: str) -> str:
        """The first plain line with this in it, when it is there."""
        return str(self.expect(lambda event: event["event"] == "line" and part in event["text"])["text"])

    def error(self, part: str) -> str:
        """The first line with this in it on standard error, when it is there."""
        deadline = time.monotonic() + PATIENCE_S
        while not (found := [line for line in self._errors if part in line]):
            assert time.monotonic() < deadline, f"{part!r} is not on standard error: {''.join(self._errors)}"
            time.sleep(0.01)
        return found[0]

    def wait_until(self, condition: Callable[[], bool], complaint: str) -> None:
        """Wait for something that the program does, and does not print."""
        deadline = time.monotonic() + PATIENCE_S
        while not condition():
            assert not self._has_ended, f"{complaint}: {''.join(self._errors)}"
            assert time.monotonic() < deadline, complaint
            time.sleep(0.01)

    def _note(self, output: str) -> None:
        with self._news:
            for line in output.removesuffix("\n").split("\n"):
                self.events.append(
                    json.loads(line) if line.startswith("{") else {"event": "line", "text": line.strip()}
                )
            self._news.notify_all()

    def _note_end(self) -> None:
        with self._news:
            self._has_ended = True
            self._news.notify_all()


# -- real processes ----------------------------------------------------------------------------------------------------


def run(program: str, *arguments: str, home: Path, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
    """Run the program to its end."""
    return subprocess.run(
        command(program, *arguments),
        env=environment(home),
        cwd=home,
        input=stdin,
        capture_output=True,
        check=False,
        timeout=PATIENCE_S,
    )


class Program(Running):
    """A real process, which is killed at the end of its ``with``."""

    def __init__(self, arguments: list[str], *, home: Path, more: Mapping[str, str] | None = None) -> None:
        super().__init__()
        self._process = subprocess.Popen(
            arguments,
            env=environment(home, more),
            cwd=home,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,  # a group of its own, with all that it starts
        )
        self._readers = [threading.Thread(target=self._read), threading.Thread(target=self._read_errors)]
        for reader in self._readers:
            reader.start()

    def __exit__(self, *_: object) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        _, errors = self.wait()
        print(errors)  # pytest shows it if the test fails

    def write(self, line: str) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(f"{line}\n")
        self._process.stdin.flush()

    def write_until(self, line: str, heard_by: Program, part: str) -> None:
        """Give it the line again and again until the other one prints ``part``.

        For groups alone: somebody who has just been seen to join may still be a moment from being subscribed.
        """
        deadline = time.monotonic() + PATIENCE_S
        while not any(part in event["text"] for event in heard_by.events if event["event"] == "line"):
            assert time.monotonic() < deadline, f"{line!r} is not heard among {heard_by.events}"
            self.write(line)
            with heard_by._news:
                heard_by._news.wait(1.0)

    @property
    def pid(self) -> int:
        return self._process.pid

    def session(self) -> list[int]:
        """The ids of the process and of all that it has started in its session. Linux only."""
        members = []
        for pid in map(int, filter(str.isdecimal, os.listdir("/proc"))):
            with contextlib.suppress(ProcessLookupError):
                if os.getsid(pid) == self.pid:
                    members.append(pid)
        return members

    def signal(self, signum: signal.Signals) -> None:
        """Send a signal."""
        self._process.send_signal(signum)

    def wait_until_it_reads(self) -> None:
        """Wait until it waits for standard input, which the kernel tells: in a `read` of descriptor 0."""
        call = Path(f"/proc/{self._process.pid}/syscall")
        deadline = time.monotonic() + PATIENCE_S
        while call.read_text(encoding="ascii").split()[:2] not in (["0", "0x0"], ["63", "0x0"]):  # x86-64, arm64
            assert time.monotonic() < deadline, "it does not read"
            time.sleep(0.005)

    def interrupt_until_it_ends(self) -> int:
        """Ctrl-C, again and again, as people do. Returns the exit code."""
        deadline = time.monotonic() + PATIENCE_S
        while time.monotonic() < deadline:
            self._process.send_signal(signal.SIGINT)
            with contextlib.suppress(subprocess.TimeoutExpired):
                return self._process.wait(0.05)
        raise AssertionError("it does not end")

    def wait(self) -> tuple[int, str]:
        """The exit code and what was written to standard error."""
        code = self._process.wait(PATIENCE_S)
        for reader in self._readers:
            reader.join()
        for stream in (self._process.stdin, self._process.stdout, self._process.stderr):
            assert stream is not None
            with contextlib.suppress(BrokenPipeError):  # a command that the program did not live to read
                stream.close()
        return code, "".join(self._errors)

    def _read(self) -> None:
        assert self._process.stdout is not None
        try:
            for line in self._process.stdout:
                self._note(line)
        finally:
            self._note_end()

    def _read_errors(self) -> None:
        assert self._process.stderr is not None
        self._errors.extend(self._process.stderr)


def start_node(home: Path, *arguments: str, more: Mapping[str, str] | None = None) -> Program:
    """A ``zmesh-node --json`` on the loopback interface."""
    listen = () if "--listen" in arguments else ("--listen", f"tcp://127.0.0.1:{node_port()}")
    home.mkdir(parents=True, exist_ok=True)
    return Program(command("zmesh-node", "--json", *listen, *arguments), home=home, more=more)


class Terminal:
    """A program on a real terminal, whose user we are."""

    def __init__(self, arguments: list[str], *, home: Path, more: Mapping[str, str] = {}) -> None:
        self.screen = ""
        self._master, self._slave = pty.openpty()
        self.mode_before = termios.tcgetattr(self._slave)
        self._process = subprocess.Popen(
            arguments,
            env=environment(home) | more,
            cwd=home,
            stdin=self._slave,
            stdout=self._slave,
            stderr=self._slave,
            start_new_session=True,
            preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0),
        )

    def type(self, keys: str) -> None:
        """Press keys."""
        os.write(self._master, keys.encode())

    def expect(self, pattern: str, since: int = 0) -> re.Match[str]:
        """Read the screen until the pattern is on it, after position ``since``."""
        deadline = time.monotonic() + PATIENCE_S
        while not (match := re.compile(pattern).search(self.screen, since)):
            ready, _, _ = select.select([self._master], [], [], max(0.0, deadline - time.monotonic()))
            assert ready, f"{pattern!r} does not appear on the screen: {self.screen!r}"
            self.screen += os.read(self._master, 65536).decode(errors="replace")
        return match

    def wait(self) -> int:
        """The exit code."""
        return self._process.wait(PATIENCE_S)

    def mode(self) -> list[Any]:
        """The terminal's mode now."""
        return termios.tcgetattr(self._slave)

    def close(self) -> None:
        """End the program, and the terminal."""
        self._process.kill()
        self._process.wait(PATIENCE_S)
        os.close(self._slave)
        os.close(self._master)


@contextlib.contextmanager
def node_on_a_terminal(home: Path, *arguments: str) -> Iterator[Terminal]:
    """A ``zmesh-node`` that somebody sits in front of."""
    listen = ("--listen", f"tcp://127.0.0.1:{node_port()}")
    terminal = Terminal(command("zmesh-node", *listen, *arguments), home=home)
    try:
        yield terminal
    finally:
        terminal.close()


# -- within this process -----------------------------------------------------------------------------------------------


_shell_parser = functools.cache(cli.shell_parser)  # building it takes longer than most commands


class _NodeThread(threading.Thread):
    """Runs the event loop of a ``NodeHere``."""


class _Errors(io.StringIO):
    """Standard error of the program in one thread. Programs share the root logger, so it omits the others' records."""

    def __init__(self, thread: threading.Thread, written: list[str]) -> None:
        super().__init__()
        self._thread, self._written = thread, written

    def write(self, text: str) -> int:
        writer = threading.current_thread()
        if writer is self._thread or not (isinstance(writer, _NodeThread) or writer is threading.main_thread()):
            self._written.append(text)
        return len(text)


@contextlib.contextmanager
def _as_a_process(variables: Mapping[str, str], directory: Path, **streams: object) -> Iterator[None]:
    """Give a program its variables, directory and standard streams, and undo what it does to signals."""
    handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)}
    try:
        with (
            mock.patch.dict(os.environ, variables, clear=True),
            contextlib.chdir(directory),
            mock.patch.multiple(sys, **streams),
            mock.patch.object(cli, "shell_parser", _shell_parser),
            mock.patch.object(command_server, "shell_parser", _shell_parser),
        ):
            yield
    finally:
        for number, handler in handlers.items():
            if signal.getsignal(number) is not handler:
                signal.signal(number, handler)


def _run_to_its_end(
    main: Callable[[Sequence[str]], int],
    arguments: Sequence[str],
    variables: Mapping[str, str],
    directory: Path,
    stdin: bytes,
) -> subprocess.CompletedProcess[bytes]:
    given, said = (io.TextIOWrapper(io.BytesIO(data), encoding="utf-8", write_through=True) for data in (stdin, b""))
    errors: list[str] = []
    with _as_a_process(
        variables, directory, stdin=given, stdout=said, stderr=_Errors(threading.current_thread(), errors)
    ):
        code = main(arguments)
    return subprocess.CompletedProcess(arguments, code, said.buffer.getvalue(), "".join(errors).encode())


def run_here(program: str, *arguments: str, home: Path, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
    """Run the program to its end. ``zmesh`` asks no running node here: it reads files, or joins as a client."""
    main = {"zmesh-node": node.main, "zmesh": cli.main}[program]
    return _run_to_its_end(main, arguments, environment(home), home, stdin)


def run_via_node(
    *arguments: str, home: Path, stdin: bytes = b"", cwd: Path | None = None, more: Mapping[str, str] | None = None
) -> subprocess.CompletedProcess[bytes]:
    """Run ``zmesh`` to its end as a shell does: a node of this home executes the command, if one runs and can."""
    return _run_to_its_end(shell.main, arguments, environment(home, more), cwd or home, stdin)


@contextlib.contextmanager
def joining_with_long_timeout() -> Iterator[None]:
    """For ``run_here`` with a short ``--timeout``: it limits the command, and not the joining before it."""
    joined = cli.joined
    with mock.patch.object(cli, "joined", lambda config, _timeout_s: joined(config, PATIENCE_S)):
        yield


class _Output(io.StringIO):
    """Standard output of a ``NodeHere``, to which the program writes whole lines."""

    def __init__(self, note: Callable[[str], None]) -> None:
        super().__init__()
        self._note = note

    def write(self, text: str) -> int:
        if text.strip("\n"):
            self._note(text)
        return len(text)


class NodeHere(Running):
    """``zmesh-node`` in a thread, with real sockets and a real socket. It leaves the mesh at the end of its ``with``.

    The program reads its variables, its directory and its streams while it starts. Those belong to the whole process,
    so the constructor waits until the node is ready or has ended. The node cannot change to another mesh.
    """

    def __init__(self, arguments: Sequence[str], *, home: Path, more: Mapping[str, str] | None = None) -> None:
        super().__init__()
        self._code: int | None = None
        self._stop = StopRequest(())
        self._started = threading.Event()
        self._log_level = logging.getLogger().level
        self._stdin, self._keys = (open(end, mode, 0) for end, mode in zip(os.pipe(), ("rb", "wb"), strict=True))  # noqa: SIM115
        self._thread = _NodeThread(target=self._run, args=(arguments,), name="zmesh-node", daemon=True)
        streams = {"stdin": self._stdin, "stdout": _Output(self._note), "stderr": _Errors(self._thread, self._errors)}
        with (
            _as_a_process(environment(home, more), home, path=[*sys.path], **streams),  # --agent extends the path
            mock.patch.object(node, "stop_on_signals", return_value=contextlib.nullcontext(self._stop)),
            mock.patch.object(node, "notify_systemd", self._note_readiness),
            # The watchdog would end pytest's process without a report. ``wait`` notices a hung shutdown instead.
            mock.patch.object(node, "limiting_shutdown", return_value=contextlib.nullcontext()),
        ):
            self._thread.start()
            assert self._started.wait(PATIENCE_S), f"it does not start: {self.events}"

    def __exit__(self, *_: object) -> None:
        print(self.stop(), self.events)  # pytest shows it if the test fails
        logging.getLogger().setLevel(self._log_level)  # nodes that end in another order leave each other's level behind

    def write(self, line: str) -> None:
        self._keys.write(f"{line}\n".encode())

    def stop(self) -> tuple[int | None, str]:
        """Make it leave, as SIGTERM does. Returns what ``wait`` returns."""
        with contextlib.suppress(RuntimeError):  # its loop has just been closed
            self._stop.receive(signal.SIGTERM, None)
        return self.wait()

    def wait(self) -> tuple[int | None, str]:
        """The exit code and what was written to standard error."""
        self._thread.join(PATIENCE_S)
        assert not self._thread.is_alive(), "it does not end"
        self._keys.close()
        self._stdin.close()
        return self._code, "".join(self._errors)

    def _note_readiness(self, _state: str) -> None:
        asyncio.get_running_loop().call_soon(
            self._started.set
        )  # it takes its standard input in this iteration of the loop

    def _run(self, arguments: Sequence[str]) -> None:
        try:
            self._code = node.main(arguments)
        finally:
            self._note_end()
            self._started.set()


def node_here(home: Path, *arguments: str, more: Mapping[str, str] | None = None) -> NodeHere:
    """A ``zmesh-node --json`` on the loopback interface, which has printed its banner or has ended."""
    listen = () if "--listen" in arguments else ("--listen", f"tcp://127.0.0.1:{node_port()}")
    home.mkdir(parents=True, exist_ok=True)
    return NodeHere(["--json", *listen, *arguments], home=home, more=more)
