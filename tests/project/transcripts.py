"""Runs a page of the manual as a reader would: saves its files, types its commands, and compares their output.

A page takes part if it contains ``<!-- test: run -->``. Its blocks are processed from top to bottom, in an empty
directory.

Blocks:

- A block whose first line is a comment with a file name, such as ``# app.py``, is saved under that name. A ``python``
  block must have one. Mark a fragment that cannot run as ``py``. Other blocks, such as ``sh``, are ignored.
- A ``console`` block has commands, each followed by its complete output. ``$`` is the prompt of the machine ``alpha``,
  and ``beta$`` that of another machine, with a home directory of its own. A command that must fail ends with
  ``# exit code 2``.
- ``zmesh-node``, ``uvicorn``, ``gunicorn`` and commands that end with ``# keep running`` are servers. They run until
  the end of the page. The lines shown below them must appear in that order, among any others.
- ``NAME=$(COMMAND)`` sets an environment variable for all later commands.
- In output, ``...`` matches any text, or any lines. Times, addresses, long numbers and ids may differ. A join string or
  a job id from an earlier output is replaced in later commands. The ports 8000, 8080, 5555 and 5556 become free ones.

Directives are HTML comments of the form ``<!-- test: DIRECTIVE -->``, on a line of their own:

- ``skip``: ignore the next block.
- ``retry``: repeat each command of the next block until it prints what is shown.
- ``after PAGE``: follow that page first.
- ``frameworks``: later commands can import the agent frameworks, and ``OPENAI_BASE_URL`` leads to a scripted model.
- ``stop TEXT``, ``kill TEXT``: send Ctrl-C or SIGKILL to the latest server whose prompt and command contain the text.
- ``await TEXT prints LINE``: wait until that server has printed the line.
- ``$ COMMAND``: run a command that the page does not show.
"""

from __future__ import annotations

import contextlib
import os
import re
import shlex
import signal
import socket
import subprocess
import sys
import tempfile
from dataclasses import dataclass, field
from pathlib import Path

from perf.harness.servers import free_port, node_port
from tests.support.frameworks import scripted_model
from tests.tools.programs import PATIENCE_S, ROOT, UNBUFFERED, environment, soon

RUN_MARKER = "<!-- test: run -->"
DEFAULT_MACHINE = "alpha"
PART = re.compile(
    r"^<!-- test: (?P<directive>.*?) -->$|^```(?P<language>\w*)[^\n]*\n(?P<code>(?s:.*?))^```$", re.MULTILINE
)
FILE_NAME = re.compile(r"(?:#|//) ([\w./-]+\.\w+)\n")
PROMPT = re.compile(r"([\w-]*)\$ (.*)")
SERVER = re.compile(r"^(zmesh-node|uvicorn|gunicorn)\b|# keep running$")
ASSIGNMENT = re.compile(r"([A-Z_]+)=\$\((.*)\)")
EXIT_CODE = re.compile(r"# exit code (\d+)$")
EXAMPLE_PORTS = re.compile(r"\b(?:8000|8080|5555|5556)\b")

# Values that differ from run to run. A page shows a real one, and any other of the same kind matches it.
REUSED = r"zmesh1\.[\w.-]+|\b[0-9a-f]{32}\b"  # join strings and job ids: later commands get the actual value
VARYING = (
    r"\d{4}-\d\d-\d\d",
    r"\d\d:\d\d:\d\d(?:[.,]\d+)?",
    r"\d+\.\d+\.\d+\.\d+(?::\d+)?",
    r"\b\d+(?:\.\d+)? m?s\b",
    r"\b\d{6,}\b",
)
PLACEHOLDER = re.compile("|".join(f"({each})" for each in (REUSED, *VARYING, r"\.\.\.", " +")))

# All machines of a page are home directories on this one. Each gets a host name of its own.
SITE_CUSTOMIZE = "import os, socket\nsocket.gethostname = lambda: os.environ['PAGE_MACHINE']\n"
PROGRAMS = {
    "python": "",
    "zmesh": "-m zmesh.tools.main",
    "zmesh-node": "-m zmesh.tools.node",
    "uvicorn": "-m uvicorn",
    "gunicorn": "-m gunicorn",
    "pytest": "-m pytest",
}


@dataclass
class Command:
    """A line of a ``console`` block, with the output that the page shows below it."""

    machine: str
    text: str
    shown: list[str] = field(default_factory=list)


