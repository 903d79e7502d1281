"""Seeing messages in a shell: ``zmesh listen``, ``zmesh topics``, and what ``zmesh publish`` labels and replays."""

import asyncio
import json
import os
import re
import subprocess
import time
from dataclasses import dataclass

import numpy as np
import pytest

import zmesh
from tests.tools.programs import PATIENCE_S, Program, command, config_of, environment, node_here, run_via_node
from zmesh import Encoding, pack
from zmesh.frontend.summaries import summarize
from zmesh.tools.cli import shell_parser
from zmesh.tools.commands.recordings import read_recording
from zmesh.tools.framework.output import value_fields


@dataclass
class Picture:
    pixels: np.ndarray
    position: np.ndarray


@pytest.fixture
def home(tmp_path):
    with node_here(tmp_path, "--name", "desk") as node:
        node.type("topics")
        yield tmp_path


def output_of(home, *words, stdin=b""):
    done = run_via_node(*words, home=home, stdin=stdin)
    assert done.returncode == 0, done.stderr
    return done.stdout.decode()


@pytest.mark.parametrize(
    ("payload", "encoding", "shown"),
    [
        (pack(50), Encoding.PACKED, "50"),
        (pack(50), Encoding.BYTES, "2 (as packed: 50)"),
        (b"hello", Encoding.BYTES, "hello"),
        (b"x" * 401, Encoding.BYTES, "x" * 400 + "... (401 bytes)"),
        (b'{"price": 1.10}\n', Encoding.JSON, '{"price": 1.10}'),
        (b"[\n1]", Encoding.JSON, "[1]"),
        (b"[1", Encoding.JSON, "[1 (labelled as json, but invalid or too large to show)"),
        (pack({1: b"abc", 2: float("nan")}), Encoding.PACKED, '{"1":"<3 bytes>","2":"<nan>"}'),
        (pack([0] * 17), Encoding.PACKED, "[" + "0," * 16 + '"... 17 items"]'),
        (
            pack(Picture(np.zeros((720, 1280, 3), "u1"), np.array([1.5, 2]))),
            Encoding.PACKED,
            '{"pixels":"<array 720x1280x3 uint8>","position":[1.5,2.0]}',
        ),
    ],
    ids=lambda value: str(value)[:20] if isinstance(value, str) else "",
)
def test_a_payload_is_shown_by_its_label(payload, encoding, shown):
    assert summarize(payload, encoding) == shown


@pytest.mark.parametrize("payload", [b"[", b"9" * 30, b"[" * 32_000 + b"]" * 32_000, b"7" + b" " * 70_000], ids=len)
def test_a_value_that_cannot_be_printed_keeps_its_payload(payload):
    fields = value_fields(zmesh.AgentMessage(1, 2, payload, encoding=Encoding.JSON))
    assert fields["payload"] == payload.decode()
    assert fields["value_error"]
    assert summarize(payload, Encoding.JSON)


@pytest.mark.parametrize("levels", [2000, 20_000])
@pytest.mark.parametrize("flags", [(), ("--json",)], ids=["text", "json"])
def test_a_deeply_nested_value_ends_no_listener(home, levels, flags):
    output_of(home, "publish", "--retain", "deep", "-", stdin=b"[" * levels + b"]" * levels)
    assert "[[[[" in output_of(home, "listen", "deep", "--last-values", "--count", "1", *flags)


def test_a_recording_is_replayed_exactly_and_its_topics_are_listed(home):
    packed = {"group": "lab.b", "payload": "y0A1gAAAAAAA", "encoding": "base64", "format": "packed"}
    words = command("zmesh", "listen", "lab.*", "--group", "lab/#", "--json", "--count", "8")
    with Program(words, home=home) as listener:
        listener.event("listening")
        output_of(home, "publish", "lab.a", "--key", "k", "7", "--priority", "low")
        output_of(home, "publish", "lab.a", "7", "--format", "bytes")
        output_of(home, "publish", "lab.a", "-", stdin=b"\xff")
        output_of(home, "publish", "--replay", "-", stdin=json.dumps(packed).encode())
        listener.event("message", value=21.5)
        table = [line.split() for line in output_of(home, "topics", "lab.*").splitlines()]
        assert [[row[0], *row[3:]] for row in table[1:]] == [[name, "desk", "desk", "-"] for name in ("lab.a", "lab.b")]
        assert "lab.* (all), 0 waiting" in output_of(home, "topics", "lab.a")
        assert json.loads(output_of(home, "topics", "lab.a", "--json"))["publishers"][0]["messages"] == 3
        (home / "lab.jsonl").write_text("\n".join(map(json.dumps, listener.events)))
        assert "4 messages" in output_of(home, "publish", "--replay", "lab.jsonl", "--speed", "max")
        code, errors = listener.wait()
    assert code == 0
    assert "subscribe to 'lab.>'" in errors
    heard = [each | {"time_ms": 0, "message_id": ""} for each in listener.events[1:]]
    assert heard[:4] == heard[4:]
    assert [(each["format"], each.get("value")) for each in heard[:3]] == [("json", 7), *[("bytes", None)] * 2]
    assert (heard[0]["payload"], heard[0]["key"], heard[0]["priority"]) == ("7", "k", "low")


