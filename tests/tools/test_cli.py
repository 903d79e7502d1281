"""``zmesh`` against running nodes."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from perf.harness.servers import node_port
from tests.tools.programs import (
    DEFAULT_TIMES,
    PATIENCE_S,
    ROOT,
    UNBUFFERED,
    NodeHere,
    Program,
    Terminal,
    command,
    environment,
    example,
    joining_with_long_timeout,
    node_here,
    run_here,
    run_via_node,
    slow,
    start_node,
    statuses,
)
from zmesh.base.model import now_ms
from zmesh.base.process.program import program_name
from zmesh.registry.member_table import MeshMemberTable
from zmesh.security.keystore import Keystore


@pytest.fixture
def node(tmp_path: Path) -> Iterator[NodeHere]:
    """A running node of the home ``tmp_path``."""
    with node_here(tmp_path, "--name", "desk") as started:
        yield started


@pytest.fixture
def watchful(tmp_path: Path) -> Iterator[NodeHere]:
    """As ``node``, but it soon notices that another one is silent."""
    with node_here(tmp_path, "--name", "desk", more=DEFAULT_TIMES) as started:
        yield started


@pytest.fixture(scope="module")
def founded(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A home with a mesh, for commands that change nothing in it."""
    home = tmp_path_factory.mktemp("founded")
    run_here("zmesh", "init", home=home)
    return home


@pytest.fixture
def running(node: NodeHere, tmp_path: Path) -> Path:
    """The home of a running node."""
    return tmp_path


def objects(output: bytes) -> list[dict[str, Any]]:
    return [json.loads(line) for line in output.splitlines()]


def test_init_makes_a_mesh_once(tmp_path: Path) -> None:
    first, second = (run_here("zmesh", "init", "--mesh", "lab", home=tmp_path) for _ in range(2))
    assert (first.returncode, first.stderr) == (0, b"")
    assert b"created the mesh 'lab'" in first.stdout
    assert (second.returncode, second.stdout) == (2, b"")
    assert second.stderr.startswith(b"zmesh: the mesh 'lab' already exists")
    assert second.stderr.count(b"\n") == 1
    (mesh_id,) = re.findall(rb"\(id ([0-9a-f]{32})\)", first.stdout)
    assert b"(id " + mesh_id + b", created on this machine)" in second.stderr
    with node_here(tmp_path, "--mesh", "lab") as started:
        assert started.event("banner")["mesh"] == "lab"


def test_init_as_json(tmp_path: Path) -> None:
    (founded,) = objects(run_here("zmesh", "init", "--json", home=tmp_path).stdout)
    assert (founded["event"], founded["mesh"]) == ("founded", "default")
    assert re.fullmatch("[0-9a-f]{32}", founded["mesh_id"])
    assert Path(founded["directory"]).is_dir()


def test_init_on_a_machine_that_joined_says_that_it_did(node: NodeHere, tmp_path: Path) -> None:
    joined = tmp_path / "joined"
    with node_here(joined, "--join", node.invite()) as other:
        other.event("banner")
    ended = run_here("zmesh", "init", home=joined)
    assert ended.returncode == 2
    assert b"created on another machine" in ended.stderr


