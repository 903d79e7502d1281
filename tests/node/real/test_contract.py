"""The contract of ``AgentNetworkManager``: its six methods and three data types, in good times and after faults.

Three programs run in processes of their own: agent 1 plans on the machine ``desk``, and agents 2 and 3 work on ``left``
and ``right``. Each function below is one clause. The two tests at the end run the clauses in order, and never sleep
before a call that must succeed.
"""

import time
from contextlib import ExitStack
from operator import attrgetter

import pytest
from msgspec.structs import asdict

from tests.support.real_meshes import PATIENCE_S
from tests.support.remote_programs import Program, eventually
from zmesh import (
    AgentExists,
    AgentMessage,
    Capability,
    ConcurrentWrites,
    ConsistencyLevel,
    DistributedState,
    Encoding,
    HealthCheck,
    MessageFailed,
    MessagePriority,
    MessageState,
    MessageType,
    MinorityPartition,
    NodeStatus,
    NotJoined,
    PeerLost,
    Timings,
    UnknownAgent,
    UsageError,
)

EVENTUAL = ConsistencyLevel.EVENTUAL
STRONG = ConsistencyLevel.STRONG
TEN_TASKS = [b"task %d" % number for number in range(10)]
echo = attrgetter("payload")


class Machine:
    """A home directory, and the program that runs on it: its ``network``, and one ``agent`` without a handler."""

    def __init__(self, stack, home, agent_id, namespace=None, **settings):
        self.name = home.name
        self.agent_id = agent_id
        self.namespace = namespace
        self.address = "127.0.0.1" if namespace is None else namespace.ipv4
        self._stack = stack
        self._settings = {"home": home, "node_id": self.name, **settings}
        self.start_program()

    def start_program(self):
        self.program = self._stack.enter_context(Program(self.namespace.inside) if self.namespace else Program())

    def join(self, *others, **settings):
        self.network = self.program.zmesh.AgentNetworkManager(**self._settings | settings)
        self.network.join_network(bootstrap_nodes=[other.network.info().addresses[0] for other in others])

    def register(self):
        self.agent = self.network.register_agent(self.agent_id, ["work", self.name], metadata={"at": self.name})

    def send(self, other, payload, **options):
        return self.network.send_message(AgentMessage(self.agent_id, other.agent_id, payload), **options)

    def receive(self, count=1):
        return [next(self.agent).payload for _ in range(count)]

    def write(self, key, data, level):
        state = DistributedState(state_id=key, agent_id=self.agent_id, data=data, consistency_level=level)
        return self.network.sync_state(state)

    def read(self, key, level):
        state = self.network.state.get(key, consistency=level, timeout_s=PATIENCE_S)
        return None if state is None else state.data

    def status_of(self, agent_id):
        agent = self.network.registry.agent(agent_id)
        return None if agent is None else agent.status


# -- join_network and register_agent -----------------------------------------------------------------------------------


def invited_machines_join(desk, left, right):
    desk.join()
    for machine in (left, right):
        machine.join(join=desk.network.invite())
    for machine in (desk, left, right):
        machine.network.registry.wait_for_nodes(3, PATIENCE_S)
    with pytest.raises(UsageError, match="already joined"):
        desk.network.join_network()


def every_machine_lists_a_registered_agent(desk, left, right):
    for machine in (desk, left, right):
        machine.register()
    with pytest.raises(AgentExists):
        left.register()
    for machine in (desk, right):
        assert asdict(machine.network.registry.wait_for_agent(2, PATIENCE_S)) == {
            "node_id": "left",
            "agent_id": 2,
            "address": left.address,
            "port": int(left.network.info().addresses[0].rpartition(":")[2]),
            "capabilities": ["work", "left"],
            "status": NodeStatus.ACTIVE,
            "last_heartbeat": pytest.approx(1000 * time.time(), abs=1000 * PATIENCE_S),
            "metadata": {"at": "left"},
            "healthy": True,
            "weight": 1,
            "name": "",
        }
    for machine in (desk, left, right):
        for agent_id in (1, 3):
            machine.network.registry.wait_for_agent(agent_id, PATIENCE_S)


def a_new_agent_is_addressable_by_whoever_hears_of_it(desk, left, right):
    for number in range(3):
        helper = left.network.register_agent(capabilities=[f"skill-{number}"], handler=echo)
        left.send(desk, b"%d" % helper.agent_id)
        assert desk.agent.request(int(next(desk.agent).payload), b"by id").payload == b"by id"
        assert desk.agent.request(Capability(f"skill-{number}"), b"by skill").payload == b"by skill"
        helper.close()
    with pytest.raises(UnknownAgent):
        desk.network.send_message(AgentMessage(1, 404))


