"""``zmesh-node``: what can be typed, what ``--agent`` takes, and the program as a process."""

from __future__ import annotations

import asyncio
import io
import itertools
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest import mock

import pytest

from perf.harness.servers import node_port
from tests.tools.programs import (
    DEFAULT_TIMES,
    NEWER_PYTHON,
    PATIENCE_S,
    ROOT,
    NodeHere,
    Program,
    Running,
    command,
    environment,
    node_here,
    run_here,
    run_via_node,
    slow,
    start_node,
    statuses,
)
from zmesh import AgentMessage, Capability, ConfigurationError, UsageError
from zmesh.base.agent_names import AgentNames
from zmesh.node.real_identity import ENROL_TIMEOUT_S
from zmesh.tools.commands.messages import parse_destination
from zmesh.tools.framework.console import Console
from zmesh.tools.node_agents import AgentDefinition, echo_definition, load_definitions
from zmesh.tools.node_events import MAX_SHOWN, MessagePrinter
from zmesh.tools.node_log import NodeLog
from zmesh.tools.node_prompt import help_lines, parse_line

# -- what can be typed at the prompt, and what a typing error gets -----------------------------------------------------


@pytest.mark.parametrize(
    ("line", "name", "arguments"),
    [
        ("members", "members", {}),
        ("  agents  ", "agents", {}),
        ("zmesh  agents", "agents", {}),
        ("send 9 hello", "send", {"to": 9, "payload": b"hello"}),
        ("send 9   it's  --me ", "send", {"to": 9, "payload": b"it's  --me"}),
        ("request echo hi", "request", {"to": Capability("echo"), "payload": b"hi"}),
        ("publish lab hello all", "publish", {"group": "lab", "payload": b"hello all"}),
        ("join lab", "join", {"group": "lab"}),
        ("join #lab", "join", {"group": "lab"}),
        ("leave lab", "leave", {"group": "lab"}),
        ("say hello", "say", {"words": (None, "hello")}),
        ("say lab is what I say", "say", {"words": (None, "lab is what I say")}),
        ("say #lab  hello all", "say", {"words": ("lab", "hello all")}),
        (
            "invite --role guest",
            "invite",
            {"valid": 3600, "machines": 1, "role": ["guest"], "ephemeral": False, "is_list": False}
            | dict.fromkeys(("address", "name", "withdraw")),
        ),
        ("maintenance on", "maintenance", {"is_on": True}),
        ("maintenance  off ", "maintenance", {"is_on": False}),
        ("drain", "drain", {}),
        ("drain lamp", "drain", {"node": "lamp"}),
        ("dead-letters", "dead-letters", {}),
        ("replay 3", "replay", {"which": (3, None)}),
        ("replay all", "replay", {"which": (None, None)}),
        ("replay 3 12", "replay", {"which": (3, 12)}),
        ("purge 3", "purge", {"letter": 3}),
        ("purge all", "purge", {"letter": None}),
        ("why desk:19af0:lamp:2a", "why", {"message_id": "desk:19af0:lamp:2a"}),
        ("doctor", "doctor", {}),
        ("doctor desk.local  10.0.0.5", "doctor", {"addresses": ["desk.local", "10.0.0.5"]}),
        ("state get 'the plan' --strong", "state get", {"key": "the plan", "is_strong": True}),
        ("raft status", "raft status", {}),
        ("policy apply ~/home.toml", "policy apply", {"file": Path.home() / "home.toml", "observed": False}),
        ("help", "help", {}),
        ("quit", "quit", {}),
    ],
)
def test_a_line_is_a_command(line: str, name: str, arguments: dict[str, object]) -> None:
    parsed = parse_line(line)
    assert parsed is not None
    assert (parsed[0].name, parsed[1]) == (name, arguments)


def test_a_group_without_a_name_is_not_everybody() -> None:
    with pytest.raises(UsageError, match="usage: say TEXT"):
        parse_line("say # hello")


@pytest.mark.parametrize("line", ["", "   ", "\t"])
def test_an_empty_line_is_none(line: str) -> None:
    assert parse_line(line) is None


