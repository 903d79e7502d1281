"""Publishers and subscribers beside bare sockets, with several peers, large messages, a slow link and an exit.

With its defaults, a pattern delivers as much as the bare socket, or its warning names an option. With that option, it
delivers as much.
"""

import asyncio
import json
import subprocess
import sys
from contextlib import ExitStack

import pytest
import zmq

from tests.ordinary_day.cameras import PICTURES, pictures_after_a_pause
from tests.ordinary_day.exiting_publishers import COUNT, PUBLISHERS, RATE, SUBNETS, SUBSCRIBERS, TIMEOUT_S
from tests.patterns.peers import ROOT, endpoint_of, on_event_loop
from tests.patterns.table import ANYWHERE, staged
from tests.patterns.test_slow_links import lay_slow_link

CAMERAS = 2


def test_a_publisher_that_exits_on_a_slow_link_delivers_as_much_or_warns(namespaces, tmp_path):
    near, far = namespaces(2, ipv6=False)
    for number, subnet in enumerate(SUBNETS.values()):
        lay_slow_link(near, far, f"slow{number}", subnet, RATE)
    with ExitStack() as stack:
        processes = {}
        for role in (*PUBLISHERS, "subscribers"):
            command = [sys.executable, "-m", "tests.ordinary_day.exiting_publishers", tmp_path, role]
            machine = far if role == "subscribers" else near
            processes[role] = stack.enter_context(machine.start(command, cwd=ROOT, stdout=subprocess.PIPE))
            stack.callback(processes[role].kill)
        outputs = {role: process.communicate(timeout=TIMEOUT_S)[0] for role, process in processes.items()}
        assert [role for role, process in processes.items() if process.returncode] == []
    counts = json.loads(outputs.pop("subscribers"))
    print(counts)
    assert counts["bare"] == [COUNT] * SUBSCRIBERS
    for name, log in outputs.items():
        if name.endswith("with LINGER"):
            assert (counts[name], log) == (counts["bare"], ""), name
        else:
            assert counts[name] == counts["bare"] or "options={zmq.LINGER:" in log, name


def new_cameras(stage):
    cameras = [stage.socket(zmq.PUB) for _ in range(CAMERAS)]
    for camera in cameras:
        camera.bind(ANYWHERE)
    return cameras


@pytest.mark.parametrize("is_async", [False, True], ids=["blocking", "asyncio"])
@pytest.mark.parametrize("options", [{}, {zmq.RCVHWM: 0}, {zmq.RCVHWM: 2}], ids=["default", "unlimited", "limited"])
@on_event_loop
async def test_a_subscriber_of_cameras_that_pauses_delivers_as_much_or_warns(is_async, options, tmp_path, caplog):
    async with staged(is_async, tmp_path) as stage:
        bare_cameras = new_cameras(stage)
        bare = stage.socket(zmq.SUB)
        for option, value in options.items():
            bare.set(option, value)
        bare.subscribe(b"")
        for camera in bare_cameras:
            bare.connect(endpoint_of(camera))
        cameras = new_cameras(stage)
        subscriber = await stage.open("PlainSubscriber", [endpoint_of(each) for each in cameras], options=options)
        expected, delivered = await asyncio.gather(
            pictures_after_a_pause(bare_cameras, bare.recv_multipart),
            pictures_after_a_pause(cameras, lambda: stage.call(subscriber.receive)),
        )
    assert len(expected) == CAMERAS * PICTURES
    if options.get(zmq.RCVHWM) == 0:
        assert (delivered, caplog.messages) == (expected, [])
    else:
        assert delivered == expected or "{zmq.RCVHWM: 0}" in caplog.text
