"""Sealed messages need real keys. ``simulated/test_restarted_agents.py`` has the other cases."""

import pytest

from tests.support.real_meshes import LOOPBACK, PATIENCE_S
from tests.support.remote_programs import Program, eventually
from zmesh import NodeStatus, UnknownAgent


def test_a_sealed_send_to_a_killed_process_raises(tmp_path):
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
        with pytest.raises(UnknownAgent, match="node worker, whose process has ended"):
            sender.send(2, b"meanwhile", sealed=True)
        successor = join(second, "worker").register_agent(2)
        sender.send(2, b"after", sealed=True, wait_for_ready=True)
        assert next(successor).payload == b"after"
