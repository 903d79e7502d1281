"""The time limit of a program's exit does not cut off a node that is still delivering its events."""

import asyncio
import subprocess
import sys

import pytest

from tests.support.processes import start
from tests.support.real_meshes import PATIENCE_S, Mesh, in_loop

SCRIPT = """
import pathlib, sys, zmesh

home, join = sys.argv[1:]
settings = dict(node_id="script", listen="tcp://127.0.0.1:0", mdns=False, preset="patient")
readings = zmesh.connect(zmesh.NetworkConfig(home=pathlib.Path(home), join=join, **settings)).topic("readings", int)
readings.publish(1)
input()
readings.publish(2)
"""
USUAL_EXIT_S = 4


@in_loop
async def test_a_script_exits_only_when_its_last_event_is_confirmed(tmp_path):
    async with Mesh(tmp_path / "server") as mesh:
        server = await mesh.node("server")
        async with server.topic("readings", int).subscribe() as events:
            script = start([sys.executable, "-c", SCRIPT, str(tmp_path / "script"), server.invite()])
            try:
                assert (await events.receive(PATIENCE_S)).value == 1
                script.stdin.write(b"\n")
                script.stdin.flush()
                # This wait blocks the subscriber's event loop, so its node confirms nothing.
                with pytest.raises(subprocess.TimeoutExpired):
                    script.wait(USUAL_EXIT_S + 1)
                assert (await events.receive(PATIENCE_S)).value == 2
                assert await asyncio.to_thread(script.wait, PATIENCE_S) == 0
            finally:
                script.kill()
                await asyncio.to_thread(script.communicate)