def commands_of(code: str) -> list[Command]:
    commands: list[Command] = []
    for line in code.replace("\\\n", " ").splitlines():
        prompt = PROMPT.fullmatch(line)
        if prompt:
            commands.append(Command(prompt[1] or DEFAULT_MACHINE, prompt[2]))
        elif line.strip():
            assert commands, f"a console block must begin with a prompt, not with {line!r}"
            commands[-1].shown.append(line.strip())
    return commands


def pattern_of(line: str) -> str:
    """A regular expression for a line of output. It has a group for each value that later commands may reuse."""
    replacements = (f"({REUSED})", *VARYING, ".*", " +")
    pattern = ""
    position = 0
    for found in PLACEHOLDER.finditer(line):
        assert found.lastindex is not None
        pattern += re.escape(line[position : found.start()]) + replacements[found.lastindex - 1]
        position = found.end()
    return pattern + re.escape(line[position:])


def match_output(shown: list[str], output: str) -> re.Match[str] | None:
    """Compare without regard to indentation and empty lines. A line ``...`` stands for any number of lines."""
    pattern = "".join(r"(?:.*\n)*?" if line == "..." else pattern_of(line) + r"\n" for line in shown)
    return re.fullmatch(pattern, "".join(f"{line.strip()}\n" for line in output.splitlines() if line.strip()))


@dataclass
class Process:
    """A running command. Its standard output and standard error go to one file, as they go to one terminal."""

    command: Command
    popen: subprocess.Popen[bytes]
    log: Path

    def output(self) -> str:
        return self.log.read_text(encoding="utf-8", errors="replace")

    def end(self, signum: signal.Signals) -> None:
        """Signal the whole process group, as Ctrl-C does."""
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.popen.pid, signum)
        self.popen.wait(PATIENCE_S)