@pytest.mark.parametrize(
    ("line", "text"),
    [
        ("membes", "unknown command 'membes'; did you mean 'members'?"),
        ("clear", "unknown command 'clear' (known: admit, agents, "),
        ("remove", "unknown command 'remove' (known: admit, agents, "),
        ("xyzzy", "unknown command 'xyzzy' (known: admit, agents, "),
        ("send", "usage: send TO TEXT"),
        ("send 9", "usage: send TO TEXT"),
        ("request echo", "usage: request TO TEXT"),
        ("join", "usage: join GROUP"),
        ("join two words", "usage: join GROUP"),
        ("maintenance", "usage: maintenance on|off"),
        ("maintenance soon", "usage: maintenance on|off"),
        ("dead-letters 3", "usage: dead-letters ("),
        ("replay", "usage: replay N|all [TO] ("),
        ("replay some", "usage: replay N|all [TO] ("),
        ("purge 1234567890123456789", "usage: purge N|all ("),
        ("why", "usage: why ID ("),
        ("state", "usage: state COMMAND ("),
        ("say", "usage: say TEXT"),
        ("say #lab", "usage: say TEXT"),
        ("members now", "usage: members ("),
        (
            "publish --key door lab hello",
            "--key only works with 'zmesh publish' in a shell; usage: publish GROUP TEXT (",
        ),
        ("revoked", "'revoked' is not available at this prompt: run 'zmesh revoked' in a shell"),
        ("doctor 1 2", "usage: doctor [tcp://HOST:PORT...] ("),
        ("policy check", "run 'zmesh policy check' in a shell"),
        ("state put place caf\udce9", r"character 20 of 'state put place caf\\xe9' is not valid UTF-8"),
    ],
)
def test_a_mistake_says_what_to_type(line: str, text: str) -> None:
    with pytest.raises(UsageError) as caught:
        parse_line(line)
    assert text in str(caught.value)


def test_a_destination_is_an_id_or_a_capability() -> None:
    assert parse_destination("9") == 9
    assert parse_destination("echo") == Capability("echo")
    assert parse_destination("9a") == Capability("9a")
    assert parse_destination("٣") == Capability("٣")  # a digit that int() would take


@pytest.mark.parametrize(("digits", "shown"), [(20, "9{20}"), (23, r"9{20}\.\.\. \(23 digits\)")])
def test_an_id_that_is_too_large_is_quoted_whole_or_visibly_cut(digits: int, shown: str) -> None:
    with pytest.raises(UsageError, match=f"agent id {shown} is too large"):
        parse_destination("9" * digits)


def test_a_crowd_of_messages_is_counted_and_not_printed(tmp_path: Path) -> None:
    with NodeHere(["--name", "desk"], home=tmp_path) as node:
        node.line("echo")
        at_once = ("--at-once", str(5 * MAX_SHOWN))  # a crowd, however slow the machine is
        assert run_via_node("bench", "echo", "--seconds", "0.1", *at_once, home=tmp_path).returncode == 0
        node.line("more messages")
        assert len([event for event in node.events if "request from" in event["text"]]) <= 4 * MAX_SHOWN


def test_a_repeated_message_is_printed_once_and_hides_no_other() -> None:
    out = io.StringIO()
    printer = MessagePrinter(NodeLog(Console(out, as_json=False, lost=print), ""), AgentNames())

    def printed_in_a_second(*payloads: bytes) -> list[str]:
        start = out.tell()
        for payload in payloads:
            printer.show(AgentMessage(from_agent=1, to_agent=2, payload=payload))
        _, end_second = loop().call_later.call_args.args
        end_second()
        return [line.rpartition(": ")[2] for line in out.getvalue()[start:].splitlines()]

    flood = [b"same"] * 100
    with mock.patch("asyncio.get_running_loop") as loop:
        assert printed_in_a_second(*flood) == ["same", "and 99 more messages"]
        assert printed_in_a_second(*flood, b"hello") == ["hello", "and 100 more messages"]
        assert printed_in_a_second() == []
        assert printed_in_a_second(b"hello") == ["hello"]
        assert len(printed_in_a_second(*(b"%d" % number for number in range(100)))) == MAX_SHOWN + 1


def test_help_has_a_line_for_each_command() -> None:
    names = [line.split()[0] for line in help_lines() if line.startswith(" ")]
    talk = ["send", "request", "publish", "join", "leave", "say", "why"]
    work = ["dead-letters", "replay", "purge", "invite", "revoke", "reinstate", "maintenance", "drain", "admit"]
    groups = ["state", "policy", "audit", "authority", "raft"]
    assert {"members", "agents", *talk, *work, "help", "quit", *groups} <= set(names)
    assert len(names) == len(set(names))


# -- ``--agent MODULE:OBJECT``: what OBJECT may be, and what a wrong one gets ------------------------------------------


Load = Callable[[str, str], AgentDefinition]
_numbers = itertools.count()


@pytest.fixture
def forgetting_imports() -> Iterator[None]:
    """Undoes what ``--agent`` does to this process."""
    before = list(sys.path)
    yield
    sys.path[:] = before
    for module in [name for name in sys.modules if name.startswith("users_agents")]:
        del sys.modules[module]


@pytest.fixture
def load(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, forgetting_imports: None) -> Load:
    """Loads ``OBJECT`` from a module of this text, written into the current directory."""
    monkeypatch.chdir(tmp_path)

    def load_from(text: str, name: str) -> AgentDefinition:
        module = f"users_agents_{next(_numbers)}"
        (tmp_path / f"{module}.py").write_text(text, encoding="utf-8")
        (offer,) = load_definitions(f"{module}:{name}")
        return offer

    return load_from


MESSAGE = AgentMessage(from_agent=1, to_agent=2, payload=b"hi")


