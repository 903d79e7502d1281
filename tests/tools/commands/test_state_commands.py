"""``zmesh state`` and ``zmesh raft``, and the same at the prompt of a node."""

from __future__ import annotations

import asyncio
import io
import json
import signal
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import zmesh
from tests.support.etcds import Etcd, need_etcd
from tests.tools.programs import NodeHere, Program, command, config_of, node_here, run_here, run_via_node
from zmesh.base.sqlite.journal import Journal
from zmesh.messaging.durable.tables import MESSAGES_FILE
from zmesh.tools.commands.state import get as state_get
from zmesh.tools.framework.console import Console, Report
from zmesh.tools.framework.context import CommandContext

Run = Callable[..., tuple[int, bytes, str]]


@pytest.fixture
def node(tmp_path: Path) -> Iterator[tuple[Path, NodeHere]]:
    """A home, and the one node of its mesh."""
    with node_here(tmp_path / "home", "--name", "desk") as started:
        yield tmp_path / "home", started


@pytest.fixture
def home(node: tuple[Path, NodeHere]) -> Path:
    return node[0]


@pytest.fixture
def zmesh_run(home: Path) -> Run:
    """Code, standard output and standard error."""

    def runs(*arguments: str, home: Path = home) -> tuple[int, bytes, str]:
        ended = run_here("zmesh", *arguments, home=home)
        return ended.returncode, ended.stdout, ended.stderr.decode()

    return runs


@pytest.mark.system
def test_a_missing_key_names_etcd_if_that_is_the_store(tmp_path: Path) -> None:
    need_etcd()
    with Etcd(tmp_path / "etcd") as etcd, node_here(tmp_path / "home", "--strong", etcd.address):
        ended = run_via_node("state", "get", "--strong", "boss", home=tmp_path / "home")
    assert ended.stderr == b"zmesh: the key 'boss' does not exist (looked in the etcd store)\n"


def events(ended: tuple[int, bytes, str]) -> list[dict[str, Any]]:
    """What a command with ``--json`` has found."""
    assert (ended[0], ended[2]) == (0, "")
    found = [json.loads(line) for line in ended[1].splitlines()]
    for event in found:
        del event["time_ms"]
    return found


def test_what_is_put_is_there_for_the_next_command_byte_for_byte(home: Path, zmesh_run: Run) -> None:
    put = run_via_node("state", "put", "photo", "-", home=home, stdin=b"\xff\n\x00")
    assert (put.returncode, put.stdout) == (0, b"written, as version 1\n")
    assert zmesh_run("state", "get", "photo") == (0, b"\xff\n\x00", "")
    (value,) = events(zmesh_run("state", "get", "photo", "--json"))
    assert value == {"event": "value", "key": "photo", "kind": "versioned", "payload": "/woA", "encoding": "base64"}
    assert zmesh_run("state", "delete", "photo") == (0, b"deleted\n", "")
    assert zmesh_run("state", "delete", "photo") == (0, b"the key did not exist\n", "")
    code, output, told = zmesh_run("state", "get", "photo")
    assert (code, output) == (4, b"")
    assert told == "zmesh: the key 'photo' does not exist (use --strong for a key of state.strong())\n"


def test_counters_and_whatever_else_is_there_is_shown(home: Path, zmesh_run: Run) -> None:
    assert run_via_node("state", "counter", "jobs", "--add", "5", home=home).stdout == b"5\n"
    assert run_via_node("state", "counter", "jobs", "--add", "-2", home=home).stdout == b"3\n"
    assert zmesh_run("state", "get", "jobs") == (0, b"3\n", "")
    run_via_node("state", "put", "jobs/plan", "go home", home=home)
    assert zmesh_run("state", "list", "jobs")[1].decode().splitlines() == [
        "jobs       counter    -          by desk  3",
        "jobs/plan  versioned  version 1  by desk  go home",
    ]
    about = {"event": "value", "writer": "desk", "conflicts": 0}
    assert events(zmesh_run("state", "list", "jobs", "--json")) == [
        about | {"key": "jobs", "kind": "counter", "value": 3, "version": None},
        about | {"key": "jobs/plan", "kind": "versioned", "payload": "go home", "encoding": "utf-8", "version": 1},
    ]
    assert "does not hold a plain (versioned) value" in zmesh_run("state", "siblings", "jobs")[2]


def test_packed_bytes_show_both_readings_but_reach_a_pipe_unchanged(home: Path, zmesh_run: Run) -> None:
    for value, shown in (65, "A (as packed: 65)"), ({"id": 2**53 + 1}, '(as packed: {"id":9007199254740993})'):
        run_via_node("state", "put", "packed", "-", home=home, stdin=zmesh.pack(value))
        assert zmesh_run("state", "get", "packed") == (0, zmesh.pack(value), "")
        for words in ("list",), ("siblings", "packed"), ("watch", "--count", "1"):
            assert zmesh_run("state", *words)[1].decode().endswith(f"{shown}\n")


