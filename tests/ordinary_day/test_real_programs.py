"""Unchanged ZeroMQ programs from their own packages work with a hub in the place of their usual server.

``make zeromq-programs`` installs them into a folder of their own. Only child processes import them.
"""

import json
import os
import subprocess
import sys
import time
from contextlib import ExitStack

import msgpack
import pytest

from tests.patterns.peers import ROOT
from zmesh.patterns import Hub, PeerJoined, PeerLeft, PeerMessage, Pulse

pytestmark = [pytest.mark.system, pytest.mark.slow]

PROGRAMS = ROOT / "build/zeromq-programs"
PATIENCE_S = 120.0
# With these times, a program would get a heartbeat, and be reported as silent, many times during a test.
HASTY = Pulse(0.05, 0.15)

LOCUSTFILE = """
from locust import User, constant, task

class Visitor(User):
    wait_time = constant(0.05)

    @task
    def visit(self):
        self.environment.events.request.fire(request_type="TEST", name="visit", response_time=1, response_length=0)
"""

CAMERA = """
import sys, time
import imagezmq, numpy

endpoint, name, count = sys.argv[1:]
with imagezmq.ImageSender(endpoint) as sender:
    for number in range(int(count)):
        assert sender.send_image(name, numpy.full((1080, 1920, 3), number, "uint8")) == b"OK %d" % number
        time.sleep(0.2)
"""


@pytest.fixture
def start(tmp_path):
    """A function that starts Python with these arguments, and with the programs on its path."""
    if not (PROGRAMS / ".installed").exists():
        (pytest.fail if os.environ.get("CI") else pytest.skip)("run 'make zeromq-programs' to install the programs")
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("LOCUST_")}
    # Locust would read its settings from the home directory too.
    variables = inherited | {"PYTHONPATH": str(PROGRAMS), "HOME": str(tmp_path)}
    with ExitStack() as stack:

        def start_program(*arguments):
            command = [sys.executable, *arguments]
            process = subprocess.Popen(command, cwd=tmp_path, env=variables, stderr=subprocess.PIPE, text=True)
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        yield start_program


def messages_until_all_leave(hub, count):
    """Yield the hub's messages until this many peers have left. None may be reported as silent."""
    deadline = time.monotonic() + PATIENCE_S
    while count:
        event = hub.receive(max(deadline - time.monotonic(), 0))
        assert isinstance(event, PeerJoined | PeerMessage | PeerLeft)
        if isinstance(event, PeerLeft):
            count -= 1
        elif isinstance(event, PeerMessage):
            yield event


def test_locust_workers_run_a_load_test_for_a_hub(start, tmp_path):
    (tmp_path / "locustfile.py").write_text(LOCUSTFILE, encoding="utf-8")
    job = {"timestamp": 1, "user_classes_count": {"Visitor": 3}, "host": "", "stop_timeout": 0, "parsed_options": {}}
    requests = {}
    users = {}
    with Hub("tcp://127.0.0.1:*", bare_heartbeats=False, pulse=HASTY) as hub:
        master = ["--master-host", "127.0.0.1", "--master-port", hub.endpoint().rpartition(":")[2]]
        workers = [start("-m", "locust", "--worker", *master) for _ in range(2)]
        for event in messages_until_all_leave(hub, len(workers)):
            kind, data, name = msgpack.loads(event.body[0], strict_map_key=False)
            assert name == event.name
            if kind == "client_ready":
                hub.send(name, msgpack.dumps(["ack", {"index": 0}, name]))
                hub.send(name, msgpack.dumps(["spawn", job, name]))
            elif kind == "spawning_complete":
                users[name] = data["user_count"]
            elif kind == "stats" and data["stats_total"]["num_requests"] and name not in requests:
                requests[name] = data["stats_total"]["num_requests"]
                hub.send(name, msgpack.dumps(["quit", None, name]))
    assert users == dict.fromkeys(requests, 3)
    assert len(users) == len(workers)
    for worker in workers:
        log = worker.communicate(timeout=PATIENCE_S)[1]
        assert worker.returncode == 0, log
        assert "Traceback" not in log


def test_imagezmq_senders_stream_pictures_to_a_hub(start):
    pictures = {"door": 0, "garden": 0}
    with Hub("tcp://127.0.0.1:*", bare_heartbeats=False, pulse=HASTY) as hub:
        cameras = [start("-c", CAMERA, hub.endpoint(), name, "10") for name in pictures]
        for event in messages_until_all_leave(hub, len(cameras)):
            delimiter, header, pixels = event.body
            camera = json.loads(header)["msg"]
            is_intact = pixels == bytes([pictures[camera]]) * (1080 * 1920 * 3)
            assert is_intact
            hub.send(event.name, delimiter, b"OK %d" % pictures[camera])
            pictures[camera] += 1
    assert pictures == {"door": 10, "garden": 10}
    for process in cameras:
        log = process.communicate(timeout=PATIENCE_S)[1]
        assert (process.returncode, log) == (0, "")