def test_an_async_function_is_an_agent_with_its_name_as_capability(load: Load) -> None:
    offer = load("async def shout(message):\n    return message.payload.upper()", "shout")
    answer = offer.handler(MESSAGE)
    assert not isinstance(answer, bytes | None)

    async def wait() -> bytes | None:
        return await answer

    assert asyncio.run(wait()) == b"HI"
    assert (offer.capabilities, offer.agent_id, offer.start, offer.stop) == (("shout",), None, None, None)


def test_a_plain_function_is_an_agent_too(load: Load) -> None:
    assert load("def shout(message): return message.payload.upper()", "shout").handler(MESSAGE) == b"HI"


FULL = """
class Worker:
    agent_id = 7
    capabilities = ["sum", "count"]
    metadata = {"model": "x"}
    def handle(self, message): return b"done"
    async def start(self, agent): ...
    async def stop(self): ...
worker = Worker()
"""


@pytest.mark.parametrize("name", ["Worker", "worker"])
def test_a_class_or_an_instance_may_say_more(load: Load, name: str) -> None:
    offer = load(FULL, name)
    assert (offer.agent_id, offer.capabilities, offer.metadata) == (7, ("sum", "count"), {"model": "x"})
    assert offer.handler(MESSAGE) == b"done"
    assert offer.start is not None
    assert offer.stop is not None


def test_an_agent_may_have_a_health_check(load: Load) -> None:
    offer = load(
        "import zmesh\n" + FULL.replace("    agent_id", "    health = zmesh.HealthCheck(bool)\n    agent_id"), "Worker"
    )
    assert offer.health is not None
    assert offer.health.check is bool


def test_a_class_needs_no_more_than_a_handler(load: Load) -> None:
    offer = load("class Worker:\n    def handle(self, message): return None", "Worker")
    assert (offer.agent_id, offer.capabilities, offer.metadata, offer.start) == (None, (), {}, None)


@pytest.mark.parametrize(
    ("text", "name", "said"),
    [
        ("", "worker", "the module has no 'worker'"),
        ("worker = 5", "worker", "expected a function, or an object with a handle(message) method"),
        ("raise ValueError('no key')", "worker", "raised ValueError: no key"),
        ("import not_installed_here", "worker", "there is no module 'not_installed_here' in"),
        ("def worker(", "worker", "raised SyntaxError"),
        ("class Worker:\n    def __init__(self, key): ...", "Worker", "Worker() raised TypeError"),
        (FULL.replace("= 7", "= 'seven'"), "Worker", "agent_id must be an integer"),
        (FULL.replace("= 7", "= -1"), "Worker", "agent_id must be an integer"),
        (FULL.replace('["sum", "count"]', "'sum'"), "Worker", "capabilities must be a list of non-empty strings"),
        (FULL.replace('["sum", "count"]', "5"), "Worker", "capabilities must be a list of non-empty strings"),
        (FULL.replace('"sum"', '""'), "Worker", "capabilities must be a list of non-empty strings"),
        ("def worker(a, b): ...", "worker", "a message handler takes one argument, but the signature is (a, b)"),
        (FULL.replace("self, message", "self"), "Worker", "a message handler takes one argument"),
        (
            FULL.replace("    agent_id", "    health = True\n    agent_id"),
            "Worker",
            "health must be a zmesh.HealthCheck",
        ),
        (FULL.replace('{"model": "x"}', "{'size': 5}"), "Worker", "metadata must map strings to strings"),
    ],
)
def test_a_wrong_agent_is_one_sentence(load: Load, text: str, name: str, said: str) -> None:
    with pytest.raises(ConfigurationError) as caught:
        load(text, name)
    assert said in str(caught.value)
    assert "--agent users_agents_" in str(caught.value)


@pytest.mark.parametrize("spec", ["module:", ":object", ""])
def test_a_spec_names_module_and_object(spec: str) -> None:
    with pytest.raises(ConfigurationError, match="must be MODULE or MODULE:OBJECT, as in my_agents:summarize"):
        load_definitions(spec)


def test_a_missing_module_says_where_was_looked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(ConfigurationError) as caught:
        load_definitions("nowhere_to_be_found:x")
    assert f"there is no module 'nowhere_to_be_found' in {tmp_path}" in str(caught.value)


def test_echo_shows_and_answers() -> None:
    seen: list[AgentMessage] = []
    assert echo_definition(seen.append).handler(MESSAGE) == b"hi"
    assert seen == [MESSAGE]


# -- the program: founding, enrolling, talking, refusing, ending -------------------------------------------------------


def know_each_other(first: Running, second: Running) -> None:
    for here, there in ((first, second), (second, first)):
        wanted = agent_id(there)
        here.expect(lambda e, wanted=wanted: e["event"] == "agent_added" and e["agent"]["agent_id"] == wanted)


