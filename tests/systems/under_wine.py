"""The tests of ``make test-windows``: zmesh is installed as the README says, and used beside a Linux machine.

The tests share one installation of Wine, so they cannot run side by side. The name of this file keeps pytest from
collecting them with the others.
"""

import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from tests.project.test_pages import blocks
from tests.support.namespaces import Machine
from tests.systems import mixed_mesh, wine
from tests.systems.wine import CHECKOUT, ON_LINUX, ON_WINDOWS, ROOT
from tests.tools.programs import Program, Terminal, environment

pytestmark = [pytest.mark.slow, pytest.mark.system]

# Under Wine, each system call is a round trip to its server.
TIMEOUT_S = 400
CTRL_C = "\x03"
SETTINGS = {"ZMESH_MDNS": "", "ZMESH_LISTEN": "", "ZMESH_HOME": "", "PYTHONUNBUFFERED": "1"}
*README_INSTALL, README_DEMO = "".join(blocks("README.md", "powershell")).splitlines()


def output_of(command: list[str], directory: Path, settings: dict[str, str], exit_code: int = 0) -> str:
    done = subprocess.run(
        command,
        cwd=directory,
        env=environment(directory, settings),
        input="",
        capture_output=True,
        errors="replace",
        timeout=TIMEOUT_S,
    )
    assert done.returncode == exit_code, done.stdout + done.stderr
    assert "Traceback" not in done.stderr, done.stderr
    return done.stderr if exit_code else done.stdout


def type_in_checkout(line: str) -> str:
    """Wine has no PowerShell, but the README's lines mean the same to cmd."""
    return output_of([str(ON_WINDOWS), "cmd", "/c", line], CHECKOUT, SETTINGS | {"ZMESH_PRESET": ""})


class LinuxUser:
    """Runs ``python`` and zmesh's programs in one directory. Without ``home``, they use the default home."""

    def __init__(self, directory: Path, home: str = "") -> None:
        self.directory = directory
        self._settings = SETTINGS | {"ZMESH_HOME": home}
        directory.mkdir(exist_ok=True)
        shutil.copy(mixed_mesh.__file__, directory)

    def command(self, line: str) -> list[str]:
        return [str(ON_LINUX), *line.split()]

    def run(self, line: str, exit_code: int = 0) -> str:
        return output_of(self.command(line), self.directory, self._settings, exit_code)

    def start(self, line: str) -> Program:
        return Program(self.command(line), home=self.directory, more=self._settings)

    def terminal(self, line: str) -> closing[Terminal]:
        return closing(Terminal(self.command(line), home=self.directory, more=self._settings))

    @contextmanager
    def serve(self, options: str = "") -> Iterator[Program]:
        """Run a node with the functions of ``mixed_mesh.py``, and kill it at the end."""
        with self.start(f"zmesh-node --json --agent mixed_mesh {options}") as node:
            node.event("banner")
            yield node


class WindowsUser(LinuxUser):
    def command(self, line: str) -> list[str]:
        program, *arguments = line.split()
        return [str(ON_WINDOWS), wine.windows_path(CHECKOUT / ".venv" / "Scripts" / f"{program}.exe"), *arguments]


@pytest.fixture(scope="module", autouse=True)
def windows_machine() -> Iterator[Machine]:
    with wine.two_machines() as machine:
        for line in README_INSTALL:
            type_in_checkout(line)
        yield machine


@pytest.fixture(scope="class")
def linux(tmp_path_factory: pytest.TempPathFactory) -> LinuxUser:
    return LinuxUser(tmp_path_factory.mktemp("user"), "home")


@pytest.fixture(scope="class")
def windows(linux: LinuxUser) -> WindowsUser:
    return WindowsUser(CHECKOUT / f"Zoë {linux.directory.name}", "home")


@pytest.fixture(scope="class")
def server(linux: LinuxUser) -> Iterator[Program]:
    with linux.serve() as node:
        yield node


@pytest.fixture(scope="class")
def invitation(server: Program) -> str:
    return server.type("invite")["join"]


@pytest.fixture(scope="class")
def pc(windows: WindowsUser, invitation: str) -> Iterator[Program]:
    with windows.serve(f"--join {invitation}") as node:
        yield node
    _, errors = node.wait()
    assert "Traceback" not in errors, errors


def test_the_demo_of_the_readme_runs() -> None:
    assert "All of it happened" in type_in_checkout(README_DEMO)


def test_a_reader_of_the_readme_pairs_with_linux_and_runs_its_programs() -> None:
    linux = LinuxUser(wine.LINUX_HOME)
    windows = WindowsUser(CHECKOUT)
    for program in blocks("README.md", "python"):
        name = program.splitlines()[0].removeprefix("# ")
        for user in (linux, windows):
            (user.directory / name).write_text(program, encoding="utf-8")

    with linux.terminal("zmesh-node") as server:
        server.expect("zmesh> ")
        with windows.terminal("zmesh-node") as pc:
            code = pc.expect(r"(?s)code.*?(\d{3})(?: |\x1b\[C)(\d{3})")
            server.expect("asks to join this mesh")
            server.type(f"{code[1]} {code[2]}\n")
            server.expect("node pc joined")
            pc.expect(r"server\S*\s*joined")
            with linux.terminal("python worker.py") as worker:
                assert windows.run("python planner.py") == "agent 2 stored b'HELLO'\n"
                worker.type(CTRL_C)
                assert worker.wait() == -signal.SIGINT
            pc.type("say from-windows\r")
            server.expect("from-windows")
            server.type("say from-linux\n")
            pc.expect("from-linux")

            for host, guest in ((linux, windows), (windows, linux)):
                with host.terminal("zmesh-node --agent house") as house:
                    house.expect("zmesh>")
                    # The prompt can appear before the other machine has heard of the new node.
                    assert guest.run("zmesh call --wait-for-ready greet name=Grace") == "Hello, Grace!\n"
                    assert guest.run("python visit.py").startswith("Hello, Ada!\nvisits: ")
                    house.expect("too.+hot")
                    house.type(CTRL_C)
                    assert house.wait() == 0
            pc.type(CTRL_C)
            server.expect("node pc left")