def test_a_terminal_gets_the_packed_reading_below_the_bytes(home: Path) -> None:
    async def get() -> Report:
        async with zmesh.AgentNetwork(config_of(home, client=True)) as network:
            await network.state.put("packed", zmesh.pack(65))
            (report,) = [each async for each in state_get(CommandContext(network, 30.0, print), "packed", False)]
            return report

    class Terminal(io.TextIOWrapper):
        def isatty(self) -> bool:
            return True

    screen = io.BytesIO()
    with Terminal(screen, encoding="utf-8") as terminal:
        Console(terminal, as_json=False, lost=print).report(asyncio.run(get()))
        assert screen.getvalue().splitlines() == [b"A", b"(as packed: 65)"]


async def _write_at_once(home: Path, key: str, *values: bytes) -> None:
    """Each by somebody who has seen nothing of the others."""
    async with zmesh.AgentNetwork(config_of(home, client=True)) as network:
        await network.registry.wait_for_nodes(2)
        for value in values:
            await network.state.put(key, value, seen=[])


def test_siblings_are_listed(home: Path, zmesh_run: Run) -> None:
    asyncio.run(_write_at_once(home, "plan", b"north", b"south"))
    found = events(zmesh_run("state", "siblings", "plan", "--json"))
    assert [(one["event"], one["payload"], one["version"]) for one in found] == [
        ("sibling", "north", 1),
        ("sibling", "south", 1),
    ]
    assert zmesh_run("state", "get", "plan") == (0, b"south", "")


def test_a_put_says_what_it_replaces_where_that_was_written_at_the_same_time(home: Path, zmesh_run: Run) -> None:
    asyncio.run(_write_at_once(home, "route", b"north", b"south"))
    said = zmesh_run("state", "put", "route", "west")[1].decode()
    assert "replaced 2 concurrent values: north, south" in said
    found = events(zmesh_run("state", "siblings", "route", "--json"))
    assert [one["payload"] for one in found] == ["west"]


def test_changes_are_watched_until_interrupted(home: Path, zmesh_run: Run) -> None:
    with Program(command("zmesh", "state", "watch", "door", "--json"), home=home) as watch:
        zmesh_run("state", "put", "door/a", "open")
        watch.event("changed", key="door/a", kind="versioned", payload="open")
        zmesh_run("state", "delete", "door/a")
        watch.event("changed", key="door/a", kind="", value=None)
        watch.signal(signal.SIGINT)
        assert watch.wait() == (0, "")


def test_a_strong_key_is_found_with_or_without_the_flag(zmesh_run: Run) -> None:
    assert events(zmesh_run("state", "put", "boss", "ann", "--strong", "--json"))[0]["event"] == "written"
    assert zmesh_run("state", "get", "boss", "--strong") == (0, b"ann", "")
    assert zmesh_run("state", "get", "boss") == (0, b"ann", "")
    assert zmesh_run("state", "list", "boss")[1].endswith(b"ann\n")
    assert zmesh_run("state", "watch", "bo", "--count", "1")[1].endswith(b"boss  ann\n")
    assert zmesh_run("state", "list", "--strong")[:2] == (0, b"boss  strong  version 1  -  ann\n")
    assert zmesh_run("state", "watch", "boss", "--strong", "--count", "1")[1].endswith(b"boss  ann\n")
    assert zmesh_run("state", "delete", "boss", "--strong")[:2] == (0, b"deleted\n")
    assert zmesh_run("state", "get", "boss", "--strong")[2].endswith(
        "the key 'boss' does not exist (looked in the Raft store)\n"
    )
    assert zmesh_run("state", "put", "guest", "bob", "--strong", "--ttl", "0.1")[0] == 0

    (status,) = events(zmesh_run("raft", "status", "--json"))
    assert status.items() >= {"event": "raft", "role": "leader", "leader": "desk", "learners": []}.items()
    assert [voter["node_id"] for voter in status["voters"]] == ["desk"]
    lines = zmesh_run("raft", "snapshot")[1].decode().splitlines()
    assert lines[1] == "  desk  voter  leads"
    assert zmesh_run("raft", "transfer")[::2] == (
        2,
        "zmesh: the Raft store has only one voter: start more nodes, which become voters automatically\n",
    )
    code, _, said = zmesh_run("raft", "remove", "desk")
    assert (code, "no other eligible voter" in said) == (2, True)
    assert zmesh_run("raft", "add", "desk")[1].endswith(b"added by 'zmesh raft add': desk\n")
    assert b"added" not in zmesh_run("raft", "auto", "desk")[1]