@pytest.fixture
def alpha(tmp_path: Path) -> Iterator[NodeHere]:
    """The node that founds the mesh."""
    with node_here(tmp_path / "alpha", "--name", "alpha") as node:
        yield node


@pytest.fixture
def join_of_beta(alpha: NodeHere) -> str:
    return alpha.invite()


@pytest.fixture
def beta(tmp_path: Path, alpha: NodeHere, join_of_beta: str) -> Iterator[NodeHere]:
    """A node of another home, which was invited."""
    with node_here(tmp_path / "beta", "--name", "beta", "--join", join_of_beta) as node:
        know_each_other(alpha, node)
        yield node


def agent_id(node: Running) -> int:
    return int(node.event("banner")["agents"][0]["agent_id"])


def test_without_arguments_it_founds_a_mesh_and_says_how_to_join_it(alpha: NodeHere) -> None:
    banner = alpha.event("banner")
    assert banner["node_id"] == "alpha"
    assert banner["mesh"] == "default"
    assert banner["fingerprint"]
    assert banner["addresses"][0].startswith("tcp://127.0.0.1:")
    assert banner["join"] is None
    assert alpha.type("invite --list")["invitations"] == []
    assert banner["agents"][0]["capabilities"] == ["echo"]
    assert set(banner["discovery"]) >= {"mdns", "bootstrap"}


@pytest.mark.parametrize("signum", [signal.SIGTERM, *slow(signal.SIGINT, signal.SIGHUP)])
def test_a_signal_makes_it_leave(alpha: NodeHere, tmp_path: Path, signum: signal.Signals) -> None:
    before = signal.signal(signal.SIGHUP, signal.SIG_DFL)  # under nohup, the program would inherit that it is ignored
    try:
        beta = start_node(tmp_path / "beta", "--name", "beta", "--join", alpha.invite())
    finally:
        signal.signal(signal.SIGHUP, before)
    with beta:
        know_each_other(alpha, beta)
        beta.signal(signum)
        assert beta.wait() == (0, "")
    assert beta.events[-1]["event"] == "left"
    assert alpha.event("node_left")["node"]["node_id"] == "beta"


def test_point_to_point(alpha: NodeHere, beta: NodeHere) -> None:
    assert beta.type(f"send {agent_id(alpha)} hello there")["command"] == "send"
    message = alpha.event("message", payload="hello there")
    assert (message["from_agent"], message["from_node"]) == (agent_id(beta), "beta")
    assert (message["to_agent"], message["group"]) == (agent_id(alpha), None)


def test_request_by_id_and_by_capability(alpha: NodeHere, beta: NodeHere) -> None:
    answer = beta.type(f"request {agent_id(alpha)} grüße")
    assert (answer["payload"], answer["from_node"]) == ("grüße", "alpha")
    assert beta.type("request echo hi")["payload"] == "hi"


def test_group_and_broadcast(alpha: NodeHere, beta: NodeHere) -> None:
    assert alpha.type("join lab")["group"] == "lab"
    assert beta.type("say #lab to the group")["group"] == "lab"
    assert alpha.event("message", payload="to the group")["group"] == "lab"
    assert beta.type("say to everybody")["group"] is None
    heard = alpha.event("message", payload="to everybody")
    assert (heard["to_agent"], heard["group"]) == (None, None)
    alpha.type("leave lab")
    beta.type("say #lab not heard")
    beta.type(f"send {agent_id(alpha)} the end")
    alpha.event("message", payload="the end")
    assert not [e for e in alpha.events if e["event"] == "message" and e["payload"] == "not heard"]


def test_members_and_agents(alpha: NodeHere, beta: NodeHere) -> None:
    assert statuses(lambda: alpha.type("members")["nodes"]) == {"alpha": "active", "beta": "active"}
    assert {agent["agent_id"] for agent in beta.type("agents")["agents"]} == {agent_id(alpha), agent_id(beta)}


def test_maintenance(alpha: NodeHere) -> None:
    drained = alpha.type("drain")
    assert (drained["drained"], drained["handlers"], drained["queued"]) == (True, 0, 0)
    assert [node["status"] for node in alpha.type("members")["nodes"]] == ["maintenance"]
    refused = alpha.type("request echo hi")["text"]
    assert "no active agent has the capability 'echo' now: " in refused
    assert f"agent {agent_id(alpha)} is on node alpha, which is in maintenance" in refused
    assert alpha.type("maintenance off")["on"] is False
    assert alpha.type("request echo hi")["payload"] == "hi"
    assert alpha.type("maintenance on")["on"] is True


def test_the_maintenance_of_another_node_is_a_line(alpha: NodeHere, tmp_path: Path) -> None:
    arguments = ("--name", "text", "--listen", f"tcp://127.0.0.1:{node_port()}")
    with NodeHere(arguments, home=tmp_path / "alpha") as reader:
        reader.line("node alpha joined")
        alpha.type("maintenance on")
        reader.line("INFO zmesh.node: node alpha is in maintenance")
        alpha.type("maintenance off")
        reader.line("INFO zmesh.node: node alpha is out of maintenance")
        assert [event for event in reader.events if event.get("text") == ""] == []