def only_active_agents_are_chosen_by_capability(desk, left, right):
    sick = right.network.register_agent(4, ["left"], health=HealthCheck(bool))  # ``bool()`` is False.
    left.network.set_maintenance(True)
    eventually(NodeStatus.INACTIVE, desk.status_of, 4)
    eventually(NodeStatus.MAINTENANCE, desk.status_of, 2)
    with pytest.raises(UnknownAgent, match=r"in maintenance.*unhealthy"):
        desk.agent.send(Capability("left"), b"refused")
    desk.send(left, b"by id")
    left.network.set_maintenance(False)
    desk.agent.send(Capability("left"), b"by capability", wait_for_ready=True)
    assert left.receive(2) == [b"by id", b"by capability"]
    sick.close()


# -- send_message and broadcast_message --------------------------------------------------------------------------------


def a_message_arrives_with_all_its_fields(desk, left, right):
    messages = [AgentMessage(1, 2, b"1", message_type=value) for value in MessageType]
    messages += [AgentMessage(1, 2, b"1", priority=value) for value in MessagePriority]
    messages += [AgentMessage(1, 2, b"1", encoding=value) for value in Encoding]
    messages += [AgentMessage(1, 2, bytes(size)) for size in (0, 20_000, 3_000_000)]
    messages += [AgentMessage(1, 2, message_id="order-7", timestamp=1234, ttl=3_600_000)]
    for message in messages:
        receipt = desk.network.send_message(message)
        # The receiver sees the time to live that is left.
        assert asdict(next(left.agent)) == asdict(message) | {"ttl": pytest.approx(message.ttl, rel=0.02)}
        receipt.handled()
        assert (receipt.message_id, receipt.state) == (message.message_id, MessageState.HANDLED)


def waiting_messages_are_read_by_priority_and_then_in_order(desk, left, right):
    for priority in MessagePriority:
        desk.network.send_message(AgentMessage(1, 3, priority.name.encode(), priority=priority))
    desk.send(right, b"NORMAL again").delivered()
    assert right.receive(5) == [b"CRITICAL", b"HIGH", b"NORMAL", b"NORMAL again", b"LOW"]


def an_expired_message_is_reported_and_never_read(desk, left, right):
    receipt = desk.network.send_message(AgentMessage(1, 2, b"stale", ttl=1))
    desk.send(left, b"fresh").delivered()
    time.sleep(0.01)  # The time to live must pass.
    assert left.receive() == [b"fresh"]
    with pytest.raises(MessageFailed, match="expired"):
        receipt.handled()


def a_broadcast_reaches_every_agent(desk, left, right):
    left.network.broadcast_message(b"to all")
    for machine in (desk, left, right):
        message = next(machine.agent)
        assert (message.from_agent, message.to_agent, message.payload) == (0, None, b"to all")
        assert message.message_type is MessageType.BROADCAST
    desk.network.send_message(AgentMessage(1, None, b"to the others"))
    assert left.receive() == right.receive() == [b"to the others"]


# -- sync_state --------------------------------------------------------------------------------------------------------


def state_is_shared_at_every_level(desk, left, right):
    for level in ConsistencyLevel:
        first = left.write(level.name, b"draft", level)
        if level in (EVENTUAL, ConsistencyLevel.CAUSAL):
            eventually(b"draft", right.read, level.name, level)
        state = right.network.state.get(level.name, consistency=level)
        assert set() < set(state.replicas) <= {"desk", "left", "right"}
        assert asdict(state) == {
            "state_id": level.name,
            "agent_id": 2,
            "version": first.version,
            "vector_clock": first.vector_clock,
            "data": b"draft",
            "replicas": state.replicas,
            "consistency_level": level,
        }
        state.data = b"final"
        second = right.network.sync_state(state)
        assert second.version > first.version > 0
        assert all(second.vector_clock[writer] >= count for writer, count in first.vector_clock.items())
        eventually(b"final", desk.read, level.name, level)


def a_checked_write_refuses_to_lose_an_update(desk, left, right):
    desk.write("owner", b"nobody", STRONG)
    first, second = (machine.network.state.get("owner", consistency=STRONG) for machine in (left, right))
    first.data = b"left"
    second.data = b"right"
    left.network.sync_state(first, check_version=True)
    with pytest.raises(ConcurrentWrites):
        right.network.sync_state(second, check_version=True)
    assert desk.read("owner", STRONG) == b"left"


def all_three_machines_store_the_state(desk, left, right):
    eventually(3, lambda: len(desk.network.state.strong_status().voters))
    # A node learns of new replicas by gossip, which can take longer than their promotion to voters.
    for level in ConsistencyLevel:
        eventually(["desk", "left", "right"], lambda level: sorted(desk.write("copies", b"", level).replicas), level)


