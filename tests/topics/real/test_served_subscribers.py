"""Subscribers in ``zmesh-node`` and in a web server."""

from __future__ import annotations

import json
import os
import sys
import urllib.request

import pytest

import zmesh
from perf.harness.servers import free_port
from tests.tools.programs import PATIENCE_S, ROOT, Program, config_of, run_via_node, soon, start_node

MODULE = """
import asyncio, zmesh

mesh = zmesh.connect()

@zmesh.lifespan
async def lifespan(network):
    await network.topic("numbers", int).publish(21, retain=True)
    yield

class Multiplier:
    factor = 0

    async def start(self):
        await asyncio.sleep(0.2)
        self.factor = 2

    @zmesh.subscriber("numbers", last_values=True)
    def multiply(self, number: int) -> None:
        mesh.topic("products", int).publish(self.factor * number, retain=True)

multiplier = Multiplier()
"""


@pytest.mark.slow
def test_served_method_gets_its_first_event_after_the_startup_code(tmp_path):
    (tmp_path / "multiplying.py").write_text(MODULE)
    with start_node(tmp_path, "--agent", str(tmp_path / "multiplying.py")) as node:
        node.event("banner")
        with zmesh.connect(config_of(tmp_path)) as mesh, mesh.topic("products").subscribe(last_values=True) as events:
            assert events.receive(PATIENCE_S).value == 42


@pytest.mark.slow
def test_example_page_streams_readings(tmp_path):
    port = str(free_port())
    serve = [sys.executable, "-m", "uvicorn", "--app-dir", str(ROOT / "examples"), "--port", port, "sensors_page:app"]
    reading = {"value": -1.0, "unit": "C"}
    with (
        start_node(tmp_path, "--agent", str(ROOT / "examples/sensors.py")) as node,
        Program(serve, home=tmp_path) as site,
        zmesh.connect(config_of(tmp_path)) as mesh,
    ):
        node.event("banner")
        site.error("running on")
        mesh.topic("sensors.roof.temp").publish(reading, retain=True)
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/events", timeout=PATIENCE_S) as stream:
            assert json.loads(stream.readline().removeprefix(b"data: "))["value"] == reading


HANGING = """
import threading, zmesh

@zmesh.subscriber("alarms")
def page_operator(text: str) -> None:
    threading.Event().wait()
"""


@pytest.mark.slow
def test_doctor_names_a_hung_function_and_the_process_of_a_loop_that_has_stopped_reading(tmp_path):
    def is_reported():
        mesh.topic("alarms").publish("fire")
        said = run_via_node("doctor", home=tmp_path).stdout.decode()
        return "page_operator() of 'alarms'" in said and f"[{os.getpid()}] has not finished an event" in said

    (tmp_path / "hanging.py").write_text(HANGING)
    options = "--agent", "hanging", "--workers", "1", "--hang-timeout-s", "3", "--grace-period-s", "0.1"
    with start_node(tmp_path, *options) as node:
        node.event("banner")
        with zmesh.connect(config_of(tmp_path)) as mesh, mesh.topic("alarms").subscribe():
            soon(is_reported, "the subscribers are not reported")