class Reader:
    """Follows the instructions of pages, on as many machines as their prompts name."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._project = directory / "project"
        self._bin = directory / "bin"
        self._processes: list[Process] = []
        self._ports: dict[str, str] = {}
        self._node_ports: dict[str, int] = {}
        self._actual_values: dict[str, str] = {}
        self._assigned: dict[str, str] = {}
        self._servers = contextlib.ExitStack()
        self._project.mkdir()
        self._bin.mkdir()
        (self._bin / "sitecustomize.py").write_text(SITE_CUSTOMIZE, encoding="utf-8")
        for name, arguments in PROGRAMS.items():
            script = self._bin / name
            script.write_text(f'#!/bin/sh\nexec {shlex.quote(sys.executable)} {arguments} "$@"\n', encoding="utf-8")
            script.chmod(0o755)

    def close(self) -> None:
        for process in self._processes:
            if process.popen.returncode is None:
                process.end(signal.SIGKILL)
            print(f"{process.command.machine}$ {process.command.text}\n{process.output()}")  # shown after a failure
        self._servers.close()

    def follow(self, page: Path) -> None:
        mode = ""
        for part in PART.finditer(page.read_text(encoding="utf-8")):
            if part["directive"] in ("skip", "retry"):
                mode = part["directive"]
            elif part["directive"]:
                self._obey(part["directive"], page)
            else:
                if mode != "skip":
                    self._follow_block(part["language"], part["code"], is_retried=mode == "retry")
                mode = ""

    def _follow_block(self, language: str, code: str, *, is_retried: bool) -> None:
        file_name = FILE_NAME.match(code)
        if language == "console":
            for command in commands_of(code):
                self._execute(command, is_retried=is_retried)
        elif file_name:
            path = self._project / file_name[1]
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(self._localized(code), encoding="utf-8")
        else:
            assert language != "python", f"begin this block with '# NAME.py', or mark it as py:\n{code}"

    def _obey(self, directive: str, page: Path) -> None:
        verb, _, argument = directive.partition(" ")
        if verb == "after":
            self.follow(page.parent / argument)
        elif verb == "frameworks":
            self._assigned |= self._servers.enter_context(scripted_model()).variables
            self._assigned["PYTHONPATH"] += f"{os.pathsep}{self._bin}"
        elif verb in ("stop", "kill"):
            self._running(argument).end(signal.SIGINT if verb == "stop" else signal.SIGKILL)
        elif verb == "await":
            process, _, line = argument.partition(" prints ")
            self._await_lines(self._running(process), [line])
        elif PROMPT.fullmatch(directive):
            (command,) = commands_of(f"{directive}\n...")
            self._execute(command, is_retried=False)
        else:
            assert verb == "run", f"unknown directive: {directive}"

    def _running(self, part: str) -> Process:
        """The most recently started process whose prompt and command contain ``part``."""
        for process in reversed(self._processes):
            if process.popen.poll() is None and part in f"{process.command.machine}$ {process.command.text}":
                return process
        raise AssertionError(f"no running command contains {part!r}")

    def _execute(self, command: Command, *, is_retried: bool) -> None:
        assignment = ASSIGNMENT.fullmatch(command.text)
        if assignment:
            process = self._start(Command(command.machine, assignment[2]), {})
            assert process.popen.wait(PATIENCE_S) == 0, process.output()
            self._assigned[assignment[1]] = process.output().strip()
        elif command.text.startswith("zmesh-node"):
            self._await_lines(self._start_node(command), command.shown)
        elif SERVER.search(command.text):
            self._await_lines(self._start(command, {}), command.shown)
        elif is_retried:
            soon(lambda: self._run(command) is None, f"`{command.text}` never prints {command.shown}")
        else:
            problem = self._run(command)
            assert problem is None, problem

    def _run(self, command: Command) -> str | None:
        """Run the command to its end. Returns how the result differs from the page, if it does."""
        process = self._start(command, {})
        exit_code = process.popen.wait(PATIENCE_S)
        expected = EXIT_CODE.search(command.text)
        if exit_code == (int(expected[1]) if expected else 0) and self._matches(command.shown, process):
            return None
        shown = "\n".join(command.shown)
        return f"`{command.text}` exits with {exit_code} and prints\n{process.output()}\nThe page shows\n{shown}"

    def _await_lines(self, process: Process, lines: list[str]) -> None:
        """Wait until a server has printed these lines, in this order. It may print others between them."""
        shown = [each for line in lines if line != "..." for each in ("...", line)] + ["..."]
        complaint = f"`{process.command.text}` does not print {lines}"
        soon(lambda: self._matches(shown, process) or process.popen.poll() is not None, complaint)
        assert self._matches(shown, process), complaint

    def _matches(self, shown: list[str], process: Process) -> bool:
        output = process.output()
        for example, actual in self._ports.items():
            output = re.sub(rf"\b{actual}\b", example, output)
        found = match_output(shown, output)
        if found:
            self._actual_values.update(zip(re.findall(REUSED, "\n".join(shown)), found.groups(), strict=True))
        return found is not None

    def _start_node(self, command: Command) -> Process:
        """Start ``zmesh-node``, and wait for the notification by which it tells systemd that it is ready."""
        # The test's own directory can be too long for the path of a socket.
        directory = self._servers.enter_context(tempfile.TemporaryDirectory())
        variables = {"NOTIFY_SOCKET": f"{directory}/notify"}
        nodes = [each for each in self._processes if each.command.text.startswith("zmesh-node")]
        if not any(each.command.machine == command.machine and each.popen.poll() is None for each in nodes):
            port = self._node_ports.setdefault(command.machine, node_port())  # stands for the well-known port
            variables["ZMESH_LISTEN"] = f"tcp://127.0.0.1:{port}"
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notifications:
            notifications.setblocking(False)
            notifications.bind(variables["NOTIFY_SOCKET"])
            process = self._start(command, variables)

            def is_ready() -> bool:
                assert process.popen.poll() is None, f"`{command.text}` has ended:\n{process.output()}"
                with contextlib.suppress(BlockingIOError):
                    return b"READY=1" in notifications.recv(4096)
                return False

            soon(is_ready, f"`{command.text}` does not become ready")
        return process

    def _start(self, command: Command, variables: dict[str, str]) -> Process:
        own = {
            "PATH": f"{self._bin}{os.pathsep}{os.environ['PATH']}",
            "PYTHONPATH": f"{ROOT}{os.pathsep}{self._bin}",
            "PAGE_MACHINE": command.machine,
            "UVICORN_PORT": self._localized("8000"),
        }
        text = self._localized(command.text).replace("curl ", "curl --no-progress-meter --noproxy '*' ")
        log = self._directory / f"{len(self._processes)}.log"
        with log.open("wb") as output:
            popen = subprocess.Popen(
                ["bash", "-c", text],
                cwd=self._project,
                env=environment(self._directory / command.machine, own | UNBUFFERED | self._assigned | variables),
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        self._processes.append(Process(command, popen, log))
        return self._processes[-1]

    def _localized(self, text: str) -> str:
        """Replace the page's example ports, join strings and job ids by those of this run."""
        for example in EXAMPLE_PORTS.findall(text):
            if example not in self._ports:
                self._ports[example] = str(free_port())
        text = EXAMPLE_PORTS.sub(lambda found: self._ports[found[0]], text)
        return re.sub(REUSED, lambda found: self._actual_values.get(found[0], found[0]), text)


def follow_page(page: Path, directory: Path) -> None:
    with contextlib.closing(Reader(directory)) as reader:
        reader.follow(page)