# -- leave_network, a restart, a kill and a partition ------------------------------------------------------------------


def a_program_leaves_and_restarts_without_a_loss(desk, left, right):
    left.send(desk, b"goodbye")
    left.network.leave_network()
    assert desk.receive() == [b"goodbye"]
    with pytest.raises(NotJoined):
        left.send(desk, b"too late")
    eventually(None, desk.status_of, 2)
    with pytest.raises(UnknownAgent):
        desk.send(left, b"refused")
    desk.send(left, b"stored", durable=True)

    left.program.kill()
    left.start_program()
    left.join(desk)
    left.register()
    assert left.receive() == [b"stored"]
    desk.send(left, b"welcome back", wait_for_ready=True)
    assert left.receive() == [b"welcome back"]
    for level in ConsistencyLevel:
        assert left.read(level.name, level) == b"final"


def no_stale_command_waits_for_a_killed_program(desk, left, right, node_id="right"):
    right.program.kill()
    right.start_program()
    eventually(NodeStatus.DISCONNECTED, desk.status_of, 3)
    with pytest.raises(UnknownAgent):
        desk.send(right, b"a stale command")
    with pytest.raises(PeerLost):
        desk.agent.request(3, b"a request does not wait")

    right.join(desk, node_id=node_id)
    right.register()
    for task in TEN_TASKS:
        desk.send(right, task, wait_for_ready=True)
    assert right.receive(10) == TEN_TASKS


def messages_follow_a_program_that_returns_under_another_name(desk, left, right):
    no_stale_command_waits_for_a_killed_program(desk, left, right, node_id="other")


def a_partition_delays_messages_and_stops_only_the_minority(desk, left, right):
    left.namespace.isolate()
    eventually(NodeStatus.DISCONNECTED, desk.status_of, 2)
    eventually(NodeStatus.DISCONNECTED, left.status_of, 1)
    for task in TEN_TASKS:
        desk.send(left, task)
    left.write("notes", b"written alone", EVENTUAL)
    with pytest.raises(MinorityPartition):
        left.write("owner", b"minority", STRONG)
    right.write("owner", b"majority", STRONG)

    left.namespace.reconnect()
    assert left.receive(10) == TEN_TASKS
    eventually(NodeStatus.ACTIVE, desk.status_of, 2)
    eventually(NodeStatus.ACTIVE, left.status_of, 1)
    eventually(b"written alone", desk.read, "notes", EVENTUAL)
    assert left.read("owner", STRONG) == b"majority"


def nothing_has_arrived_twice(desk, left, right):
    for machine in (left, right, desk):
        desk.send(machine, b"the end").delivered()
        assert machine.receive() == [b"the end"]
        machine.network.leave_network()


ORDINARY_DAY = [
    invited_machines_join,
    every_machine_lists_a_registered_agent,
    a_new_agent_is_addressable_by_whoever_hears_of_it,
    only_active_agents_are_chosen_by_capability,
    a_message_arrives_with_all_its_fields,
    waiting_messages_are_read_by_priority_and_then_in_order,
    an_expired_message_is_reported_and_never_read,
    a_broadcast_reaches_every_agent,
    state_is_shared_at_every_level,
    a_checked_write_refuses_to_lose_an_update,
]


def check(clauses, directory, namespaces, **settings):
    with ExitStack() as stack:
        places = enumerate(zip(("desk", "left", "right"), namespaces, strict=True), start=1)
        machines = [Machine(stack, directory / name, number, space, **settings) for number, (name, space) in places]
        for clause in clauses:
            clause(*machines)


def test_the_contract_holds_on_loopback(tmp_path):
    clauses = [*ORDINARY_DAY, no_stale_command_waits_for_a_killed_program, nothing_has_arrived_twice]
    check(clauses, tmp_path, [None] * 3, listen="tcp://127.0.0.1:0", mdns=False, preset="patient")


def test_the_contract_holds_on_three_machines(tmp_path, namespaces):
    clauses = [
        *ORDINARY_DAY,
        all_three_machines_store_the_state,
        a_program_leaves_and_restarts_without_a_loss,
        no_stale_command_waits_for_a_killed_program,
        all_three_machines_store_the_state,
        a_partition_delays_messages_and_stops_only_the_minority,
        messages_follow_a_program_that_returns_under_another_name,
        nothing_has_arrived_twice,
    ]
    timings = Timings(suspect_after_s=3, dead_after_s=5, resume_window_s=2 * PATIENCE_S)
    check(clauses, tmp_path, namespaces(3, ipv6=False), timings=timings)
