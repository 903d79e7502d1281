"""``zmesh`` through a node's command socket: the same output and exit codes as by joining, and for no other user."""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import re
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgpack
import pytest

from tests.tools.programs import (
    PATIENCE_S,
    Program,
    command,
    environment,
    joining_with_long_timeout,
    node_here,
    run,
    run_here,
    run_via_node,
    slow,
    start_node,
)
from zmesh.base.system import socket_path
from zmesh.base.version import PROTOCOL_VERSION

GREETING = msgpack.packb(["zmesh", PROTOCOL_VERSION])
VARYING = ("time_ms", "last_heartbeat", "message_id", "wall_ms", "connection")


@pytest.fixture
def home(tmp_path: Path) -> Iterator[Path]:
    """Of a running node, far down in a directory: a Unix socket's own name has 107 bytes at most."""
    home = tmp_path / ("far-down-" * 8) / ("and-further-" * 4)
    with node_here(home, "--name", "desk"):
        yield home


def comparable(output: bytes) -> list[object]:
    """What does not depend on the time, or on how whoever carried the command out is connected."""
    lines = []
    for line in output.decode().replace(", by Unix socket", "").splitlines():
        if line.startswith("desk/cli-") or '"node_id": "desk/cli-' in line:
            continue  # of another command, and about to leave
        fields = json.loads(line) if line.startswith("{") else line.partition(", as message ")[0]
        lines.append({k: v for k, v in fields.items() if k not in VARYING} if isinstance(fields, dict) else fields)
    return lines


@pytest.mark.parametrize(
    "line",
    [
        "members",
        "agents --json",
        "send echo hi",
        "request --stream echo hi",
        "state get nothing",
        *slow(  # joining waits for the initial sync each time
            "members --json",
            "agents --capability echo",
            "request echo hi",
            "publish lab hi",
            "state get colour",
            "state list --json",
            "state counter visits",
            "raft status",
            "why desk:1:desk:1",
            "request ehco hi --timeout 0.5",
        ),
        "send 18446744073709551616 hi",
        "dead-letters list",
        "invite --valid 0",
        "members lab",
        "nodes",
    ],
)
def test_a_node_answers_as_whoever_joins_does(home: Path, line: str) -> None:
    asked = run_via_node(*line.split(), home=home)
    with joining_with_long_timeout():
        joined = run_here("zmesh", *line.split(), home=home)
    assert (asked.returncode, asked.stderr) == (joined.returncode, joined.stderr)
    assert comparable(asked.stdout) == comparable(joined.stdout)


def test_a_payload_comes_from_standard_input_byte_for_byte(home: Path) -> None:
    payload = bytes(range(256)) * 4096
    assert run("zmesh", "request", "echo", "-", home=home, stdin=payload).stdout == payload


def test_variables_and_a_file_of_settings_are_those_of_the_shell(home: Path, tmp_path: Path) -> None:
    (tmp_path / "settings.toml").write_text("json = true\n")
    for file, cwd in (("settings.toml", tmp_path), ("~/settings.toml", home)):
        ended = run_via_node("members", "--config", file, home=home, cwd=cwd, more={"HOME": str(tmp_path)})
        assert ended.returncode == 0
        assert json.loads(ended.stdout.splitlines()[0])["node_id"] == "desk"


def test_a_probe_finds_the_node_that_is_to_log_more(home: Path) -> None:
    """Containers have one set of variables for both."""
    for flags in [], ["--log-level", "debug"]:
        assert run_via_node("ready", *flags, home=home, more={"ZMESH_LOG_LEVEL": "info"}).returncode == 0


def test_a_home_may_be_named_as_it_is_seen_from_the_shell(home: Path) -> None:
    done = run_via_node("tokens", "--home", home.name, home=home, cwd=home.parent)
    assert (done.returncode, done.stderr) == (0, b"")


def test_a_durable_message_waits_for_nobody(home: Path) -> None:
    sent = run_via_node("send", "4711", "hi", "--durable", home=home)
    assert re.fullmatch(r"stored 2 bytes for 4711, as message \S+:\S+\n", sent.stdout.decode())
    published = run_via_node("publish", "empty", "hi", "--durable", home=home)
    assert (published.returncode, published.stdout) == (4, b"")
    assert b"group 'empty': it has no other subscriber that the policy allows" in published.stderr