@pytest.mark.parametrize("name", sorted(path.stem for path in (ROOT / "examples" / "patterns").glob("*.py")))
def test_a_pattern_example_runs(name: str) -> None:
    assert WindowsUser(CHECKOUT).run(f"python examples/patterns/{name}.py")


def test_the_unit_tests_of_the_windows_layer_pass() -> None:
    WindowsUser(CHECKOUT).run("python tests/base/system/on_windows.py")


@pytest.mark.parametrize("option", ["--workers 2", "--reload", "--hang-timeout-s 5"])
def test_an_option_that_needs_unix_is_refused(windows: WindowsUser, option: str) -> None:
    error = windows.run(f"zmesh-node --agent mixed_mesh {option}", exit_code=2)
    assert option.split()[0] in error
    assert "Windows" in error


@pytest.mark.parametrize(
    "script",
    [
        "latency.py",
        "latency.py --rate 100 --case /send",
        "throughput.py --case /64 --chart",
        "throughput.py --fan-out 2",
    ],
)
def test_a_benchmark_compares_zmesh_with_pyzmq(script: str) -> None:
    table = WindowsUser(CHECKOUT).run(f"python perf/{script} --scale 0.2")
    assert re.search(r"CURVE .*(faster|slower|as fast)", table), table
    assert "Unix" not in table


@pytest.mark.usefixtures("pc")
class TestMixedMesh:
    def test_a_blocking_client_on_windows_uses_linux(self, windows: WindowsUser, server: Program) -> None:
        windows.run("python mixed_mesh.py blocking_client")
        server.line("stored a greeting")

    def test_a_blocking_client_on_linux_uses_windows(self, linux: LinuxUser, pc: Program) -> None:
        linux.run("python mixed_mesh.py blocking_client")
        pc.line("stored a greeting")

    def test_an_async_client_calls_linux(self, windows: WindowsUser) -> None:
        windows.run("python mixed_mesh.py async_client")

    def test_a_node_under_asyncio_run_exchanges_messages(self, linux: LinuxUser, windows: WindowsUser) -> None:
        with linux.start("python mixed_mesh.py echo") as echo:
            windows.run("python mixed_mesh.py send_to_echo")
            echo.wait()

    @pytest.mark.parametrize(
        ("command", "expected"),
        [
            ("members", "server"),
            ("machines", "server"),
            ("functions", "platform_linux"),
            ("call double_linux number=21", "42"),
            ("topics", "to.linux"),
            ("ping server", "server"),
            ("raft status", "led by server"),
            ("doctor", "free"),
            ("state put colour blue", ""),
            ("jobs list", ""),
            ("dead-letters list", ""),
            ("audit verify", ""),
            ("report", ""),
            ("ready", ""),
        ],
    )
    def test_a_command_works(self, windows: WindowsUser, command: str, expected: str) -> None:
        assert expected in windows.run(f"zmesh {command}")

    def test_the_backup_of_a_running_node_is_restored(self, windows: WindowsUser) -> None:
        windows.run("zmesh backup pc.backup")
        windows.run("zmesh restore pc.backup --home restored")

    def test_the_benchmarks_measure_between_the_machines(self, linux: LinuxUser, windows: WindowsUser) -> None:
        with linux.start(f"python {ROOT}/perf/latency.py --serve") as serving:
            serving.line("Serving at")
            for script in ("latency", "throughput"):
                assert "CURVE" in windows.run(f"python ../perf/{script}.py --peer server --scale 0.1")


def test_a_machine_keeps_the_data_of_the_program_that_ended_last(windows: WindowsUser) -> None:
    windows.run("python mixed_mesh.py restart_in_another_order")


def test_a_browser_shows_the_dashboard(windows_machine: Machine, windows: WindowsUser, invitation: str) -> None:
    type_in_checkout(r".venv\Scripts\pip install .[gateway]")
    with windows.serve(f"--join {invitation} --http 8080"):
        token = windows.run("zmesh token").strip()
        # The browser is that of Linux, on the loopback interface of the Windows machine.
        browser = windows_machine.inside([sys.executable, mixed_mesh.__file__, "open_dashboard", token])
        output_of(browser, ROOT, {})


def test_durable_events_wait_for_a_killed_subscriber(
    linux: LinuxUser, windows: WindowsUser, server: Program, invitation: str
) -> None:
    with windows.serve(f"--join {invitation}") as pc:
        linux.run("python mixed_mesh.py blocking_client")
        pc.line("stored a greeting")
    server.event("node_died")
    linux.run("python mixed_mesh.py publish_durably")
    with windows.serve() as pc:
        for number in range(mixed_mesh.WAITING):
            pc.line(f"stored event {number}.")


@pytest.mark.usefixtures("pc")
def test_durable_messages_survive_the_kill_of_both_ends(linux: LinuxUser, windows: WindowsUser) -> None:
    with (
        linux.start("python mixed_mesh.py receive_nothing"),
        windows.start("python mixed_mesh.py send_durably") as sender,
    ):
        sender.line("all are stored")
    with windows.start("zmesh-node --name pc/sender"):
        linux.run("python mixed_mesh.py receive_durably")