@pytest.mark.slow
def test_a_client_that_comes_and_goes_is_for_programs_and_debuggers_alone(alpha: NodeHere, tmp_path: Path) -> None:
    home = tmp_path / "alpha"
    with (
        NodeHere(["--name", "plain"], home=home) as plain,
        Program(command("zmesh-node", "--name", "debug", "--log-level", "debug"), home=home) as debug,
    ):
        for reader in (plain, debug):
            reader.line("node alpha joined")
        assert run_here("zmesh", "send", str(agent_id(alpha)), "hi", home=home).returncode == 0
        client = alpha.expect(lambda event: event["event"] == "node_joined" and event["node"]["is_client"])["node"]
        alpha.expect(lambda event: event["event"] == "node_left" and event["node"]["is_client"])
        debug.line(f"DEBUG zmesh.node: client {client['node_id']} left")
        alpha.type("maintenance on")  # a line that would stand behind those of the client
        plain.line("node alpha is in maintenance")
        lines = [event["text"] for event in plain.events]
        assert [line for line in lines if "client" in line or client["node_id"] in line] == []


def test_a_failed_command_ends_nothing(alpha: NodeHere) -> None:
    assert alpha.type("send 4 hello")["error"] == "UnknownAgent"
    assert "did you mean 'members'" in alpha.type("membres")["text"]
    assert alpha.type("help")["command"] == "help"


@pytest.mark.slow
def test_a_killed_node_is_noticed(tmp_path: Path) -> None:
    with (
        node_here(tmp_path, "--name", "alpha", more=DEFAULT_TIMES) as alpha,
        start_node(tmp_path, "--name", "beta", more=DEFAULT_TIMES) as beta,
    ):
        know_each_other(alpha, beta)
        beta.signal(signal.SIGKILL)
        assert alpha.event("node_died")["node"]["node_id"] == "beta"


def test_an_enrolled_machine_needs_no_join_string_again(alpha: NodeHere, beta: NodeHere, tmp_path: Path) -> None:
    assert beta.type("quit")["command"] == "quit"
    assert beta.wait() == (0, "")
    with node_here(tmp_path / "beta", "--bootstrap", alpha.event("banner")["addresses"][0]) as again:
        assert again.event("node_joined")["node"]["node_id"] == "alpha"
        assert not again.event("banner")["has_authority"]


def test_a_join_string_is_good_once(alpha: NodeHere, beta: NodeHere, join_of_beta: str, tmp_path: Path) -> None:
    home = tmp_path / "gamma"
    home.mkdir()
    used = run_here("zmesh-node", "--name", "gamma", "--join", join_of_beta, home=home)
    assert used.returncode == 3
    assert b"INFO zmesh.node: joining mesh 'default'" in used.stdout
    assert used.stderr.count(b"\n") == 1
    assert b"already used by another machine: create a new one with `zmesh invite`" in used.stderr
    again = alpha.type("invite")["join"]
    with node_here(home, "--name", "gamma", "--join", again) as gamma:
        assert gamma.event("banner")["node_id"] == "gamma"


@pytest.mark.usefixtures("forgetting_imports")
@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        (["--join", "zmesh1.rubbish"], 3),
        (["--join", "rubbish"], 3),
        (["--name", "no spaces please"], 2),
        (["--listen", "http://x"], 2),
        (["--agent", "nowhere:x"], 2),
        (["--home", "/dev/null/keys"], 2),
        (["--config", "missing.toml"], 2),
        (["--lsten", "tcp://127.0.0.1:7000"], 2),
    ],
)
def test_a_wrong_start_is_one_sentence(arguments: list[str], code: int, tmp_path: Path) -> None:
    ended = run_here("zmesh-node", *arguments, home=tmp_path)
    assert (ended.returncode, ended.stdout) == (code, b"")
    assert ended.stderr.startswith(b"zmesh-node: ")
    assert ended.stderr.count(b"\n") == 1


def test_a_port_in_use_is_one_sentence(tmp_path: Path) -> None:
    port = node_port()
    with socket.create_server(("127.0.0.1", port)):
        ended = run_here("zmesh-node", "--listen", f"tcp://127.0.0.1:{port}", home=tmp_path)
    assert ended.returncode == 2
    assert str(port).encode() in ended.stderr
    assert ended.stderr.count(b"\n") == 1


