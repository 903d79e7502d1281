"""Dead letters, and ``why``: for a stopped node by ``zmesh``, and at the prompt of one that runs."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import sqlite3
import time
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import zmesh
from tests.tools.programs import PATIENCE_S, NodeHere, Terminal, command, config_of, node_here, run_here, run_via_node
from zmesh.base.system import PeerProcess
from zmesh.messaging.durable.stopped_node import StoredDeadLetters
from zmesh.node.files.file_service import service_address
from zmesh.security.auditing.log import acting_user
from zmesh.security.keystore import Keystore
from zmesh.testing import inspect_node

AGENT = ("--agent", "tests.tools.failing_agent:Failing")


def start_failing(home: Path, name: str = "desk") -> NodeHere:
    """A node whose agent 9 gives up at once."""
    return node_here(home, "--name", name, "--durable-attempts", "1", *AGENT)


async def send(home: Path, node: NodeHere, texts: list[str]) -> None:
    """Durable messages to agent 9, each of which becomes a dead letter."""
    config = config_of(home, node_id="sender")
    network = zmesh.AgentNetwork(config)
    await network.join_network(node.event("banner")["addresses"])
    try:
        agent = await network.register_agent(7)
        for text in texts:
            receipt = await agent.send(9, text.encode(), durable=True)
            with pytest.raises(zmesh.MessageFailed, match="handler_error"):
                await receipt.handled(PATIENCE_S)
    finally:
        await network.leave_network()


def fill(home: Path, *texts: str) -> None:
    """Have the stopped node ``desk`` hold a dead letter for each text."""
    with start_failing(home) as node:
        asyncio.run(send(home, node, list(texts)))
        assert node.stop()[0] == 0


@pytest.fixture(scope="module")
def filled_once(tmp_path_factory: pytest.TempPathFactory) -> Path:
    home = tmp_path_factory.mktemp("filled")
    fill(home, "one")
    return home


@pytest.fixture
def filled(filled_once: Path, tmp_path: Path) -> Path:
    """The home ``tmp_path``, where the stopped node ``desk`` has one dead letter and ``sender`` has sent it."""
    shutil.copytree(filled_once / "default", tmp_path / "default")
    return tmp_path


def letters(home: Path, *arguments: str) -> list[dict[str, Any]]:
    ended = run_here("zmesh", "dead-letters", *arguments, "--node", "desk", "--json", home=home)
    assert (ended.returncode, ended.stderr) == (0, b"")
    return [json.loads(line) for line in ended.stdout.splitlines()]


def refusal(home: Path, *arguments: str) -> str:
    """What it says on standard error, in one line, with code 2."""
    ended = run_here("zmesh", "dead-letters", *arguments, home=home)
    assert (ended.returncode, ended.stdout, ended.stderr.count(b"\n")) == (2, b"", 1)
    return ended.stderr.decode()


def test_all_letters_are_replayed_by_one_command(filled: Path) -> None:
    there = [letter["letter"] for letter in letters(filled, "list")]
    assert letters(filled, "replay", "--all")[0].items() >= {"letters": there, "replayed": len(there)}.items()
    assert letters(filled, "replay", "--all")[0]["replayed"] == 0


def test_the_letters_of_a_stopped_node_are_listed_replayed_and_purged(tmp_path: Path) -> None:
    fill(tmp_path, "one", "two", "three")
    listed = letters(tmp_path, "list")
    assert [letter["event"] for letter in listed] == ["dead_letter"] * 3
    assert listed[0].items() >= {"to_agent": 9, "from_agent": 7, "from_node": "sender", "attempts": 1}.items()
    assert [letter["error"] for letter in listed] == [
        f"ValueError: cannot do {what}" for what in ("one", "two", "three")
    ]
    numbers = [str(letter["letter"]) for letter in listed]
    text = run_here("zmesh", "dead-letters", "list", "--node", "desk", home=tmp_path).stdout.decode()
    assert [line.split()[0] for line in text.splitlines()] == numbers
    assert "to agent 9  from agent 7 on sender" in text

    assert "no dead letter 4711 on this node (existing: 1, 2, 3)" in refusal(
        tmp_path, "replay", "4711", "--node", "desk"
    )
    (purged,) = letters(tmp_path, "purge", numbers[1])
    assert (purged["event"], purged["purged"]) == ("purged", 1)
    (replayed,) = letters(tmp_path, "replay", numbers[0], numbers[0])
    assert (replayed["event"], replayed["replayed"]) == ("replayed", 1)
    assert [letter["error"] for letter in letters(tmp_path, "list")] == ["ValueError: cannot do three"]

    (tmp_path / "well").touch()
    with start_failing(tmp_path) as node:
        node.wait_until((tmp_path / "did one").exists, "the letter is not handed out")
        assert node.stop()[0] == 0
    assert letters(tmp_path, "purge", "--all")[0]["purged"] == 1
    assert letters(tmp_path, "list") == []
    assert run_here("zmesh", "dead-letters", "list", "--node", "desk", home=tmp_path).stdout == b"no dead letters\n"


CONTROL_SEQUENCES = "one\x1b[2J\x1b]0;title\x07\x9b1m\r\ntwo\x00"


def test_payload_is_exact_in_a_pipe_and_text_in_a_terminal(tmp_path: Path) -> None:
    fill(tmp_path, CONTROL_SEQUENCES)
    ended = run_here("zmesh", "dead-letters", "show", "1", home=tmp_path)
    assert (ended.returncode, ended.stdout) == (0, CONTROL_SEQUENCES.encode())
    assert "no dead letter 2" in refusal(tmp_path, "show", "2", "--node", "desk")

    with start_failing(tmp_path):
        asked = run_via_node("dead-letters", "show", "1", "--json", home=tmp_path)
        assert json.loads(asked.stdout).items() >= {"node_id": "desk", "payload": CONTROL_SEQUENCES}.items()
        with closing(Terminal(command("zmesh", "dead-letters", "show", "1"), home=tmp_path)) as terminal:
            terminal.expect("two.*\n")
            assert terminal.wait() == 0
    assert terminal.screen.replace("\r\n", "").isprintable()
    assert b"dead_letters.read" in run_here("zmesh", "audit", "search", "--json", home=tmp_path).stdout


def test_payload_of_a_sealed_message_is_not_shown(tmp_path: Path) -> None:
    async def send_sealed(node: NodeHere) -> None:
        config = config_of(tmp_path, node_id="sender", bootstrap=node.event("banner")["addresses"])
        async with zmesh.AgentNetwork(config) as network:
            await network.registry.wait_for_agent(9, timeout_s=PATIENCE_S)
            agent = await network.register_agent(7)
            receipt = await agent.send(9, b"secret", durable=True, sealed=True)
            with pytest.raises(zmesh.MessageFailed):
                await receipt.handled(PATIENCE_S)
            with pytest.raises(zmesh.UsageError, match="is sealed"):
                await network.dead_letter_payload(1, node_id="desk")

    with start_failing(tmp_path) as node:
        asyncio.run(send_sealed(node))
        assert node.stop()[0] == 0
    assert "is sealed" in refusal(tmp_path, "show", "1", "--node", "desk")


def test_doctor_reports_the_dead_letters_of_a_stopped_node(filled: Path) -> None:
    with node_here(filled, "--name", "attic"):
        assert b"!!  desk has 1 dead letter\n" in run_via_node("doctor", home=filled).stdout
        letters(filled, "purge", "--all")
        assert b"dead letter" not in run_via_node("doctor", home=filled).stdout


def test_those_of_a_running_node_are_at_its_prompt_and_its_command_socket(tmp_path: Path) -> None:
    with start_failing(tmp_path) as node:
        asyncio.run(send(tmp_path, node, ["one", "two"]))
        incident = node.event("incident", kind="dead_letter")
        assert "'zmesh dead-letters list'" in incident["reason"]

        with node_here(tmp_path, "--name", "attic"):  # which commands ask first, unless they name a node
            asked = run_via_node("dead-letters", "list", "--node", "desk", "--json", home=tmp_path)
        assert [json.loads(line)["error"] for line in asked.stdout.splitlines()] == [
            "ValueError: cannot do one",
            "ValueError: cannot do two",
        ]
        first, second = node.type("dead-letters")["letters"]
        assert (first["to_agent"], first["error"]) == (9, "ValueError: cannot do one")
        assert node.type("replay 4711")["error"] == "UsageError"
        (tmp_path / "well").touch()
        asked = run_via_node("dead-letters", "replay", str(first["letter"]), "--node", "desk", home=tmp_path)
        assert asked.stdout == b"1 redelivered\n"
        node.wait_until((tmp_path / "did one").exists, "the letter is not handed out")
        assert (
            node.type(f"purge {first['letter']}")["text"]
            == f"there is no dead letter 1 on this node (existing: {second['letter']})"
        )
        assert node.type(f"replay {second['letter']} 12")["replayed"] == 1
        assert node.type("replay 1 2 3")["error"] == "UsageError"
        assert node.type("purge all")["purged"] == 0
        assert node.type("dead-letters")["letters"] == []


def leave_waiting(home: Path, *receivers: int | zmesh.Capability) -> None:
    """Have the stopped node ``desk`` hold a message for each of these agents."""

    async def leave() -> None:
        config = config_of(home, node_id="desk")
        async with zmesh.AgentNetwork(config) as network:
            agent = await network.register_agent(7)
            await asyncio.gather(*(agent.send(to, b"old", durable=True) for to in receivers))

    asyncio.run(leave())


def test_backlog_of_a_capability_is_listed_by_its_name(filled: Path) -> None:
    leave_waiting(filled, zmesh.Capability("resize"), zmesh.Capability("resize"), 12)
    waiting = {each["receiver"]: each for each in letters(filled, "list", "--waiting")}
    assert {name: each["messages"] for name, each in waiting.items()} == {"agent 12": 1, "capability resize": 2}
    assert (
        letters(filled, "purge", "--waiting", "--to", str(waiting["capability resize"]["to_agent"]))[0]["purged"] == 2
    )


def test_messages_that_wait_for_nobody_are_counted_and_purged(filled: Path) -> None:
    def waiting() -> dict[int, int]:
        return {each["to_agent"]: each["messages"] for each in letters(filled, "list", "--waiting")}

    leave_waiting(filled, 12345, 12345, 12, 13)
    assert waiting() == {12: 1, 13: 1, 12345: 2}
    assert letters(filled, "purge", "--waiting", "--to", "12345")[0]["purged"] == 2
    assert waiting() == {12: 1, 13: 1}
    assert letters(filled, "purge", "--waiting")[0]["purged"] == 2
    assert (waiting(), len(letters(filled, "list"))) == ({}, 1)  # the dead letter stays
    assert b"waiting messages to agent 12345" in run_here("zmesh", "audit", "search", home=filled).stdout

    async def send_again() -> bytes:
        config = config_of(filled, node_id="desk")
        async with zmesh.AgentNetwork(config) as network:
            receiver = await network.register_agent(12)
            await receiver.send(12, b"new", durable=True)
            return (await anext(receiver)).payload

    assert asyncio.run(asyncio.wait_for(send_again(), PATIENCE_S)) == b"new"


def test_the_advice_about_waiting_messages_ends_the_doctor_s_complaint(tmp_path: Path) -> None:
    leave_waiting(tmp_path, 12345)
    with node_here(tmp_path) as node:
        reason = node.event("incident", kind="messages_elsewhere")["reason"]
        purge = "dead-letters purge --waiting --node desk --to"
        assert f"'zmesh {purge} ID'" in reason
        assert b"cannot be delivered yet" in run_via_node("doctor", home=tmp_path).stdout
        assert run_via_node(*purge.split(), "12345", home=tmp_path).stdout == b"1 purged\n"
        deadline = time.monotonic() + PATIENCE_S
        while b"cannot be delivered yet" in run_via_node("doctor", home=tmp_path).stdout:
            assert time.monotonic() < deadline, "the problem outlasts its messages"
        with node_here(tmp_path, "--name", "desk"):
            refused = run_via_node(*purge.split(), "12345", home=tmp_path)
        assert (refused.returncode, b"--waiting needs a stopped one" in refused.stderr) == (2, True)


def test_another_agent_can_have_them(filled: Path) -> None:
    (replayed,) = letters(filled, "replay", "1", "--to", "12")
    assert (replayed["event"], replayed["replayed"]) == ("replayed", 1)

    async def read() -> bytes:
        config = config_of(filled, node_id="desk")
        async with zmesh.AgentNetwork(config) as network:
            return (await anext(await network.register_agent(12))).payload

    assert asyncio.run(asyncio.wait_for(read(), PATIENCE_S)) == b"one"
    assert letters(filled, "list") == []


def test_a_running_node_finds_who_has_a_capability(filled: Path) -> None:
    replay = ("dead-letters", "replay", "1", "--node", "desk", "--to")
    assert "cannot choose an agent with the capability echo: start it first" in refusal(filled, *replay[1:], "echo")
    with node_here(filled, "--name", "desk"):
        assert b"no active agent has the capability 'ehco'" in run_via_node(*replay, "ehco", home=filled).stderr
        assert run_via_node(*replay, "echo", home=filled).stdout == b"1 sent to an agent with the capability echo\n"


def test_an_id_that_nobody_has_is_reported(filled: Path) -> None:
    with node_here(filled, "--name", "desk"):
        said = run_via_node("dead-letters", "replay", "1", "--to", "999888", "--node", "desk", home=filled)
        assert said.stdout == b"1 sent to agent 999888\n"
        assert b"no agent with the id 999888 is running" in said.stderr


def test_those_of_a_users_own_program_are_handled_while_it_runs_and_that_is_logged(filled: Path) -> None:
    shutil.copy(filled / "default/nodes/desk/messages.sqlite", filled / "with the letter")

    async def ask(*words: str) -> list[dict[str, Any]]:
        async with zmesh.AgentNetwork(config_of(filled, node_id="desk")) as network:
            agent = await network.register_agent(12)
            assert len(await asyncio.to_thread(letters, filled, "list")) == 1
            assert "no dead letter 7 on this node" in await asyncio.to_thread(
                refusal, filled, "purge", "7", "--node", "desk"
            )
            done = await asyncio.to_thread(letters, filled, *words)
            assert await network.dead_letters() == []
            assert words[0] == "purge" or (await anext(aiter(agent))).payload == b"one"
            return done

    assert asyncio.run(ask("replay", "1", "--to", "12"))[0]["replayed"] == 1
    shutil.copy(filled / "with the letter", filled / "default/nodes/desk/messages.sqlite")
    assert asyncio.run(ask("purge", "--all"))[0]["purged"] == 1
    logged = [each for each in Keystore(filled, "default").audit().entries() if each.event.startswith("dead_letters")]
    assert [(each.event, each.who) for each in logged] == [
        (f"dead_letters.{what}", acting_user()) for what in ("replayed", "purged")
    ]


def test_a_program_lets_no_other_user_at_its_files(filled: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def ask() -> None:
        async with zmesh.AgentNetwork(config_of(filled, node_id="desk")) as network:
            monkeypatch.setattr(PeerProcess, "of", lambda connection: PeerProcess(1, os.geteuid() + 1))
            with service_address(filled / "default/nodes/desk", os.getpid()) as address:
                reader, writer = await asyncio.open_unix_connection(address)
            assert await reader.read(1) == b""
            writer.close()
            assert inspect_node(network).incidents_of("refused_unix_connection")

    asyncio.run(ask())


def test_it_must_be_said_whose_letters_where_several_nodes_have_journals(filled: Path) -> None:
    assert "choose one with --node, desk or sender" in refusal(filled, "list")
    assert "no node 'attic' on this machine (--node; known: desk, sender)" in refusal(filled, "list", "--node", "attic")


def test_a_journal_with_only_the_list_of_groups_needs_no_choice(filled: Path) -> None:
    (filled / "default/nodes/sender/messages.sqlite").unlink()

    async def keep_the_list(name: str) -> bytes:
        async with zmesh.AgentNetwork(config_of(filled, node_id=name)) as network:
            await network.topic("orders", int).subscribe(queue="billing", durable=True)
            assert name in Keystore(filled, "default").journals()
            return (await asyncio.to_thread(run_here, "zmesh", "dead-letters", "list", home=filled)).stdout

    # The store node is stopped while the second one runs.
    for name in "desk/store", "sender":
        assert b"to agent 9" in asyncio.run(keep_the_list(name))


def test_a_stopped_node_that_only_kept_the_list_of_groups_needs_no_choice(filled: Path) -> None:
    (filled / "default/nodes/sender/messages.sqlite").unlink()

    async def keep_the_list() -> None:
        async with zmesh.AgentNetwork(config_of(filled, node_id="sender")) as network:
            await network.topic("orders", int).subscribe(queue="billing", durable=True)

    asyncio.run(keep_the_list())
    assert list(Keystore(filled, "default").journals()) == ["desk", "sender"]
    assert b"to agent 9" in run_here("zmesh", "dead-letters", "list", home=filled).stdout
    assert run_here("zmesh", "dead-letters", "list", "--waiting", home=filled).stdout == b"no undelivered messages\n"


@pytest.mark.parametrize("words", ["list", "replay --all", "purge --all", "replay 1"])
def test_a_command_that_finds_none_names_the_option_for_the_whole_mesh(words: str, tmp_path: Path) -> None:
    run_here("zmesh", "init", home=tmp_path)
    assert b"--everywhere" in run_here("zmesh", "dead-letters", *words.split(), home=tmp_path).stderr


def test_everywhere_covers_running_and_stopped_nodes_once_and_is_audited(tmp_path: Path) -> None:
    def everywhere(words: str, code: int = 0) -> list[dict[str, Any]]:
        ended = run_via_node("dead-letters", *words.split(), "--everywhere", "--json", home=tmp_path)
        assert ended.returncode == code, ended.stderr
        return [json.loads(line) for line in ended.stdout.splitlines()]

    fill(tmp_path, "one", "two")
    with node_here(tmp_path, "--name", "attic") as attic, start_failing(tmp_path, "cellar") as cellar:
        asyncio.run(send(tmp_path, cellar, ["three"]))
        attic.event("node_joined")
        listed = [(each["node_id"], each["letter"]) for each in everywhere("list")]
        assert sorted(listed) == [("cellar", 1), ("desk", 1), ("desk", 2)]
        assert [(each["node_id"], each["purged"]) for each in everywhere("purge 2 --node desk")] == [("desk", 1)]
        assert [(each["event"], each["node_id"]) for each in everywhere("purge 2 --node desk", 5)] == [
            ("unreached", "desk")
        ]
        for wrong in (
            "list --node dsek",
            f"list --node {'x' * 200}",
            "replay 1",
            "replay --all --to 7",
            "list --waiting",
        ):
            assert everywhere(wrong, 2) == []
        (tmp_path / "well").touch()
        assert {each["node_id"]: each["replayed"] for each in everywhere("replay --all")} == {"cellar": 1, "desk": 1}
        cellar.wait_until((tmp_path / "did three").exists, "the letter is not handed out")
        assert everywhere("list") == []
    logged = [each for each in Keystore(tmp_path, "default").audit().entries() if each.who == "attic" and each.count]
    assert sorted((each.event, each.target) for each in logged if each.event.startswith("dead_letters")) == [
        ("dead_letters.purged", "desk"),
        ("dead_letters.replayed", "cellar"),
        ("dead_letters.replayed", "desk"),
    ]


def test_everywhere_works_from_a_machine_without_a_running_node(filled: Path, tmp_path_factory: Any) -> None:
    other = tmp_path_factory.mktemp("other")
    with node_here(filled, "--name", "attic") as attic:
        invited = json.loads(run_via_node("invite", "--json", home=filled).stdout)
        with node_here(other, "--name", "laptop", "--join", invited["join"], "--durable-attempts", "1", *AGENT) as node:
            asyncio.run(send(filled, node, ["two"]))
        bootstrap = ("--bootstrap", attic.event("banner")["addresses"][0], "--timeout", str(PATIENCE_S))
        ended = run_here("zmesh", "dead-letters", "list", "--everywhere", *bootstrap, home=other)
    assert (ended.returncode, ended.stderr) == (0, b"")
    headings = [line for line in ended.stdout.decode().splitlines() if not line.startswith(" ")]
    assert sorted(headings) == ["desk: 1 dead letter", "laptop: 1 dead letter"]


def test_a_journal_that_somebody_else_has_open_is_reported(filled: Path) -> None:
    held = sqlite3.connect(filled / "default" / "nodes" / "desk" / "messages.sqlite")
    try:
        held.execute("PRAGMA locking_mode = EXCLUSIVE")
        held.execute("BEGIN EXCLUSIVE")
        assert "is in use by another process: stop that process" in refusal(filled, "list", "--node", "desk")
    finally:
        held.close()


def test_a_damaged_dead_letter_is_reported(filled: Path) -> None:
    held = sqlite3.connect(filled / "default" / "nodes" / "desk" / "messages.sqlite")
    with held:
        held.execute("UPDATE dead_letters SET head = zeroblob(length(head))")
    held.close()
    (incident,) = letters(filled, "list")
    assert (incident["event"], incident["kind"]) == ("incident", "corrupt_message")


def test_a_node_that_kept_nothing_has_none(tmp_path: Path) -> None:
    run_here("zmesh", "init", home=tmp_path)
    assert run_here("zmesh", "dead-letters", "list", home=tmp_path).stdout == b"no dead letters\n"
    assert run_here("zmesh", "dead-letters", "list", "--json", home=tmp_path).stdout == b""
    assert "no dead letter 1 on this node (existing: none)" in refusal(tmp_path, "replay", "1")
    journal = tmp_path / "none.sqlite"
    with pytest.raises(zmesh.JournalError, match=r"no journal at .*none\.sqlite"):
        StoredDeadLetters(journal)
    assert not journal.exists()


@pytest.mark.parametrize(
    ("arguments", "told"),
    [
        ("purge", "specify which dead letters to purge"),
        ("purge 1 --all", "specify which dead letters to purge"),
        ("purge 1 --waiting", "omit the other arguments"),
        ("purge --all --waiting --to 7", "omit the other arguments"),
        ("purge --all --to 7", "add --waiting"),
        ("replay 0", "'0' is not a positive integer"),
        ("replay", "specify which dead letters to replay"),
        ("replay 1 --all", "specify which dead letters to replay"),
        ("lst", "unknown command 'lst'; did you mean 'list'?"),
    ],
)
def test_nonsense_is_refused(arguments: str, told: str, tmp_path: Path) -> None:
    run_here("zmesh", "init", home=tmp_path)
    assert told in refusal(tmp_path, *arguments.split())


# -- what became of a message ------------------------------------------------------------------------------------------


def letter_id(home: Path) -> str:
    listed = run_here("zmesh", "dead-letters", "list", "--node", "desk", "--json", home=home)
    message_id = json.loads(listed.stdout)["message_id"]
    assert isinstance(message_id, str)
    return message_id


def test_a_message_is_followed_over_the_mesh_and_at_the_prompt(tmp_path: Path) -> None:
    with node_here(tmp_path, "--name", "desk", *AGENT) as node:
        sent = json.loads(run_here("zmesh", "send", "9", "x", "--json", home=tmp_path).stdout)
        ended = run_here("zmesh", "why", sent["message_id"], "--json", home=tmp_path)
        said = json.loads(ended.stdout)
        assert (ended.returncode, said["event"], said["state"]) == (0, "why", "failed")
        assert (said["cause"], said["message_id"]) == ("handler_error", sent["message_id"])
        assert said["accounts"][0]["node_id"] == "desk"
        text = run_here("zmesh", "why", sent["message_id"], home=tmp_path).stdout.decode()
        assert text.startswith("failed: handler error\n  node desk, 20")
        assert text.endswith("what to do: the handler raised an exception: see the traceback in its node's log\n")
        node.type(f"why {sent['message_id']}")
        result = node.event("result")
        assert (result["command"], result["state"], result["cause"]) == ("why", "failed", "handler_error")
        for arguments in ((), ("--json",)):
            ended = run_here("zmesh", "why", "abc", *arguments, home=tmp_path)
            assert (ended.returncode, len(ended.stdout.splitlines())) == (4, len(arguments))
            assert ended.stderr.startswith(b"zmesh: no node has a record of the message 'abc': ")
            assert ended.stderr.count(b"\n") == 1


@pytest.mark.slow
def test_a_message_that_a_client_has_sent_is_known_after_it_has_left(tmp_path: Path) -> None:
    with node_here(tmp_path, "--name", "desk"):
        text = run_here("zmesh", "send", "echo", "hello", home=tmp_path).stdout.decode().strip()
        assert text.startswith("delivered 5 bytes to echo, as message desk/")
        message_id = text.rpartition(" ")[2]
        assert run_here("zmesh", "why", message_id, home=tmp_path).stdout.startswith(b"handled\n  node desk: ")
        said = json.loads(run_here("zmesh", "publish", "lab", "hello", "--json", home=tmp_path).stdout)
        assert run_here("zmesh", "why", said["message_id"], home=tmp_path).returncode == 4, "nobody was in the group"


def test_what_the_journal_of_a_stopped_node_knows_is_shown_without_the_mesh(filled: Path) -> None:
    message_id = letter_id(filled)
    for arguments in ((), ("--node", "desk")):
        text = run_here("zmesh", "why", message_id, *arguments, home=filled).stdout.decode()
        assert text.startswith("failed: dead letter\n  node desk, 20")
        assert "dead letter 1 (attempts: 1)" in text
        assert "'zmesh dead-letters replay N' retries the message" in text


def test_a_node_that_does_not_exist_or_has_nothing_is_reported(filled: Path) -> None:
    message_id = letter_id(filled)
    ended = run_here("zmesh", "why", message_id, "--node", "dsek", home=filled)
    assert ended.returncode == 2
    assert b"no node 'dsek' with stored messages on this machine (known: desk" in ended.stderr
    ended = run_here("zmesh", "why", message_id + "f", "--node", "desk", home=filled)
    assert (ended.returncode, ended.stdout) == (4, b"")
    assert b"not in this node's journal" in ended.stderr
    with node_here(filled, "--name", "desk"):
        ended = run_here("zmesh", "why", message_id, "--node", "desk", home=filled)
        assert ended.returncode == 2
        assert b"the node 'desk' is running: omit --node" in ended.stderr
        text = run_here("zmesh", "why", message_id, home=filled).stdout.decode()
        assert text.startswith("failed: dead letter\n  node desk")
    with node_here(filled, "--name", "other"):
        text = run_here("zmesh", "why", message_id, home=filled).stdout.decode()
        assert text.startswith("failed: dead letter\n  node desk")
        assert "is not running" in text
