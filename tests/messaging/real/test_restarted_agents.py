"""Sealed messages need real keys. ``simulated/test_restarted_agents.py`` has the other cases."""

from tests.support.real_meshes import LOOPBACK, PATIENCE_S
from tests.support.remote_programs import Program, eventually
from zmesh import NodeStatus


def test_sealed_messages_reach_the_next_process_of_the_same_node(tmp_path):
    def join(program, name):
        network = program.zmesh.AgentNetwork(home=tmp_path, node_id=name, listen=LOOPBACK, mdns=False, preset="patient")
        network.join_network()
        return network

    with Program() as desk, Program() as first, Program() as second:
        network = join(desk, "desk")
        sender = network.register_agent(1)
        join(first, "worker").register_agent(2)
        network.registry.wait_for_agent(2, PATIENCE_S)
        sender.send(2, b"before", sealed=True).delivered()
        first.kill()
        eventually(NodeStatus.DISCONNECTED, lambda: network.registry.agent(2).status)
        sender.send(2, b"meanwhile", sealed=True)
        assert next(join(second, "worker").register_agent(2)).payload == b"meanwhile"
