"""A node at its limit of open files stays idle, says so, and recovers."""

import asyncio
import json
import socket
import subprocess
import sys
import time
from contextlib import ExitStack, asynccontextmanager, suppress

import pytest

from tests.support.processes import PROGRAMS, start
from tests.support.real_meshes import PATIENCE_S, Mesh, run, until
from zmesh.base.system import socket_path
from zmesh.tools.commands import doctor
from zmesh.tools.framework.command_socket import describe_unresponsive_node

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux can pause a listener")
WAITING = 10  # connections at each listener


class Robot:
    def __init__(self, process, ports):
        self.process = process
        self.ports = ports

    async def order(self, text="report"):
        self.process.stdin.write(f"{text}\n".encode())
        self.process.stdin.flush()
        return json.loads(await asyncio.to_thread(self.process.stdout.readline))

    async def until(self, condition):
        async with asyncio.timeout(PATIENCE_S):
            while not condition(await self.order()):  # noqa: ASYNC110  # the state is in another process
                await asyncio.sleep(0.1)

    async def cpu_share(self):
        clock = ~self.process.pid << 3 | 2  # as in clock_getcpuclockid(3)
        before = time.clock_gettime(clock)
        await asyncio.sleep(1)
        return time.clock_gettime(clock) - before


@asynccontextmanager
async def robot_of(depot, loop):
    arguments = [str(depot.config.home), depot.info().addresses[0], loop]
    with start([sys.executable, str(PROGRAMS / "file_limit_child.py"), *arguments]) as process:
        try:
            yield Robot(process, json.loads(await asyncio.to_thread(process.stdout.readline)))
        finally:
            process.kill()


def knock(stack, robot, home):
    """Leave connections waiting at every listener."""
    for _ in range(WAITING):
        for port in robot.ports:
            connection = stack.enter_context(socket.socket())
            connection.setblocking(False)
            connection.connect_ex(("127.0.0.1", port))
        for path in filter(lambda path: path.is_socket(), (home / "default/nodes/robot").iterdir()):
            with socket_path(path) as name, suppress(ConnectionError):
                stack.enter_context(socket.socket(socket.AF_UNIX)).connect(name)


def shortage_of_robot(depot):
    return next(record.shortage for record in depot.registry.records_up() if record.node_id == "robot")


def test_a_node_without_descriptors_stays_idle_says_so_and_recovers(home, loop):
    async def main():
        async with Mesh(home) as mesh:
            depot = await mesh.node("depot")
            async with robot_of(depot, loop) as robot:
                await depot.registry.wait_for_nodes(2, PATIENCE_S)
                await robot.order(20)
                await robot.until(lambda state: "nearly reached its limit of 400" in str(state["reasons"]))
                await until(lambda: shortage_of_robot(depot), "the mesh knows")
                with ExitStack() as stack:
                    await robot.order(0)
                    knock(stack, robot, home)
                    await robot.until(lambda state: "neither accept nor open" in str(state["reasons"]))
                    late = mesh.network("late", preset="lan")
                    await late.join_network(depot.info().addresses)
                    await late.registry.wait_for_nodes(2, PATIENCE_S)
                    publisher = await late.register_agent()
                    for _ in range(3):
                        await publisher.publish("orders", b"")
                    async with asyncio.timeout(PATIENCE_S):
                        while await robot.cpu_share() > 0.05:
                            pass
                    knock(stack, robot, home)
                    assert await robot.cpu_share() < 0.05
                    assert "limit of open files" in describe_unresponsive_node(depot.config)
                    assert await doctor.check_firewalls(depot) == []
                await robot.order(400)
                await robot.until(lambda state: not state["reasons"])
                await until(lambda: not shortage_of_robot(depot), "the mesh knows")
                for port in robot.ports:
                    socket.create_connection(("127.0.0.1", port), PATIENCE_S).close()
                agent = await depot.register_agent()
                assert (await agent.request(9, b"", timeout_s=PATIENCE_S)).payload == b"here"
                await robot.until(lambda state: state["events"] + state["missed"] == 3)

    run(main())


STARTS = """
import asyncio, os, resource, sys, zmesh
from contextlib import suppress

async def main():
    config = zmesh.NetworkConfig(home=sys.argv[1], node_id="robot", listen="tcp://127.0.0.1:0", mdns=False)
    async with zmesh.AgentNetwork(config):  # imports what a node needs
        resource.setrlimit(resource.RLIMIT_NOFILE, (200, 200))
    for free in range(70):
        taken = []
        with suppress(OSError):
            while True:
                taken.append(os.open(os.devnull, os.O_RDONLY))
        for _ in range(free):
            os.close(taken.pop())
        with suppress(zmesh.NetworkError):
            async with zmesh.AgentNetwork(config):
                pass
        for descriptor in taken:
            os.close(descriptor)

asyncio.run(main())
"""


@pytest.mark.slow
def test_a_start_with_few_descriptors_raises_and_never_aborts_the_process(home):
    command = [sys.executable, "-c", STARTS, str(home)]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=2 * PATIENCE_S, check=False)
    assert ended.returncode == 0, ended.stderr[-2000:]
