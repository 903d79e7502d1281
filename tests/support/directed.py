"""Simulated nodes that do what a test tells them, so that a scenario reads from top to bottom.

    @directed
    async def test_it(mesh):
        a, b = await mesh.node("a"), await mesh.node("b")
        agent = await a.call(a.network.register_agent, 7)

The test runs on the virtual clock. It may read a node at any time, and changes it only through ``call``.
"""

import asyncio
import contextlib
import functools
import inspect

import pytest

from tests.support.real_meshes import node_of
from zmesh import AgentNetwork, NotJoined
from zmesh.security.crypto.certificates import encode_chain, sign
from zmesh.security.protocol.chains import EPHEMERAL_MARK, Certificate
from zmesh.testing import Simulation, direct, inspect_node

LONGEST_S = 60.0  # simulated; a test that waits in vain fails then
MARKED = encode_chain(
    [sign(Certificate("0" * 16, "web", 1, bytes(32), bytes(32), "", 0, 1, (EPHEMERAL_MARK,)), bytes(32))]
)


class DirectedNode:
    """A host, and the network that its present process has joined."""

    def __init__(self, simulation, name):
        self.name = name
        self.network = None
        self._simulation = simulation
        self.settings = {}
        self.jobs = None
        self.restarts_ephemeral = False

    async def start(self, **settings):
        """Start a process in place of the one that runs, with changed settings. Returns when it has joined."""
        self.settings |= settings
        self.joined = asyncio.get_running_loop().create_future()
        if self.name in self._simulation.world.hosts:
            self._simulation.restart(self.name)
        else:
            self._simulation.start(self.name, self.main)
        await self.joined

    async def start_on(self, machine, name=None, **settings):
        """Start a program under the name that a ``SimulatedMachine`` gives it. Returns it when it has joined."""
        self.settings |= settings
        self.joined = asyncio.get_running_loop().create_future()
        self.name = (await machine.start(self.main, name)).name
        await self.joined
        return self

    async def main(self, place):
        self.jobs = asyncio.Queue()
        if self.restarts_ephemeral:  # The node needs the mark before it opens its journal.
            place.planes.open = functools.partial(_open_marked, place.planes.open)
        self.network = AgentNetwork(place.network.config.with_changes(**self.settings), place.planes)
        await self.network.join_network()
        self.joined.set_result(None)
        async with asyncio.TaskGroup() as tasks:
            while True:
                tasks.create_task((await self.jobs.get())())

    def call(self, function, *arguments, **options):
        """Call a function in the node's process. Returns a future of its result, which is awaited there if need be."""
        outcome = asyncio.get_running_loop().create_future()

        async def job():
            try:
                result = function(*arguments, **options)
                result = await result if inspect.isawaitable(result) else result
            except Exception as error:  # noqa: BLE001  # it is raised in the test
                outcome.done() or outcome.set_exception(error)
            else:
                outcome.done() or outcome.set_result(result)

        self.host.call(lambda _now: self.jobs.put_nowait(job))
        return outcome

    def agent(self, *arguments, **options):
        return self.call(self.network.register_agent, *arguments, **options)

    def leave(self):
        return self.call(self.network.leave_network)

    def skip_time(self, seconds):
        """Let time pass as it does while a machine sleeps: no timer runs, and the wall clock has not been set."""
        self.host.clock.step_wall(seconds)
        with contextlib.suppress(NotJoined):
            node_of(self.network).plane.runtime.clock_steps._origin_ms += round(1000 * seconds)

    def incidents(self, kind):
        """The reasons of the incidents of a kind."""
        return [incident.reason for incident in inspect_node(self.network).incidents_of(kind)]

    @property
    def host(self):
        return self._simulation.host(self.name)

    @property
    def coordinator(self):
        return self.network.coordinator

    @property
    def statistics(self):
        return self.network.statistics()


def _open_marked(open_environment, *arguments):
    environment = open_environment(*arguments)
    environment.control.update_record(certificate=MARKED)
    return environment


class DirectedMesh(Simulation):
    def __init__(self):
        super().__init__(0)
        self.nodes = []

    @property
    def now(self):
        return self.world.now

    async def node(self, name, **settings):
        """Start a node. Returns when it and the first node know each other."""
        node = DirectedNode(self, name)
        await node.start(**settings)
        self.nodes.append(node)
        first = self.nodes[0]
        await self.until(lambda: knows(first, node) and knows(node, first), 5.0, f"{name} is in the mesh")
        return node


async def ephemeral(mesh, name="web", **settings):
    """The simulator has no certificates, so the node announces one that only has the mark."""
    node = await mesh.node(name, **settings)
    await node.call(node_of(node.network).own_record.change, certificate=MARKED)
    await asyncio.sleep(1)
    return node


@contextlib.contextmanager
def holding_back(node, is_held):
    """Delay some messages to a node. Its membership, links and topics use connections that do not keep pace."""
    process = node.host.process
    receive = process.receive
    held = []

    def receive_or_hold(now, sender, message):
        if is_held(sender, message):
            held.append((sender, message))
        else:
            receive(now, sender, message)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(process, "receive", receive_or_hold)
        yield
    for sender, message in held:
        node.host.call(receive, sender, message)


def knows(node, other):
    return any(record.node_id == other.name for record in node.network.registry.records_up())


def directed(test, longest_s=LONGEST_S):
    """Make a test of a coroutine function whose first argument is a ``DirectedMesh``."""

    @functools.wraps(test)
    def runs(**arguments):
        mesh = DirectedMesh()
        try:
            direct(mesh.world, asyncio.wait_for(test(mesh, **arguments), longest_s))
            assert [reason for node in mesh.nodes for reason in node.incidents("internal_error")] == []
        finally:
            mesh.close()

    runs.__signature__ = inspect.Signature(list(inspect.signature(test).parameters.values())[1:])
    return runs


async def nodes_of(mesh, *workers, **settings):
    """The first node holds the store alone, and serves nothing."""
    store = await mesh.node("store", **settings)
    return [store] + [await mesh.node(name, voter=False, **settings) for name in workers]


def serve(node, function):
    return node.call(node.network.serve, function)


def spawn(node, function, *arguments):
    return node.call(node.network.remote(function).spawn, *arguments)


async def hub_of(mesh, **settings):
    """The first node, which holds the Raft store."""
    hub = await mesh.node("hub", **settings)
    await hub.call(hub.network.state.strong("key").put, b"")
    return hub


def status_at(node):
    return node.call(node.network.state.strong_status)


async def three_voters(mesh):
    nodes = [await hub_of(mesh), await mesh.node("b"), await mesh.node("c")]
    while len((await status_at(nodes[0])).voters) < 3:  # noqa: ASYNC110  # no event marks a change of the voters
        await asyncio.sleep(0.5)
    assert (await status_at(nodes[0])).leader == "hub"
    return nodes