USERS_AGENTS = """
import asyncio, time

class Worker:
    agent_id = 9
    capabilities = ["shout", "fail"]
    async def start(self, agent):
        await agent.join_group("orders")
        self.agent = agent
    async def handle(self, message):
        if message.payload == b"fail":
            raise ValueError("no such thing")
        return message.payload.upper()
    async def stop(self):
        print('{"event": "stopped"}', flush=True)

class Stubborn(Worker):
    async def stop(self):
        await super().stop()
        await asyncio.Event().wait()

class Hog(Worker):
    async def handle(self, message):
        print('{"event": "hogging"}', flush=True)
        while True:
            time.sleep(1000)

class Plain:
    agent_id = 12
    def handle(self, message): ...
    def start(self, agent):
        print('{"event": "started", "agent": %d}' % agent.agent_id, flush=True)
    def stop(self):
        print('{"event": "stopped"}', flush=True)

class Broken(Worker):
    async def start(self, agent):
        raise RuntimeError("no database")

class Late(Worker):
    async def start(self, agent):
        print('{"event": "starting"}', flush=True)
        await asyncio.Event().wait()
    async def stop(self):
        await super().stop()
        raise asyncio.CancelledError
"""


def write_agents(home: Path) -> None:
    home.mkdir(exist_ok=True)
    (home / "users_agents.py").write_text(USERS_AGENTS, encoding="utf-8")


def test_a_users_agent_is_started_answers_and_is_stopped(alpha: NodeHere, tmp_path: Path) -> None:
    write_agents(tmp_path / "beta")
    join = alpha.invite()
    with start_node(tmp_path / "beta", "--name", "beta", "--join", join, "--agent", "users_agents:Worker") as beta:
        alpha.expect(lambda e: e["event"] == "agent_added" and e["agent"]["agent_id"] == 9)
        assert alpha.type("request shout quiet")["payload"] == "QUIET"
        failed = alpha.type("request 9 fail")
        assert failed["error"] == "HandlerFailed"
        assert "ValueError: no such thing" in failed["text"]
        assert alpha.type("request 9 again")["payload"] == "AGAIN"
        beta.type("quit")
        assert beta.wait()[0] == 0
        assert [e["event"] for e in beta.events[-2:]] == ["stopped", "left"]


@pytest.mark.slow
def test_start_and_stop_may_be_plain_functions(tmp_path: Path) -> None:
    write_agents(tmp_path)
    with start_node(tmp_path, "--agent", "users_agents:Plain") as node:
        node.event("started", agent=12)
        node.event("banner")
        node.type("quit")
        assert node.wait() == (0, "")
        assert node.event("stopped")


@pytest.mark.usefixtures("forgetting_imports")
def test_two_agents_of_one_id_are_one_sentence(tmp_path: Path) -> None:
    write_agents(tmp_path)
    listen = f"tcp://127.0.0.1:{node_port()}"
    twice = ("--agent", "users_agents:Plain", "--agent", "users_agents:Plain")
    ended = run_here("zmesh-node", *twice, "--listen", listen, home=tmp_path)
    assert ended.returncode == 2
    told = b"zmesh-node: --agent users_agents:Plain: agent 12 is already registered on this node\n"
    assert ended.stderr == told


@pytest.mark.usefixtures("forgetting_imports")
def test_an_agent_that_cannot_start_is_stopped_and_named(tmp_path: Path) -> None:
    write_agents(tmp_path)
    listen = f"tcp://127.0.0.1:{node_port()}"
    ended = run_here("zmesh-node", "--agent", "users_agents:Broken", "--listen", listen, home=tmp_path)
    assert ended.returncode == 2
    assert ended.stderr.endswith(b"zmesh-node: --agent users_agents:Broken: start() raised RuntimeError: no database\n")
    assert b"stopped" in ended.stdout


@pytest.mark.slow
def test_sigterm_ends_a_start_that_hangs_and_the_node_leaves_whatever_stop_raises(tmp_path: Path) -> None:
    write_agents(tmp_path)
    with start_node(tmp_path, "--agent", "users_agents:Late") as node:
        node.event("starting")
        node.signal(signal.SIGTERM)
        assert node.wait()[0] == 0
        assert node.event("stopped")
        assert node.event("left")


def test_a_second_interrupt_does_not_wait_for_an_agent_that_will_not_stop(tmp_path: Path) -> None:
    write_agents(tmp_path)
    with start_node(tmp_path, "--agent", "users_agents:Stubborn") as node:
        node.event("banner")
        node.signal(signal.SIGINT)
        node.event("stopped")
        node.signal(signal.SIGINT)
        assert node.wait()[0] == 130


def test_a_name_that_another_machine_has_is_refused_before_the_join_string_is_used(
    alpha: NodeHere, tmp_path: Path
) -> None:
    home = tmp_path / "gamma"
    home.mkdir()
    join = alpha.invite()
    ended = run_here("zmesh-node", "--name", "alpha", "--join", join, "--listen", f"127.0.0.1:{node_port()}", home=home)
    assert ended.returncode == 2
    assert b"another machine in the mesh is named 'alpha': choose another name with --name" in ended.stderr
    assert ended.stderr.count(b"\n") == 1
    with node_here(home, "--name", "gamma", "--join", join) as gamma:
        assert gamma.event("banner")["node_id"] == "gamma"