@pytest.mark.parametrize(
    ("arguments", "told"),
    [
        ("listen --count 0", b"'0' is not a positive integer"),
        ("listen --count -3", b"'-3' is not a positive integer"),
        ("listen --count 1.5", b"'1.5' is not a positive integer"),
        ("listen --count 99999999999999999999999", b"is not a positive integer"),
        ("listen --id 18446744073709551616", b"ids range from 0 to 2**64 - 1"),
        ("listen --id echo", b"'echo' is not a whole number from 0 to 2**64 - 1"),
        ("send 18446744073709551616 hi", b"ids range from 0 to 2**64 - 1"),
        ("send  hi", b"must not be empty"),
        ("invite --valid 0", b"'0' is not a positive number of seconds"),
        ("invite --valid nan", b"'nan' is not a positive number of seconds"),
        ("invite --valid 9999999 --address tcp://desk:7650", b"at most 30 days"),
        ("invite --valid 0.0001 --address tcp://desk:7650", b"lifetime must be positive"),
        ("invite --address foo", b"write tcp://foo:7650"),
        ("invite --address tcp://*:7650", b"but not connected to"),
        ("members --timeout -1", b"must be a positive number of seconds"),
        ("memebrs", b"unknown command 'memebrs'; did you mean 'members'?"),
        ("--mesh lab --json memebrs", b"unknown command 'memebrs'; did you mean 'members'?"),
        ("nodes", b"use 'zmesh members' instead"),
        ("say hello", b"only available at the prompt of 'zmesh-node'"),
        ("--verison", b"unknown argument '--verison'; did you mean '--version'?"),
        ("members --timout 3", b"unknown argument '--timout'; did you mean '--timeout'?"),
        ("dead-letters replay 1 --mesh default x", b"argument LETTER: 'x' is not a positive integer"),
        ("ready lab", b"'zmesh ready' takes only options"),
        ("members --name lab", b"unknown argument '--name'; it is an option of 'zmesh-node'"),
        ("send echo -x", b"the following arguments are required: TEXT"),
        ("send echo hi -x", b"unknown argument '-x': put -- before an argument that starts with -"),
        ("publish lab hi --key -k", b"argument --key: expected one argument"),
        ("publish lab hi --priority top", b"argument --priority: invalid choice: 'top'"),
        ("admit 123456", b"only available at the prompt of 'zmesh-node'"),
        ("send echo hi --durabel", b"unknown argument '--durabel'; did you mean '--durable'?"),
        ("request echo hello world", b"unknown argument 'world'; quote arguments that contain spaces"),
        ("listen lab hall", b"options are --group, --last-values, "),
        ("send caf\udce9 hi", b"is not valid UTF-8"),
        ("state get caf\udce9", b"is not valid UTF-8"),
        ("members --bootstrap tcp://desk:70000", b"the port must be at most 65532"),
    ],
)
def test_nonsense_is_refused_before_anything_is_tried(arguments: str, told: bytes, founded: Path) -> None:
    ended = run_here("zmesh", *arguments.split(" "), home=founded)
    assert (ended.returncode, ended.stdout) == (2, b"")
    assert told in ended.stderr
    assert ended.stderr.count(b"\n") == 1


def test_settings_may_stand_before_the_command(tmp_path: Path) -> None:
    arguments = ("--json", "--home", str(tmp_path / "elsewhere"), "init", "--mesh", "lab")
    (founded,) = objects(run_here("zmesh", *arguments, home=tmp_path).stdout)
    assert founded["directory"] == str(tmp_path / "elsewhere" / "lab")


def test_invite_makes_a_join_string_that_works(node: NodeHere, tmp_path: Path) -> None:
    invited = run_here("zmesh", "invite", "--valid", "60", home=tmp_path)
    assert (invited.returncode, invited.stdout.count(b"\n")) == (0, 1)
    other = tmp_path / "other"
    with node_here(other, "--name", "other", "--join", invited.stdout.decode().strip()) as joiner:
        assert joiner.event("node_joined")["node"]["node_id"] == "desk"


def test_invite_on_a_relayed_machine_names_the_member_that_can_be_dialled(tmp_path: Path) -> None:
    run_here("zmesh", "init", home=tmp_path)
    claim = Keystore(tmp_path, "default").claim("laptop", client=False, now_ms=now_ms())
    claim.announce(["tcp://127.0.0.1:7650"], ["server/2"])
    invited = run_here("zmesh", "invite", "--json", home=tmp_path)
    claim.release()
    (made,) = objects(invited.stdout)
    assert "'zmesh authority give server' here" in made["warnings"][0]


def test_invite_needs_a_node_to_ask_or_its_address(tmp_path: Path) -> None:
    run_here("zmesh", "init", home=tmp_path)
    assert run_here("zmesh", "invite", home=tmp_path).returncode == 2
    (given,) = objects(run_here("zmesh", "invite", "--address", "tcp://10.0.0.5:7650", "--json", home=tmp_path).stdout)
    assert (given["event"], given["addresses"], given["valid_s"]) == ("invitation", ["tcp://10.0.0.5:7650"], 3600)


