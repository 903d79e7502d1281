"""Formats 6 to 8, as 0.6 wrote them: job histories and output, large values, actors, typed keys and events.

The archive has the homes ``plain``, whose nodes were killed, and ``encrypted``, and a backup of ``plain``. The module
``5c7896a0/store8.py`` is the program that these nodes served.
"""

import importlib.util
import json
import math
import sys
from datetime import datetime
from pathlib import Path

import numpy as np
import pytest
import zmq

import zmesh
from perf.harness.servers import free_port
from tests.released.test_format_3 import DAMAGE
from tests.released.test_stored import MUCH_LATER, NEXT_DAY, PATIENCE_S, printed_by
from tests.tools.programs import config_of, node_here, run_via_node, soon, start_node

PROGRAM = Path(__file__).with_name("5c7896a0") / "store8.py"
# Stored steps and classes are named after their module, so the program must be loaded under its original name.
_spec = importlib.util.spec_from_file_location("store8", PROGRAM)
store8 = sys.modules["store8"] = importlib.util.module_from_spec(_spec)
_spec.loader.exec_module(store8)

from store8 import GIFT, NOON, TEA, YEAR_S, Basket, Customer, Order, digest  # noqa: E402  # It needs the path above.

KIB = 1024
# Above 512 KiB, a value is stored in chunks. Encrypted pages cannot be compressed, so that home has smaller values.
LARGE_BYTES = {"plain": 1100 * KIB, "encrypted": 6 * KIB}
SETTINGS = {"ZMESH_MESH": "kept", "ZMESH_DURABLE_ABSENCE_S": str(30 * YEAR_S), "ZMESH_GRACE_PERIOD_S": "0.1"}
TEA_AS_JSON = {"item": "Tee ü", "price": "1.10", "due": "2026-06-01T12:00:00+05:30"}
RESULTS = {
    "timer": "expired before slow",
    "polling": True,
    "thread": True,
    "tasks": [["a", True], ["b", True], ["c", True]],
    "changes": repr([["x", "neu", ("a", 1), "z"], {"tea": 2}, ["added", "kept"], True, "new", [0.0, 7.5, 0.0]]),
    "classes": [True, True],
    "output": "spoken",
    "http": [
        [201, None, '{"reply to":"one"}'],
        [201, None, '{"reply to":"two"}'],
        [429, "3", "slow down"],
        [200, None, "data: ä\n\ndata: [DONE]\n\n"],
    ],
}
# Each item is its position, its value, its step, and the positions that it supersedes.
OUTPUT = [
    (1, ["begun", "1.10", "/w=="], "", []),
    (2, {"word": "recorded", "is_old": True}, "speak", []),
    (3, {"word": "failed", "is_old": True}, "speak", []),
    (4, None, "speak", [3]),
    (5, {"word": "end", "is_old": True}, "speak", []),
    (6, None, "speak", [5]),
    (7, {"word": "end", "is_old": False}, "speak", []),
    (8, "ended", "", []),
]