def test_binary_data_that_could_be_read_as_utf_16_or_utf_32_is_published_as_bytes(home):
    payloads = [(50).to_bytes(size, order) for size in (2, 4) for order in ("little", "big")]
    with Program(command("zmesh", "listen", "--group", "binary", "--json", "--count", "4"), home=home) as listener:
        listener.event("listening")
        for payload in payloads:
            output_of(home, "publish", "binary", "-", stdin=payload)
        listener.wait()
    assert [each["format"] for each in listener.events[1:]] == ["bytes"] * 4


def test_a_lossless_listener_is_an_ordinary_subscriber_and_a_replay_keeps_its_pace(home):
    recording = json.dumps([{"group": "paced", "payload": "", "time_ms": at} for at in (0, 30_000)])
    with Program(command("zmesh", "listen", "--group", "paced", "--json"), home=home) as listener:
        listener.event("listening")
        assert "paced (all)" in output_of(home, "topics", "paced")
        began = time.monotonic()
        output_of(home, "publish", "--replay", "-", "--speed", "100", stdin=recording.encode())
        assert 0.29 < time.monotonic() - began < 30
        listener.event("message", group="paced")


def test_attached_clients_are_listed_and_get_typed_values_from_the_shell(home):
    config = zmesh.NetworkConfig(home=home, mdns=False, listen="tcp://127.0.0.1:0")
    with zmesh.connect(config) as mesh, mesh.topic("numbers", int).subscribe() as events:
        output_of(home, "publish", "numbers", "7")
        mesh.topic("numbers", int).publish(8)
        assert [next(events).value, next(events).value] == [7, 8]
        topic = json.loads(output_of(home, "topics", "--json"))
    assert "attached clients" in topic["publishers"][0]["agents"]
    assert topic["subscribers"][0]["name"].endswith(f"[{os.getpid()}]")


@pytest.mark.parametrize(
    ("words", "as_json", "is_lossless"),
    [
        ("", False, False),
        ("--lossless", False, True),
        ("--count 5", False, True),
        ("", True, True),
        ("--newest", True, False),
    ],
)
def test_only_a_listener_for_a_person_skips_messages(words, as_json, is_lossless):
    parsed = shell_parser().parse_args(["listen", *words.split()])
    assert parsed.chosen.values(parsed, as_json=as_json)["lossless"] is is_lossless


@pytest.mark.slow
def test_a_listener_that_joins_by_itself_is_an_ordinary_subscriber_with_json(home):
    with Program(command("zmesh", "listen", "--group", "own", "--json", "--no-mdns"), home=home) as listener:
        listener.event("listening")
        output_of(home, "publish", "own", "7")
        listener.event("message", group="own")
        assert "own (all)" in output_of(home, "topics", "own", "--timeout", str(PATIENCE_S))


@pytest.mark.slow
def values_of(output):
    return [event["value"] for event in map(json.loads, output.splitlines()) if "value" in event]


def test_topics_lists_the_retained_values_of_a_publisher_that_has_ended(home):
    async def publish():
        async with zmesh.AgentNetwork(config_of(home, client=True)) as network:
            await network.registry.wait_for_nodes(2)
            await network.topic("valve").publish(18, key="night", retain=True)
            await network.topic("valve").publish(22, key="day", retain=True)

    asyncio.run(publish())
    heading, row = (line.split() for line in output_of(home, "topics").splitlines())
    assert (heading[-1], row[0], row[3], row[-1]) == ("RETAINED", "valve", "-", "2")
    details = [line.split()[2:] for line in output_of(home, "topics", "valve").splitlines()[2:]]
    assert details == [["key", "day", "22"], ["key", "night", "18"]]


def test_the_shell_retains_and_clears_values(home):
    output_of(home, "publish", "valve", "18", "--retain", "--key", "night")
    output_of(home, "publish", "valve", "22", "--retain", "--ttl", "1h")
    output_of(home, "publish", "valve", "--clear-retained", "--key", "night")
    assert values_of(output_of(home, "listen", "valve", "--last-values", "--count", "1", "--json")) == [22]