def test_members_and_agents_are_listed(node: NodeHere, tmp_path: Path) -> None:
    with node_here(tmp_path, "--name", "second") as second:
        second.event("node_joined")
        members = statuses(lambda: objects(run_here("zmesh", "members", "--json", home=tmp_path).stdout))
        assert members == {"desk": "active", "second": "active"}
        agents = objects(run_here("zmesh", "agents", "--json", home=tmp_path).stdout)
        assert {agent["node_id"] for agent in agents} == {"desk", "second"}
        text = run_here("zmesh", "members", home=tmp_path).stdout.decode()
        assert [line.split()[0] for line in text.splitlines()] == ["desk", "second"]
        assert [line.split()[-3:] for line in text.splitlines()] == [[program_name(), "built-in", "echo"]] * 2


@pytest.mark.slow
def test_a_stalled_node_is_not_shown_as_active(watchful: NodeHere, tmp_path: Path) -> None:
    """The others have not noticed when the client asks them: what they say is not what it has heard itself."""
    with start_node(tmp_path, "--name", "second", more=DEFAULT_TIMES) as second:
        second.event("agent_added")
        watchful.event("agent_added")
        second.signal(signal.SIGSTOP)
        members = objects(run_here("zmesh", "members", "--preset", "lan", "--json", home=tmp_path).stdout)
        active = {member["node_id"]: member["last_heartbeat"] for member in members if member["status"] == "active"}
        assert active["desk"] > 0
        assert active.get("second", 0) == 0, "it is called active, and as heard"
        lines = run_here("zmesh", "members", "--preset", "lan", home=tmp_path).stdout.decode().splitlines()
        assert [line for line in lines if line.startswith("second ") and " active  " in line] == []
        watchful.event("node_died")
        assert b"Not reached: second (offline or unreachable)" in run_via_node("losses", "--all", home=tmp_path).stderr
        assert b"Not reached: second (offline or unreachable" in run_via_node("policy", "remove", home=tmp_path).stderr
        (policy := tmp_path / "all.toml").write_text('[everyone]\nmay.do = "everything"\n')
        for words in (("observe", str(policy)), ("observe",)):
            counted = run_via_node("policy", *words, home=tmp_path)
            assert (counted.returncode, b"Not reached: second (offline or unreachable" in counted.stderr) == (5, True)
        second.signal(signal.SIGCONT)


@pytest.mark.slow
def test_a_listing_waits_for_a_stalled_node_that_another_has_confirmed(watchful, tmp_path, monkeypatch) -> None:
    """Rarely, a heartbeat confirms the view before the client lists a node, which then seems to have been heard."""
    apply = MeshMemberTable.apply

    def apply_as_confirmed(table, event, *arguments, **options):
        apply(table, event, *arguments, **options)
        table.nodes[event.record.node_id].heard_ms = event.record.incarnation

    with start_node(tmp_path, "--name", "second", more=DEFAULT_TIMES) as second:
        second.event("agent_added")
        watchful.event("agent_added")
        monkeypatch.setattr(MeshMemberTable, "apply", apply_as_confirmed)
        second.signal(signal.SIGSTOP)
        listing = run_here("zmesh", "members", "--preset", "lan", "--timeout", "60", "--json", home=tmp_path)
        second.signal(signal.SIGCONT)
    assert [member["node_id"] for member in objects(listing.stdout) if member.get("status") == "active"] == ["desk"]


def test_agents_can_be_asked_for_by_capability(running: Path) -> None:
    (echo,) = objects(run_here("zmesh", "agents", "--capability", "echo", "--json", home=running).stdout)
    assert (echo["event"], echo["capabilities"], echo["node_id"]) == ("agent", ["echo"], "desk")
    assert (echo["load"], echo["outstanding"], echo["breaker"], echo["weight"]) == (0, 0, "closed", 1)
    assert run_here("zmesh", "agents", "--capability", "fly", "--json", home=running).stdout == b""


def test_a_sent_message_is_delivered(node: NodeHere, tmp_path: Path) -> None:
    agent_id = node.event("banner")["agents"][0]["agent_id"]
    sent = run_via_node("send", str(agent_id), "-", home=tmp_path, stdin=b"\xff from a pipe")
    assert (sent.returncode, sent.stderr) == (0, b"")
    assert node.event("message")["encoding"] == "base64"
    (result,) = objects(run_here("zmesh", "send", "echo", "hi", "--json", home=tmp_path).stdout)
    assert result["event"] == "sent"
    assert node.event("message", payload="hi")["from_node"].startswith("desk/")