def large(name, size):
    return b"".join(f"{name} {block};".encode().ljust(4 * KIB, b"x") for block in range(size // (4 * KIB) + 1))[:size]


def exactly(value):
    """Unlike ``==``, this also compares classes, digits and time zones."""
    return repr(value).replace(repr(NOON.tzinfo), "+0530")


def output_of(job):
    return [(each.position, each.value, each.step, each.supersedes) for each in job.stream()]


def events_of(home, command):
    done = run_via_node(*command.split(), "--json", home=home, more=SETTINGS)
    assert done.returncode == 0, done.stderr
    return [json.loads(line) for line in done.stdout.splitlines()]


def connect(home):
    return zmesh.connect(config_of(home, mesh="kept", request_timeout_s=PATIENCE_S))


def check_typed_values(state):
    found_and_expected = [
        (state.key("order", Order).get(), TEA),
        (state.key("gift", Order).get(), GIFT),
        (state.key("digit", int).get(), 7),
        (state.key("text", str).get(), 'go "home"'),
        (state.key("array", np.ndarray).get(), np.arange(6, dtype=np.int16).reshape(2, 3)),
        (state.strong("basket", Basket).get(), Basket([TEA], 1)),
        (state.strong("limits", list[float]).get(), [math.inf, 0.1]),
        (state.strong("bytes", bytes).get(), b"\xc17"),
        (state.strong("in a transaction", datetime).get(), NOON),
        (state.register("register", Order).value(), GIFT),
        (state.multi_register("multi", datetime).value(), [NOON]),
        (state.map("map", Order).value(), {"Fach ä": TEA}),
        (state.counter("counter").value(), 2**40),
        (state.flag("flag").value(), True),
    ]
    for found, expected in found_and_expected:
        assert exactly(found) == exactly(expected)
    orders = state.set("set", Order)
    assert set(orders.value()) == {TEA, GIFT}
    assert orders.contains(GIFT)


def check_large_values(state, size):
    for where in ("snapshot", "log"):
        key = state.strong(f"in the {where}")
        value = large(where, min(size, 500 * KIB))
        assert digest(key.get()) == digest(value)
        assert key.compare_and_set(value, b"small")
    assert digest(state.strong("Customer/large", Customer).get().photo) == digest(large("photo", size))


def check_finished_job(mesh, size):
    """This runs without a worker, which would remove a job that ended long ago."""
    job = mesh.remote(store8.finished).job("done")
    assert digest(job.result(PATIENCE_S)) == digest(large("result", size))
    assert output_of(job) == [(1, TEA_AS_JSON, "", [])]
    assert [each.result[:40] for each in job.steps()] == [repr(TEA)[:40]]


def received(mesh, topic, kind, count):
    with mesh.topic(topic, kind).subscribe(queue="billing", durable=True) as subscription:
        events = [subscription.receive(PATIENCE_S) for _ in range(count)]
    return [(event.topic, event.value) for event in events]


def check_events_and_messages(mesh, home):
    mesh.topic("counts", int).publish(8, durable=True)
    assert exactly(received(mesh, "orders.*", Order, 2)) == exactly([("orders.new", TEA), ("orders.new", GIFT)])
    # The first event is JSON. Without its encoding, it would be read as the packed number 55.
    assert [value for _, value in received(mesh, "counts", int, 3)] == [7, 55, 8]
    messages = [each for each in events_of(home, "listen --id 99 --count 4") if each["event"] == "message"]
    expected = [("7", "json"), ("7", "packed"), ("7", "bytes"), ("[]".ljust(9000), "json")]
    assert [(each["payload"], each["format"]) for each in messages] == expected


def read_through_frontend(address, keys, key, wait_s=PATIENCE_S):
    with zmq.Context() as context, context.socket(zmq.REQ) as socket:
        socket.linger = 0
        socket.curve_serverkey = keys["server_key"].encode()
        socket.curve_publickey = keys["public_key"].encode()
        socket.curve_secretkey = keys["secret_key"].encode()
        socket.connect(f"tcp://{address}")
        socket.send_multipart([b"MDPC01", b"zmesh.get", json.dumps({"key": key}).encode()])
        if not socket.poll(wait_s * 1000):
            return "no reply"
        reply = socket.recv_multipart()[2:]
    return json.loads(reply[0])["value"] if len(reply) == 1 else reply[1].decode()


def check_frontend(address, facts, home, is_restored):
    if is_restored:
        assert read_through_frontend(address, facts["lab"], "order", wait_s=0.3) == "no reply"
        facts["lab"] = events_of(home, "renew-token lab")[0]
    assert read_through_frontend(address, facts["lab"], "order") == TEA_AS_JSON
    assert read_through_frontend(address, facts["lab"], "digit") == "Refused"
    assert read_through_frontend(address, facts["sold"], "order", wait_s=0.3) == "no reply"


def check_resumed_jobs(mesh, size):
    stories = mesh.remote(store8.story)
    for name, said in RESULTS.items():
        assert stories.job(name).result(PATIENCE_S) == [said, 1], name
    assert output_of(stories.job("output")) == OUTPUT
    bulky = mesh.remote(store8.bulky)
    parts = [digest(large(each, size)) for each in ("arguments", "step", "answer")]
    assert bulky.job("holder").result(PATIENCE_S) == parts
    assert bulky.job("waiting").result(PATIENCE_S) == ["second", digest(large("waiting", size))]
    assert sorted(store8.executed_steps) == [*["end"] * (len(RESULTS) + 1), "first", "second", "slow"]
    assert store8.executed_steps.index("first") < store8.executed_steps.index("second")


def check_actors_and_dead_letters(mesh, home, size):
    for key, photo in ("ada ü", b""), ("large", large("photo", size)):
        assert mesh.remote(Customer.buy, key=key)(TEA) == [True, digest(photo)]
    letters = events_of(home, "dead-letters list --node vault/worker")
    assert [each["error"] for each in letters if each["event"] == "dead_letter"] == ["LookupError: no 7"]
    events_of(home, "dead-letters replay --all --node vault/worker")
    assert soon(lambda: store8.refunds, "the dead letter is not delivered") == [7]


def check_home(home, size, days, is_restored=False):
    store8.executed_steps.clear()
    store8.refunds.clear()
    frontend = f"127.0.0.1:{free_port()}"
    with node_here(home, "--name", "vault", "--zmq", frontend, more=SETTINGS) as vault, connect(home) as mesh:
        facts = mesh.state.strong("facts", dict).get()
        check_typed_values(mesh.state)
        check_large_values(mesh.state, size)
        with mesh.coordinator.lock("till") as lock:
            assert lock.fencing_token > facts["fencing token"]
        check_finished_job(mesh, size)
        check_events_and_messages(mesh, home)
        # By the later date, the client's keys have expired and the schedule is forgotten.
        if days == NEXT_DAY:
            check_frontend(frontend, facts, home, is_restored)
            assert [each.cron for each in mesh.jobs.schedules()] == ["@every 366d"]
        # This job needs the mesh's hash seed, which only a new process can take.
        assert mesh.remote(store8.story).job("letters").cancel()
        with node_here(home, "--name", "vault/worker", "--agent", "store8", more=SETTINGS) as worker:
            check_resumed_jobs(mesh, size)
            check_actors_and_dead_letters(mesh, home, size)
            # The replicas of this key are in three nodes of the machine, so reading it needs the worker.
            plan = mesh.state.key("plan", Order, consistency=zmesh.ConsistencyLevel.QUORUM, timeout_s=PATIENCE_S)
            assert exactly(plan.get()) == exactly(TEA)
        incidents = [each for each in vault.events + worker.events if each["event"] == "incident"]
        assert [each["reason"] for each in incidents if each["kind"].startswith(DAMAGE)] == []
        assert [each["reason"] for each in incidents if each["kind"] == "refused_introduction"] == []
    printed_by(home, "audit verify --offline")


@pytest.mark.sweep
@pytest.mark.parametrize(("name", "days"), [("plain", NEXT_DAY), ("encrypted", MUCH_LATER)])
def test_the_homes_of_0_6_open_whole(unpack, name, days):
    check_home(unpack("5c7896a0/homes.tar.gz", days) / name, LARGE_BYTES[name], days)


@pytest.mark.slow
def test_the_backup_of_0_6_restores_whole(unpack):
    folder = unpack("5c7896a0/homes.tar.gz", NEXT_DAY)
    printed_by(folder / "restored", f"restore {folder}/plain.backup")
    check_home(folder / "restored", LARGE_BYTES["plain"], NEXT_DAY, is_restored=True)


@pytest.mark.slow
def test_a_loop_over_a_set_resumes_with_the_hash_seed_of_0_6(unpack, monkeypatch):
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    home = unpack("5c7896a0/homes.tar.gz", NEXT_DAY) / "encrypted"
    with start_node(home, "--name", "vault", "--agent", str(PROGRAM), more=SETTINGS) as node:
        node.event("banner")
        with connect(home) as mesh:
            assert mesh.remote(store8.story).job("letters").result(PATIENCE_S) == ["in the same order", 1]
