"""The guide to other languages and its examples, with real nodes. ``make examples`` builds the programs."""

import os
import re
import shlex
import signal
import subprocess
import sys
from contextlib import ExitStack
from functools import partial

import pytest
import zmq

from perf.harness.servers import free_port
from tests.patterns.peers import raw_socket
from tests.tools.programs import PATIENCE_S, ROOT, UNBUFFERED, Program, environment, run_here, soon, start_node
from tests.tools.workers.applications import notes, supervisor, write_app

BUILT = ROOT / "build/examples"
GUIDE = (ROOT / "docs/guides/other-languages.md").read_text()
APP = """
import zmesh

@zmesh.function
def words(text: str):
    yield from text.split()
"""


def new_keys(home, *arguments):
    printed = run_here("zmesh", "token", *arguments, home=home).stdout.decode()
    return dict(word.split("=", 1) for word in shlex.split(printed) if word != "export")


def prepare(folder, *programs):
    for name in programs:
        if not (BUILT / name).exists():
            (pytest.fail if os.environ.get("CI") else pytest.skip)(f"'make examples' has not built {name}")
    for name, code in [("app.py", APP), *re.findall(r"```py\n# (\S+)\n(.*?)```", GUIDE, re.DOTALL)]:
        (folder / name).write_text(code)


@pytest.mark.system
def test_the_examples_work_across_two_restarts_of_their_node(tmp_path):
    prepare(tmp_path, "publish", "serve.mjs", "call", "subscribe")
    port = str(free_port())
    endpoint = f"tcp://127.0.0.1:{port}"

    def run(*command, keys=None):
        variables = environment(tmp_path, keys)
        ended = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, timeout=PATIENCE_S)
        return (ended.stdout + ended.stderr).decode()

    def start(*command, keys):
        return stack.enter_context(Program(list(command), home=tmp_path, more=keys))

    def wait_for_add():
        soon(lambda: run(BUILT / "call", endpoint, "add", '{"a":3,"b":4}', keys=admin) == "7\n", "add is not served")

    def is_heard(value):
        run(BUILT / "publish", endpoint, "sensors.roof", str(value), keys=lab)
        return any(event["text"] == f"sensors.roof {value}" for event in zig.events)

    with ExitStack() as stack:
        node = stack.enter_context(start_node(tmp_path, "--zmq", port, "--agent", "app", "--workers", "1"))
        node.event("zmq", endpoint=endpoint)
        lab = new_keys(tmp_path, *shlex.split(re.search(r"zmesh token (.*) > lab.env", GUIDE)[1]))
        admin = new_keys(tmp_path, "--curve")
        assert "set the variables" in run("node", BUILT / "serve.mjs", endpoint)
        service = start("node", BUILT / "serve.mjs", endpoint, keys=lab)
        zig = start("sh", "-c", 'exec "$@" 2>&1', "sh", BUILT / "subscribe", endpoint, "sensors.>", keys=admin)
        zig.line("subscribed")
        with Program([sys.executable, "watch.py"], home=tmp_path, more=UNBUFFERED) as python:
            python.line("listening")
            assert run(BUILT / "publish", endpoint, "sensors.hall", '{"celsius": 21.5}', keys=lab) == ""
            assert python.line("sensors.hall") in GUIDE
        assert "does not allow you to publish to news" in run(BUILT / "publish", endpoint, "news", "1", keys=lab)
        assert run(BUILT / "call", endpoint, "words", '{"text": "a b"}', keys=admin) == '["a","b"]\n'
        wait_for_add()
        assert run(sys.executable, "call_add.py") == "7\n"

        for signum in signal.SIGTERM, signal.SIGKILL:
            node.signal(signum)
            assert "Traceback" not in node.wait()[1]
            node = stack.enter_context(start_node(tmp_path, "--zmq", port))
            soon(partial(is_heard, signum.value), "the subscriber does not return")
            wait_for_add()

        service.signal(signal.SIGKILL)
        soon(lambda: "no node serves" in run(BUILT / "call", endpoint, "add", "{}", keys=admin), "add is still served")