def join_string_of_nobody(tmp_path: Path) -> tuple[str, str]:
    """A join string that names one address at which nobody listens, and that address."""
    authority = tmp_path / "authority"
    authority.mkdir()
    run_here("zmesh", "init", home=authority)
    nobody = f"tcp://127.0.0.1:{node_port()}"
    return run_here("zmesh", "invite", "--address", nobody, home=authority).stdout.decode().strip(), nobody


@pytest.mark.slow
def test_who_asks_to_be_admitted_says_where_at_once_and_ends_at_an_interrupt(tmp_path: Path) -> None:
    join, nobody = join_string_of_nobody(tmp_path)
    with start_node(tmp_path, "--join", join) as node:
        assert node.event("enrolling", mesh="default")["addresses"] == [nobody]
        started = time.monotonic()
        node.signal(signal.SIGINT)
        assert node.wait() == (0, "")
        assert time.monotonic() - started < ENROL_TIMEOUT_S / 2
        assert [event["event"] for event in node.events] == ["enrolling", "left"]
    assert not (tmp_path / "default").exists()


def test_who_was_admitted_says_nothing_of_asking_again(
    alpha: NodeHere, beta: NodeHere, join_of_beta: str, tmp_path: Path
) -> None:
    assert beta.event("enrolling")["addresses"] == alpha.event("banner")["addresses"]
    beta.type("quit")
    beta.wait()
    with node_here(tmp_path / "beta", "--join", join_of_beta) as again:
        again.event("banner")
        assert "enrolling" not in [event["event"] for event in again.events]


@pytest.mark.slow
def test_a_second_interrupt_ends_a_node_whose_loop_is_hogged(tmp_path: Path) -> None:
    write_agents(tmp_path)
    with start_node(tmp_path, "--agent", "users_agents:Hog") as node:
        node.event("banner")
        with Program(command("zmesh", "send", "9", "x", "--json"), home=tmp_path):
            node.event("hogging")
            assert node.interrupt_until_it_ends() == 130


@pytest.mark.slow
def test_a_node_whose_output_nobody_reads_leaves(tmp_path: Path) -> None:
    arguments = command("zmesh-node", "--listen", f"tcp://127.0.0.1:{node_port()}")
    with subprocess.Popen(
        arguments, env=environment(tmp_path), stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE
    ) as node:
        assert node.stdout is not None
        assert node.stderr is not None
        assert node.stdout.readline().strip().startswith(b"node")
        node.stdout.close()
        run_here("zmesh", "send", "echo", "make it write a line", home=tmp_path)  # may find it, or find it gone
        assert (node.wait(PATIENCE_S), node.stderr.read()) == (1, b"")


def test_without_a_terminal_standard_input_is_left_alone(tmp_path: Path) -> None:
    arguments = command("zmesh-node", "--listen", f"tcp://127.0.0.1:{node_port()}")
    script = f"{shlex.join(arguments)} & node=$!; read line; echo got $line; kill $node; wait $node"
    ended = subprocess.run(
        ["bash", "-c", script], env=environment(tmp_path), input=b"quit\n", capture_output=True, check=False, timeout=60
    )
    assert b"got quit" in ended.stdout


def test_every_setting_may_come_from_a_file(tmp_path: Path) -> None:
    port = node_port()
    (tmp_path / "node.toml").write_text(
        f'name = "filed"\nmesh = "lab"\nlisten = "tcp://127.0.0.1:{port}"\njson = true\n', encoding="utf-8"
    )
    unset = {"ZMESH_LISTEN": ""}  # it would win
    with NodeHere(["--config", "node.toml"], home=tmp_path, more=unset) as node:
        banner = node.event("banner")
        assert (banner["node_id"], banner["mesh"]) == ("filed", "lab")
        assert banner["addresses"] == [f"tcp://127.0.0.1:{port}"]


def test_a_machine_joins_by_the_code_that_it_shows(tmp_path: Path) -> None:
    with start_node(tmp_path / "lamp", "--name", "lamp") as lamp:
        (address,) = lamp.event("banner")["addresses"]
        with start_node(tmp_path / "desk", "--name", "desk", "--bootstrap", address) as desk:
            code = desk.event("join_code", node_id="lamp")["code"]
            lamp.event("join_request", name="desk")
            assert lamp.type(code).items() >= {"command": "admit", "name": "desk"}.items()
            assert desk.event("node_joined")["node"]["node_id"] == "lamp"
            assert lamp.event("node_joined")["node"]["node_id"] == "desk"


def test_listening_on_an_interface_announces_its_address(tmp_path: Path) -> None:
    port = node_port()
    loopback = socket.if_indextoname(1)
    with node_here(tmp_path / "lamp", "--name", "lamp", "--listen", f"tcp://{loopback}:{port}") as lamp:
        assert lamp.event("banner")["addresses"] == [f"tcp://127.0.0.1:{port}"]
        with node_here(tmp_path / "desk", "--bootstrap", f"tcp://127.0.0.1:{port}") as desk:
            desk.event("join_code", node_id="lamp")