def test_an_answer_is_printed_byte_for_byte(running: Path) -> None:
    payload = bytes(range(256)) * 1000
    answered = run_via_node("request", "echo", "-", home=running, stdin=payload)
    assert (answered.returncode, answered.stdout, answered.stderr) == (0, payload, b"")
    (result,) = objects(run_here("zmesh", "request", "echo", "hi", "--json", home=running).stdout)
    assert (result["event"], result["payload"], result["from_node"]) == ("answer", "hi", "desk")


def test_listen_prints_what_is_said(node: NodeHere, tmp_path: Path) -> None:
    arguments = command("zmesh", "listen", "--group", "lab", "--id", "77", "--count", "3", "--json")
    with Program(arguments, home=tmp_path) as listener:
        listener.event("listening", agent_id=77, groups=["lab"])
        node.type("say #lab to the group")
        node.type("say to everybody")
        node.type("send 77 to you")
        assert listener.wait() == (0, "")
        heard = {event["payload"]: event["group"] for event in listener.events if event["event"] == "message"}
        assert heard == {"to the group": "lab", "to everybody": None, "to you": None}


def test_a_pattern_is_listened_to_and_published_to_by_names(node: NodeHere, tmp_path: Path) -> None:
    arguments = command(
        "zmesh", "listen", "--group", "rooms.*", "--last-values", "--id", "77", "--count", "2", "--json"
    )
    with Program(arguments, home=tmp_path) as listener:
        listener.event("listening", agent_id=77, groups=["rooms.*"])
        node.type("say #rooms.hall from the prompt")
        published = run_here("zmesh", "publish", "rooms.roof", "from the shell", "--key", "x", "--json", home=tmp_path)
        assert published.returncode == 0, published.stderr
        assert listener.wait() == (0, "")
        heard = {
            event["payload"]: (event["group"], event["key"], event["retained"])
            for event in listener.events
            if event["event"] == "message"
        }
    assert heard == {"from the prompt": ("rooms.hall", "", False), "from the shell": ("rooms.roof", "x", False)}
    refused = run_here("zmesh", "publish", "rooms.*", "x", home=tmp_path)
    assert refused.returncode != 0
    assert b"cannot publish to the wildcard" in refused.stderr


@pytest.mark.parametrize("signum", [*slow(signal.SIGINT), signal.SIGTERM])
def test_listening_ends_well_when_interrupted(node: NodeHere, tmp_path: Path, signum: signal.Signals) -> None:
    with Program(command("zmesh", "listen", "--json"), home=tmp_path) as listener:
        agent_id = listener.event("listening")["agent_id"]
        if signum == signal.SIGINT:  # once is enough
            with joining_with_long_timeout():
                unanswered = run_here("zmesh", "request", str(agent_id), "hi", "--timeout", "1", home=tmp_path)
            assert (unanswered.returncode, b"--timeout SECONDS" in unanswered.stderr) == (1, True)
        listener.signal(signum)
        assert listener.wait() == (0, "")
    # A client is no member that anybody counted on: it has left, and nothing of it remains.
    members = objects(run_here("zmesh", "members", "--json", home=tmp_path).stdout)
    assert [member["node_id"] for member in members if member["status"] == "active"] == ["desk"]


def test_nobody_there_is_code_4(tmp_path: Path) -> None:
    run_here("zmesh", "init", home=tmp_path)
    ended = run_here("zmesh", "members", "--timeout", "0.5", home=tmp_path)
    assert (ended.returncode, ended.stdout) == (4, b"")
    assert b"no node of the mesh 'default' responded within 0.5 s" in ended.stderr
    assert ended.stderr.count(b"\n") == 1