def test_a_call_and_an_event_wait_for_a_worker_that_is_starting(tmp_path):
    app = """
        @zmesh.lifespan
        async def lifespan(network):
            note("starting")
            await until("go")
            yield

        @zmesh.subscriber("news")
        async def listen(value: int) -> None:
            note(value)
    """
    write_app(tmp_path, app)
    port = free_port()
    with supervisor(tmp_path, 1, "--zmq", str(port)), raw_socket(zmq.DEALER) as client:
        soon(lambda: notes(tmp_path), "the worker does not start")
        for name, key in new_keys(tmp_path, "--curve").items():
            client.set(getattr(zmq, name), key.encode())
        client.connect(f"tcp://127.0.0.1:{port}")
        client.send_multipart([b"MDPC01", b"whoami"])
        client.send_multipart([b"MDPC01", b"missing"])
        client.send_multipart([b"MDPC01", b"zmesh.publish", b'{"topic": "news", "value": 7}'])
        client.send_multipart([b"MDPC01", b"zmesh.functions"])
        assert client.recv_multipart()[1] == b"zmesh.functions"
        (tmp_path / "go").touch()
        replies = {frames[1]: frames[-1] for frames in (client.recv_multipart() for _ in range(3))}
        assert b"desk/" in replies[b"whoami"]
        assert b"no active agent" in replies[b"missing"]
        soon(lambda: "7" in notes(tmp_path), "the event is lost")


@pytest.mark.slow
@pytest.mark.system
def test_agents_in_rust_zig_and_python_work_together_and_outlive_their_node(tmp_path):
    desk, rack = tmp_path / "desk", tmp_path / "rack"
    rack.mkdir()
    prepare(rack, "agent_rust", "agent_zig")
    ports = [str(free_port()), str(free_port())]
    token = shlex.split(re.search(r"zmesh token (agents .*?) > agents.env", GUIDE, re.DOTALL)[1].replace("\\\n", ""))
    load_keys = re.search(r"```sh\n(\. ~/desk\.env.*?)cargo run", GUIDE, re.DOTALL)[1].replace("~/", "./")
    # The default timings would declare a node dead on a busy machine, and the patient ones take half a minute.
    timings = {"ZMESH_PRESET": "wan"}

    def run_python(script):
        with Program([sys.executable, script], home=rack, more=timings) as python:
            python.line("agent 4 stored" if script == "planner.py" else "stored")
            assert python.wait()[0] == 0
        return "".join(f"{event['text']}\n" for event in python.events)

    def have_moved():
        listed = run_here("zmesh", "agents", home=rack).stdout.decode().splitlines()
        return sum("translate" in line and "rack" in line for line in listed) == 2

    with ExitStack() as stack:
        first = stack.enter_context(start_node(desk, "--zmq", ports[0], more=timings))
        joining = "--join", first.invite(), "--name", "rack"
        stack.enter_context(start_node(rack, "--zmq", ports[1], *joining, more=timings)).event("zmq")
        for home in desk, rack:
            (tmp_path / f"{home.name}.env").write_bytes(run_here("zmesh", "token", *token, home=home).stdout)
        shell = ["sh", "-c", f'{load_keys} exec "$@" 2>&1', "sh"]
        endpoints = [f"tcp://127.0.0.1:{port}" for port in ports]
        rust, zig = (
            stack.enter_context(Program([*shell, BUILT / name, *endpoints], home=tmp_path))
            for name in ("agent_rust", "agent_zig")
        )
        rust.line("registered as")
        zig.line("registered as")
        for is_killed in False, True:
            seen = {agent: len(agent.events) if is_killed else 0 for agent in (rust, zig)}
            if is_killed:
                first.signal(signal.SIGKILL)
                soon(have_moved, "the agents do not register at the other node")
            assert f"```text\n{run_python('planner.py')}```" in GUIDE
            for agent, other in (rust, 4), (zig, 3):
                line = f"got translated from agent {other}"
                agent.expect(lambda event, line=line: event["text"] == line, since=seen[agent])
        assert "agent 2 stored b'bonjour'" in run_python(ROOT / "examples/agent_network.py")
        for agent in rust, zig:
            assert agent.wait()[0] == 0
            assert agent.events[-1]["text"] == "got wrap up from agent 0"


def test_each_example_has_at_most_50_lines():
    for pattern in "*.c", "*.mjs", "*.rs", "*.zig":
        for path in (ROOT / "examples/zeromq").glob(pattern):
            assert len(path.read_text().splitlines()) <= 50, path


def test_the_frontend_needs_none_of_the_http_libraries():
    blocked = "import sys; sys.modules.update(dict.fromkeys(['starlette', 'uvicorn', 'websockets', 'httptools']))"
    subprocess.run([sys.executable, "-c", f"{blocked}; import zmesh.gateway.zeromq.server"], check=True)