def findings_about_the_ca(node: NodeHere) -> list[dict[str, object]]:
    return [finding for finding in node.type("doctor")["findings"] if "only CA key" in finding["text"]]


def test_the_only_ca_key_is_advice_and_no_fault(alpha: NodeHere, tmp_path: Path) -> None:
    assert findings_about_the_ca(alpha) == []
    with node_here(tmp_path / "beta", "--name", "beta", "--join", alpha.invite()) as beta:
        know_each_other(alpha, beta)
        for node in (alpha, beta):
            (finding,) = findings_about_the_ca(node)
            assert finding.items() >= {"ok": True, "text": "alpha has the only CA key of this mesh"}.items()
        alpha.type("authority give beta")
        assert findings_about_the_ca(alpha) == []


def test_both_sides_say_what_to_do_after_the_first_machine_is_reinstalled(
    alpha: NodeHere, beta: NodeHere, tmp_path: Path
) -> None:
    alpha.stop()
    beta.event("node_left")
    shutil.rmtree(tmp_path / "alpha")
    (finding,) = findings_about_the_ca(beta)
    assert finding["ok"]
    assert "authority restore" in str(finding["advice"])
    assert b"authority restore" in run_here("zmesh", "invite", home=tmp_path / "beta").stderr
    (address,) = beta.event("banner")["addresses"]
    with node_here(tmp_path / "alpha", "--name", "alpha", "--bootstrap", address) as reinstalled:
        assert "authority restore" in reinstalled.event("incident", kind="other_mesh")["reason"]


def test_the_second_node_of_a_machine_finds_the_first_by_itself(alpha: NodeHere, tmp_path: Path) -> None:
    with node_here(tmp_path / "alpha") as second:
        assert second.event("node_joined")["node"]["node_id"] == "alpha"
        assert alpha.event("node_joined")["node"]["node_id"] == second.event("banner")["node_id"]


without_newer = [pytest.mark.system, pytest.mark.skipif(NEWER_PYTHON is None, reason="`make test-all` installs it")]


@pytest.mark.parametrize(
    "python", [sys.executable, pytest.param(str(NEWER_PYTHON), marks=without_newer)], ids=["own", "newer"]
)
def test_the_demo_shows_the_main_job(python: str, tmp_path: Path) -> None:
    ended = subprocess.run(
        [python, str(ROOT / "examples" / "demo.py")],
        env=os.environ | {"TMPDIR": str(tmp_path)},
        capture_output=True,
        text=True,
        check=False,
        timeout=PATIENCE_S,
    )
    assert (ended.returncode, ended.stderr) == (0, "")
    assert "noticed after" in ended.stdout
    assert re.search(r"^All of it happened, in \d+\.\d s\.$", ended.stdout, re.MULTILINE)


# -- a wrong clock does no harm up to a day; by more, one sentence says what to do -------------------------------------


HOUR_S = 3600
# ``zmesh-node`` with all that it knows of the time of day moved; what runs out is measured by another clock.
MOVED = """
import sys, time
offset_ns, right = int(sys.argv.pop(1)) * 10**9, time.time_ns
time.time_ns = lambda: right() + offset_ns
from zmesh.tools.node import main
sys.exit(main())
"""


def start_moved(home: Path, offset_s: int, *arguments: str) -> Program:
    home.mkdir(exist_ok=True)
    listen = ("--listen", f"tcp://127.0.0.1:{node_port()}")
    return Program([sys.executable, "-c", MOVED, str(offset_s), "--json", *listen, *arguments], home=home)


@pytest.mark.slow
@pytest.mark.parametrize("offset_s", [-24 * HOUR_S, 24 * HOUR_S], ids=["behind", "ahead"])
def test_a_clock_that_is_off_by_a_day_does_no_harm(tmp_path: Path, offset_s: int) -> None:
    home = tmp_path / "first"
    with node_here(home, "--name", "first") as first:
        join = first.invite()
        with start_moved(tmp_path / "second", offset_s, "--name", "second", "--join", join) as second:
            for node, other in ((first, second), (second, first)):
                agent_id = other.event("banner")["agents"][0]["agent_id"]
                node.expect(lambda e, wanted=agent_id: e["event"] == "agent_added" and e["agent"]["agent_id"] == wanted)
                assert node.type(f"request {agent_id} hi")["payload"] == "hi"
            incidents = [event["kind"] for event in first.events + second.events if event["event"] == "incident"]
            assert set(incidents) <= {"wrong_clock"}


@pytest.mark.slow
def test_a_clock_that_is_two_days_behind_is_named(tmp_path: Path) -> None:
    home = tmp_path / "first"
    with node_here(home, "--name", "first") as first:
        join = first.invite()
        with start_moved(tmp_path / "second", -48 * HOUR_S, "--name", "second", "--join", join) as second:
            assert "is not valid for another" in second.event("waiting_for_clock")["text"]