def test_the_prompt_has_the_same_commands(node: tuple[Path, NodeHere]) -> None:
    _, desk = node
    assert desk.type("state put note 'go home'")["found"][0]["version"] == 1
    assert desk.type("state get note")["found"][0]["payload"] == "go home"
    assert desk.type("raft status")["command"] == "raft"
    assert desk.type("state get nothing")["error"] == "NoSuchKey"
    for line, told in {
        "state": "usage: state COMMAND (",
        "state gt": "unknown command 'gt'; did you mean 'get'?",
        "state get": "the following arguments are required: KEY",
        "state put note it's": "unclosed quotation mark",
        "state watch": "run 'zmesh state watch' in a shell",
        "state list --help": "unknown argument '--help'",
    }.items():
        assert told in desk.type(line)["text"]


def test_a_stopped_node_is_copied_and_restored(tmp_path: Path, zmesh_run: Run) -> None:
    copy = tmp_path / "copy.sqlite"
    listen = ("--name", "desk")
    with node_here(tmp_path, *listen) as desk:
        assert desk.type("state counter jobs --add 3")["found"][0]["value"] == 3
        assert "the node 'desk' is running" in zmesh_run("state", "backup", str(copy), home=tmp_path)[2]
        desk.type("state put boss ann --strong")
        before = desk.type("raft status")["found"][0]["revision"]
        desk.type("quit")
        desk.wait()
    (done,) = events(zmesh_run("state", "backup", str(copy), "--json", home=tmp_path))
    assert done == {"event": "backed_up", "node_id": "desk", "file": str(copy)}
    assert "already exists" in zmesh_run("state", "backup", str(copy), home=tmp_path)[2]
    state = tmp_path / "default" / "nodes" / "desk" / "state.sqlite"
    state.write_bytes(b"lost")
    (restored,) = events(zmesh_run("state", "restore", str(copy), "--json", home=tmp_path))
    assert Path(restored["replaced"]).read_bytes() == b"lost"
    messages = tmp_path / "messages.sqlite"
    Journal(messages, MESSAGES_FILE).close()
    told = zmesh_run("state", "restore", str(messages), home=tmp_path)[2]
    assert "(it contains durable messages): use another backup" in told
    assert "cannot restore . (Is a directory)" in zmesh_run("state", "restore", ".", home=tmp_path)[2]
    strong = tmp_path / "strong copy.sqlite"
    events(zmesh_run("state", "backup", str(strong), "--strong", "--json", home=tmp_path))
    state.with_name("strong.sqlite").unlink()
    events(zmesh_run("state", "restore", str(strong), "--strong", "--json", home=tmp_path))
    assert "(it contains a replica of the Raft store)" in zmesh_run("state", "restore", str(strong), home=tmp_path)[2]
    with node_here(tmp_path, *listen) as desk:
        assert desk.type("state counter jobs --add 1")["found"][0]["value"] == 4
        assert desk.type("state get boss --strong")["found"][0]["payload"] == "ann"
        desk.type("state put boss bob --strong")
        (status,) = desk.type("raft status")["found"]
        assert status["voters"][0]["node_id"] == "desk"
        assert status["revision"] > before + 1_000_000  # no fencing token is given twice


def test_what_a_stopped_node_has_stored_is_encrypted(tmp_path: Path) -> None:
    pytest.importorskip("sqlcipher3")

    def stored() -> bytes:
        return b"".join(file.read_bytes() for file in tmp_path.glob("default/nodes/desk/state.sqlite*"))

    with node_here(tmp_path, "--name", "desk") as desk:
        desk.type("state put plan 'meet at the old mill'")
    assert b"the old mill" in stored()
    done = run_here("zmesh", "encrypt", "--json", home=tmp_path)
    assert (done.returncode, json.loads(done.stdout)["event"]) == (0, "encrypted")
    assert b"the old mill" not in stored()
    with node_here(tmp_path, "--name", "desk") as desk:
        assert desk.type("state get plan")["found"][0]["payload"] == "meet at the old mill"


@pytest.mark.parametrize(
    ("arguments", "told"),
    [
        ("state", "the following arguments are required: COMMAND"),
        ("state put x", "the following arguments are required: VALUE"),
        ("state put x y --ttl 0", "'0' is not a positive number of seconds"),
        ("state counter x --add much", "'much' is not a whole number"),
        ("state watch --count 0", "'0' is not a positive integer"),
        ("state watch --strong", "specify the key to watch"),
        ("state get ~x", "does not start with '~'"),
        ("state backup x --node attic", "no node 'attic' on this machine (--node; known: desk)"),
        ("raft", "the following arguments are required: COMMAND"),
        ("raft status now", "unknown argument 'now'"),
    ],
)
def test_nonsense_is_refused(arguments: str, told: str, zmesh_run: Run) -> None:
    code, output, errors = zmesh_run(*arguments.split())
    assert (code, output, errors.count("\n")) == (2, b"", 1)
    assert told in errors