def test_the_shell_continues_a_durable_queue_group_where_it_has_stopped(home):
    listen = "listen", "orders", "--queue", "packers", "--durable"
    with subprocess.Popen(command("zmesh", *listen), env=environment(home), stdout=subprocess.PIPE) as first:
        first.stdout.readline()
        first.terminate()
    while "zmesh listen" in output_of(home, "agents", "--json"):
        pass
    for number in "123":
        output_of(home, "publish", "orders", number, "--durable")
    taken = [values_of(output_of(home, *listen, "--json", "--count", count)) for count in "12"]
    assert sorted(taken[0] + taken[1]) == [1, 2, 3]


@pytest.mark.parametrize("flags", [[], ["--no-mdns"]], ids=["in the node", "as a client"])
def test_a_listener_with_a_blocked_pipe_skips_and_says_how_many(home, flags):
    words = command("zmesh", "listen", "--group", "flood", *flags)
    with subprocess.Popen(words, env=environment(home), stdout=subprocess.PIPE) as listener:
        try:
            listener.stdout.readline()
            recording = json.dumps({"group": "flood", "payload": "x" * 500_000}) * 50
            output_of(home, "publish", "--replay", "-", stdin=recording.encode())
            assert "(observer)" in output_of(home, "topics", "flood", "--timeout", str(PATIENCE_S))
            counts = []
            while sum(counts) < 50:
                skipped = re.search(rb"! skipped (\d+) ", listener.stdout.readline())
                counts.append(int(skipped[1]) if skipped else 1)
            assert len(counts) < sum(counts) == 50
            listener.terminate()
            assert listener.wait(PATIENCE_S) == 0
        finally:
            listener.kill()


@pytest.mark.parametrize(
    ("words", "error"),
    [
        ("lab", "required: GROUP and TEXT"),
        ("lab {a} --format json", "--format json: "),
        ("lab hi --speed 2", "only works with --replay"),
        ("lab --replay -", "omit GROUP"),
        ("lab hi --ttl 5", "only works with --retain"),
        ("lab hi --clear-retained", "takes only GROUP and --key"),
        ("--replay -", "standard input contains no published messages"),
    ],
)
def test_publish_explains_wrong_arguments(home, words, error):
    done = run_via_node("publish", *words.split(), home=home)
    assert error in done.stderr.decode()
    assert done.returncode == 2


EVENTS = [{"event": "missed", "count": 3}, {"group": "a", "payload": "é\u2028"}, {"event": "message", "group": None}]
LINES = "\r\n\r\n".join(json.dumps(each, ensure_ascii=False) for each in EVENTS)


@pytest.mark.parametrize(
    "data", [LINES.encode("utf-8-sig"), LINES.encode("utf-16"), json.dumps(EVENTS, indent=2).encode()], ids=len
)
def test_a_recording_may_come_from_windows_or_jq(data):
    messages, warnings = read_recording(data, "f")
    assert [each.payload_bytes() for each in messages] == ["é\u2028".encode()]
    assert "lacks 3 skipped" in warnings[0]
    assert "ignoring 1 broadcasts" in warnings[1]


@pytest.mark.parametrize(
    "line",
    [
        '{"group": "a", "pay',
        "7",
        '{"event": "Message", "group": "a", "payload": ""}',
        '{"group": "a.*", "payload": ""}',
        '{"group":"a","payload":"?","encoding":"base64"}',
    ],
)
def test_a_damaged_recording_is_refused_with_its_line(line):
    with pytest.raises(zmesh.UsageError, match="line 6 of 'f'"):
        read_recording(f"{LINES}\n{line}".encode(), "f")


def test_durable_group_is_listed_with_its_backlog_named_by_the_doctor_and_deleted(home):
    config = zmesh.NetworkConfig(home=home, mdns=False, listen="tcp://127.0.0.1:0")
    with zmesh.connect(config) as mesh:
        mesh.topic("orders.*", int).subscribe(queue="billing", durable=True).close()
        deadline = time.monotonic() + 30
        while json.loads(output_of(home, "topics", "orders.>", "--json"))["durable_groups"][0]["is_served"]:
            assert time.monotonic() < deadline
        mesh.topic("orders.new", int).publish(1, durable=True)
        assert output_of(home, "topics", "orders.>").splitlines()[-1].split()[:4] == ["orders.*", "billing", "no", "1"]
        assert "zmesh topics 'orders.*' --delete billing" in run_via_node("doctor", home=home).stdout.decode()
        assert "deleted" in output_of(home, "topics", "orders.*", "--delete", "billing")
        assert "billing" not in output_of(home, "topics")
        with pytest.raises(zmesh.UnknownAgent):
            mesh.topic("orders.new", int).publish(2, durable=True)