@pytest.mark.slow
def test_a_client_whose_clock_is_wrong_learns_that(node: NodeHere, tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(
        "import time\nreal = time.time_ns\ntime.time_ns = lambda: real() + 2 * 86_400 * 10**9\n", encoding="utf-8"
    )
    search = f"{tmp_path}{os.pathsep}{ROOT}"
    ended = subprocess.run(
        command("zmesh", "members", "--timeout", "6", "--bootstrap", node.event("banner")["addresses"][0]),
        env=environment(tmp_path, {"PYTHONPATH": search}),
        capture_output=True,
        check=False,
        timeout=60,
    )
    assert (ended.returncode, ended.stdout) == (3, b"")
    assert b"correct the clock of whichever machine is wrong" in ended.stderr
    assert ended.stderr.count(b"\n") == 1


def test_an_unreachable_bootstrap_address_is_nobody_too(tmp_path: Path) -> None:
    run_here("zmesh", "init", home=tmp_path)
    address = f"tcp://127.0.0.1:{node_port()}"
    assert run_here("zmesh", "agents", "--bootstrap", address, "--timeout", "0.5", home=tmp_path).returncode == 4


@pytest.mark.parametrize(
    ("closed", "arguments", "code"),
    [
        ("<&-", "request echo -", 0),  # an empty payload
        ("<&- >&- 2>&-", "request echo hi", 0),
        (">/dev/full", "members", 1),
        *slow(
            (">&-", "members", 0),
            ("2>&-", "members --mesh none", 2),
            (">/dev/full", "request echo hi", 1),
            ("2>/dev/full", "members --mesh none", 2),
        ),
    ],
)
def test_streams_that_are_closed_or_full_crash_nothing(running: Path, closed: str, arguments: str, code: int) -> None:
    line = f"exec {shlex.join(command('zmesh', *arguments.split()))} {closed}"
    ended = subprocess.run(["bash", "-c", line], env=environment(running), capture_output=True, check=False, timeout=60)
    told = b"zmesh: cannot write to standard output: No space left on device\n" if closed == ">/dev/full" else b""
    assert (ended.returncode, ended.stdout, ended.stderr) == (code, b"", told)


def test_a_character_that_the_output_cannot_take_is_escaped(node: NodeHere, tmp_path: Path) -> None:
    with Program(
        command("zmesh", "listen", "--id", "5", "--count", "1"), home=tmp_path, more={"PYTHONIOENCODING": "ascii"}
    ) as listener:
        listener.line("listening as agent 5")
        node.type("send 5 gr\xfcn")
        assert listener.line("gr\\xfcn")
        assert listener.wait() == (0, "")


@pytest.mark.parametrize("program", ["zmesh", "zmesh_node"])
def test_an_interrupt_while_the_program_is_loaded_shows_no_traceback(tmp_path: Path, program: str) -> None:
    (tmp_path / "msgspec.py").write_text("import os, signal\nos.kill(os.getpid(), signal.SIGINT)\n", encoding="utf-8")
    ended = subprocess.run(
        [sys.executable, "-c", f"from zmesh.tools import start; start.{program}()"],
        env=environment(tmp_path, {"PYTHONPATH": f"{tmp_path}:{ROOT}"}),
        capture_output=True,
        check=False,
        timeout=PATIENCE_S,
    )
    assert (ended.returncode, ended.stderr) == (-signal.SIGINT, b"")


@pytest.mark.system  # some kernels tell only root what a process waits for
def test_an_interrupt_while_the_payload_is_typed_ends_it(tmp_path: Path) -> None:
    run_here("zmesh", "init", home=tmp_path)
    with Program(command("zmesh", "request", "echo", "-"), home=tmp_path) as typing:
        typing.wait_until_it_reads()  # while Python starts, an interrupt ends it with another code
        assert typing.interrupt_until_it_ends() == 130


@pytest.mark.parametrize("words", ["send 7 x", "publish lab x"])
def test_a_durable_message_without_a_node_to_keep_it_says_to_start_one(running: Path, words: str) -> None:
    ended = run_here("zmesh", *words.split(), "--durable", home=running)  # it joins as a client
    assert ended.returncode != 0
    assert b"--durable needs a running node on this machine to store the message: start 'zmesh-node'" in ended.stderr


def test_a_sent_message_has_an_id_for_why(running: Path) -> None:
    sent = run_here("zmesh", "send", "echo", "hi", home=running).stdout.decode()
    assert re.fullmatch(r"delivered 2 bytes to echo, as message \S+:\S+\n", sent)


@pytest.mark.slow
def test_a_slip_in_a_capability_is_said_while_it_waits(running: Path) -> None:
    with contextlib.closing(Terminal(command("zmesh", "request", "ehco", "hi"), home=running)) as terminal:
        terminal.expect("no agent has the capability 'ehco'; did you mean 'echo'[?]: waiting up to 10 s for one")
    with joining_with_long_timeout():
        ended = run_here("zmesh", "request", "ehco", "hi", "--timeout", "1", home=running)
    assert ended.returncode == 4
    assert b"did you mean 'echo'?" in ended.stderr


@pytest.mark.parametrize("form", ["--no-json", *slow("--json", "--no-mdns")])  # with the last, it joins as a client
def test_a_script_learns_what_a_command_waits_for(running: Path, form: str) -> None:
    asking = ("request", "nobody", "hi", form, "--timeout")
    with Program(command("zmesh", *asking, "90"), home=running) as waiting:
        waiting.error("no agent has the capability 'nobody': waiting up to 90 s for one to start\n")
        waiting.signal(signal.SIGINT)
        assert (waiting.wait()[0], waiting.events) == (130, [])
    if form != "--no-mdns":
        ended = run_via_node(*asking, "0.1", home=running)
        assert (ended.returncode, ended.stdout) == (4, b"")


@pytest.mark.slow
def test_a_message_for_a_dead_node_fails_as_soon_as_a_request(watchful: NodeHere, tmp_path: Path) -> None:
    with start_node(tmp_path, "--name", "dies", more=DEFAULT_TIMES) as dies:
        agent_id = str(dies.event("banner")["agents"][0]["agent_id"])
        watchful.expect(lambda event: event["event"] == "agent_added" and str(event["agent"]["agent_id"]) == agent_id)
        dies.signal(signal.SIGKILL)
        watchful.event("node_died")
        for act in ("send", "request"):
            ended = run_via_node(act, agent_id, "hi", home=tmp_path)
            assert (ended.returncode, ended.stdout) == (1, b"")
            assert b"node dies stopped responding and is presumed dead" in ended.stderr


@pytest.mark.parametrize("to", ["4", *slow("fly")])
def test_an_unknown_agent_is_code_4(running: Path, to: str) -> None:
    with joining_with_long_timeout():
        ended = run_here("zmesh", "send", to, "hi", "--timeout", "0.5", home=running)
    assert (ended.returncode, ended.stdout) == (4, b"")
    assert b"'zmesh agents' lists them" in ended.stderr


def test_without_a_mesh_it_says_how_to_get_one(tmp_path: Path) -> None:
    ended = run_here("zmesh", "members", home=tmp_path)
    assert (ended.returncode, ended.stdout) == (2, b"")
    assert b"zmesh init" in ended.stderr


# -- answers in items --------------------------------------------------------------------------------------------------


# It takes minutes, so it cannot end before the interrupt.
LONG_STORY = """
import zmesh
from examples import storyteller
storyteller.SENTENCES = 5000
zmesh.run(storyteller.serve())
"""


def test_items_are_printed_as_they_come_and_an_interrupt_reaches_the_handler(tmp_path: Path) -> None:
    with Program([sys.executable, "-c", LONG_STORY], home=tmp_path, more=UNBUFFERED) as teller:
        teller.line("the storyteller is here")
        with Program(command("zmesh", "request", "story", "", "--stream", "--json"), home=tmp_path) as listener:
            listener.event("progress", text="clearing the throat", fraction=0.0)
            listener.event("item", payload="once")
            listener.signal(signal.SIGINT)
            assert listener.wait()[0] == 130
        teller.line("the listener left after")


@pytest.mark.slow
def test_the_items_of_a_stream_are_one_answer_to_a_plain_request(tmp_path: Path) -> None:
    with Program(example("storyteller", "tell"), home=tmp_path, more=UNBUFFERED) as teller:
        teller.line("the storyteller is here")
        whole = run_here("zmesh", "request", "story", "", "--stream", "--idle-timeout", "10", home=tmp_path)
        assert (whole.returncode, whole.stderr) == (0, b"")
        assert whole.stdout.startswith(b"onceuponatimetherewas")
        teller.line("told all 950 words")
        answered = run_here("zmesh", "request", "story", "", "--idle-timeout", "10", "--json", home=tmp_path)
        assert answered.returncode == 0
        assert objects(answered.stdout)[-1]["payload"].startswith("onceuponatimethere")