def test_a_command_whose_reader_has_gone_is_not_carried_out_again(home: Path) -> None:
    reader, writer = os.pipe()
    os.close(reader)
    with os.fdopen(writer, "wb") as nowhere:
        line = [*command("zmesh"), "state", "counter", "visits-of-nobody", "--add", "1"]
        done = subprocess.run(
            line, env=environment(home), stdout=nowhere, stderr=subprocess.PIPE, check=False, timeout=PATIENCE_S
        )
    assert (done.returncode, done.stderr) == (1, b"")
    assert run_via_node("state", "counter", "visits-of-nobody", home=home).stdout.split()[-1] == b"1"


def test_a_command_ends_with_the_shell_that_gave_it(home: Path) -> None:
    with Program(command("zmesh", "listen", "--id", "5"), home=home) as listener:
        listener.line("listening as agent 5")
        listener.signal(signal.SIGKILL)
        listener.wait()
    with Program(command("zmesh", "listen", "--id", "5", "--count", "1"), home=home) as listener:
        listener.line("listening as agent 5")  # else: agent 5 is registered on this node already
        assert run_via_node("send", "5", "hi", home=home).returncode == 0
        assert listener.wait() == (0, "")


def test_a_command_that_is_interrupted_is_no_failure_of_the_node(tmp_path: Path) -> None:
    with node_here(tmp_path, "--name", "desk") as node:
        with Program(command("zmesh", "listen"), home=tmp_path) as listener:
            listener.line("listening as agent")
            listener.signal(signal.SIGKILL)
            listener.wait()
        assert run_via_node("request", "echo", "hi", home=tmp_path).stdout == b"hi"
        assert node.stop() == (0, "")


@pytest.mark.slow
def test_a_node_that_is_killed_meanwhile_is_an_error_and_leaves_nothing_in_the_way(tmp_path: Path) -> None:
    with start_node(tmp_path, "--name", "desk") as node:
        node.event("banner")
        with Program(command("zmesh", "listen"), home=tmp_path) as listener:
            listener.line("listening as agent")
            node.signal(signal.SIGKILL)
            code, error = listener.wait()
        assert (code, "has stopped" in error) == (1, True)
    assert run_via_node("members", "--timeout", "0.5", home=tmp_path).returncode == 4
    with node_here(tmp_path, "--name", "desk"):
        assert run_via_node("request", "echo", "hi", home=tmp_path).stdout == b"hi"


@pytest.mark.slow
def test_a_node_that_does_not_react_is_not_waited_for(tmp_path: Path) -> None:
    with start_node(tmp_path, "--name", "desk") as node:
        node.event("banner")
        node.signal(signal.SIGSTOP)
        try:
            ended = run_via_node("members", "--timeout", "0.5", home=tmp_path)
            assert (ended.returncode, ended.stdout) == (4, b"")
            assert b"the node 'desk' on this machine" in ended.stderr
            assert b"not responding" in ended.stderr
        finally:
            node.signal(signal.SIGCONT)


@contextlib.contextmanager
def later_node(home: Path) -> Iterator[None]:
    """The socket of a node of zmesh 0.99, which is asked first, and must get no command."""
    socket_file = home / "default" / "nodes" / "ahead+2" / "door"
    socket_file.parent.mkdir()

    def greet_once() -> bytes:
        with listener.accept()[0] as connection:
            connection.sendall(msgpack.packb(["zmesh", 99]))
            return connection.recv(65536)

    with socket_path(socket_file) as name, socket.socket(socket.AF_UNIX) as listener, ThreadPoolExecutor() as threads:
        listener.bind(name)
        listener.listen()
        listener.settimeout(PATIENCE_S)
        received = threads.submit(greet_once)
        yield
        assert received.result() == b""


def test_a_command_skips_a_node_of_another_version(home: Path) -> None:
    with later_node(home):
        assert run_via_node("send", "4711", "hi", "--durable", home=home).returncode == 0


@pytest.mark.parametrize("line", ["request echo hi", "ready"])
def test_a_command_fails_with_both_versions_if_the_only_node_runs_another(home: Path, line: str) -> None:
    (home / "default" / "nodes" / "desk" / "door").unlink()
    with later_node(home):
        ended = run_via_node(*line.split(), home=home)
    assert (ended.returncode, ended.stdout) == (2, b"")
    assert b"the node 'ahead/2' on this machine runs zmesh 0.99, but this command runs 0.12" in ended.stderr


def test_a_settings_file_that_only_the_shell_can_read_makes_the_command_join(home: Path) -> None:
    with open(home / "settings.toml", "w+b") as file:
        file.write(b"json = true\n")
        file.flush()
        os.unlink(file.name)
        # Only the command gets this number, under which the node has no file.
        descriptor = fcntl.fcntl(file, fcntl.F_DUPFD, 500)
    try:
        line = command("zmesh", "members", "--timeout", "60", "--config", f"/dev/fd/{descriptor}")
        shell = subprocess.Popen(line, env=environment(home), stdout=subprocess.PIPE, pass_fds=[descriptor])
    finally:
        os.close(descriptor)
    output, _ = shell.communicate(timeout=PATIENCE_S)
    assert shell.returncode == 0
    assert json.loads(output.splitlines()[0])["node_id"] == "desk"


def test_a_node_that_hangs_hides_no_other(tmp_path: Path) -> None:
    with node_here(tmp_path, "--name", "desk"), socket.socket(socket.AF_UNIX) as hanging:
        socket_file = tmp_path / "default" / "nodes" / "asked-first" / "door"
        socket_file.parent.mkdir()
        with socket_path(socket_file) as name:
            hanging.bind(name)
        hanging.listen()
        assert run_via_node("ready", home=tmp_path).returncode == 0


@pytest.mark.slow
def test_a_node_that_is_busy_is_waited_for(tmp_path: Path) -> None:
    """Else the command would join by itself, and say that no node runs."""
    socket_file = tmp_path / "default" / "nodes" / "desk" / "door"
    socket_file.parent.mkdir(parents=True)
    with socket_path(socket_file) as name, socket.socket(socket.AF_UNIX) as node:
        node.bind(name)
        node.listen()
        node.settimeout(PATIENCE_S)
        with Program(command("zmesh", "ready"), home=tmp_path), node.accept()[0] as connection:
            connection.settimeout(1.5)
            with pytest.raises(TimeoutError):
                connection.recv(1)
            connection.settimeout(PATIENCE_S)
            connection.sendall(GREETING)
            assert b"ready" in connection.recv(1000)


GREETED = """
import os, socket, sys
os.setuid(int(sys.argv[2]))
connection = socket.socket(socket.AF_UNIX)
connection.connect(sys.argv[1])
print(connection.recv(100))
"""


@pytest.mark.system
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
@pytest.mark.parametrize(("user", "greeting"), [(0, repr(GREETING)), (65534, "b''")])
def test_another_user_gets_no_answer_even_if_the_files_permit_it(tmp_path: Path, user: int, greeting: str) -> None:
    with node_here(tmp_path, "--name", "desk"), tempfile.TemporaryDirectory() as public:
        socket_file = tmp_path / "default" / "nodes" / "desk" / "door"
        assert socket_file.stat().st_mode & 0o777 == 0o600
        socket_file.chmod(0o666)
        Path(public).chmod(0o755)
        os.link(socket_file, f"{public}/door")
        asked = subprocess.run(
            [sys.executable, "-c", GREETED, f"{public}/door", str(user)],
            env=environment(tmp_path),
            capture_output=True,
            text=True,
            check=False,
            timeout=PATIENCE_S,
        )
        assert asked.stdout.strip() == greeting, asked.stderr


def test_nonsense_and_haste_do_no_harm(home: Path) -> None:
    socket_file = home / "default" / "nodes" / "desk" / "door"
    for said in (b"", b"GET / HTTP/1.1\r\n\r\n", b"\x01", b"\x92\xa3run\x00", b"\xc1" * 100):
        with socket_path(socket_file) as name, socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(PATIENCE_S)
            connection.connect(name)
            connection.sendall(said)
            connection.shutdown(socket.SHUT_WR)
            while connection.recv(1000):
                pass  # it ends by itself
    assert run_via_node("request", "echo", "hi", home=home).stdout == b"hi"
