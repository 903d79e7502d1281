"""A client watches the registry as a node does, also across restarts of its node."""

from contextlib import closing

import pytest
from msgspec.structs import replace

import zmesh
from tests.client.apis import EVERY_KIND
from zmesh import NodeStatus
from zmesh.client.areas.registry_watch import differences
from zmesh.registry.events import RegistrySnapshot

UP = zmesh.NodeInfo(node_id="robot", status=NodeStatus.ACTIVE, address="a", port=1, incarnation=1, last_heartbeat=1)
DEAD = replace(UP, status=NodeStatus.DISCONNECTED)
AGENT = zmesh.AgentNode(node_id="robot", agent_id=7)


def read_until(events, last):
    """Return each event up to ``last``, as its kind and its agent or node."""
    seen = []
    while last not in seen:
        event = next(events)
        seen.append((event.kind.value, event.agent.agent_id if event.agent else event.node.node_id))
    return seen


@pytest.mark.parametrize("api_kind", EVERY_KIND)
def test_watch_follows_nodes_and_agents(api, node, make_worker):
    node.do(node.network.register_agent(7))
    with closing(api.registry.watch()) as events:
        assert ("node_joined", "worker") in read_until(events, ("agent_added", 7))
        robot = make_worker("robot", accepts_clients=False)
        robot.serve()
        robot.do(robot.network.register_agent(8))
        assert ("node_joined", "robot") in read_until(events, ("agent_added", 8))
        robot.leave()
        assert ("agent_removed", 8) in read_until(events, ("node_left", "robot"))


@pytest.mark.parametrize("api_kind", ["blocking", "async"])
def test_watch_reports_only_what_has_changed_while_it_was_detached(api, node):
    agent = node.do(node.network.register_agent(7))
    with closing(api.registry.watch()) as events:
        read_until(events, ("agent_added", 7))
        for new_id in (8, 9):
            node.stop_accepting()
            node.do(agent.close())
            agent = node.do(node.network.register_agent(new_id))
            node.accept()
            seen = read_until(events, ("agent_added", new_id))
            assert ("agent_removed", new_id - 1) in seen
            assert ("node_joined", "worker") not in seen


@pytest.mark.parametrize(
    ("before", "after", "kinds"),
    [
        ([UP, AGENT], [replace(UP, last_heartbeat=2, connection="tcp"), replace(AGENT, last_heartbeat=2)], ""),
        ([DEAD], [DEAD], ""),
        ([], [DEAD, AGENT], "node_joined agent_added node_died"),
        ([UP], [DEAD], "node_died"),
        ([UP], [replace(UP, status=NodeStatus.INACTIVE)], "node_suspected"),
        ([UP], [replace(UP, status=NodeStatus.MAINTENANCE)], "node_changed"),
        ([UP, AGENT], [replace(DEAD, has_left=True)], "agent_removed node_left"),
        ([UP, AGENT], [UP, replace(AGENT, healthy=False)], "agent_changed"),
        ([DEAD], [UP], "node_recovered"),
        ([DEAD], [replace(DEAD, incarnation=2)], "node_restarted node_died"),
        ([UP, AGENT], [], "node_died agent_removed node_forgotten"),
        ([DEAD], [], "node_forgotten"),
    ],
)
def test_new_snapshot_becomes_the_events_that_were_missed(before, after, kinds):
    events = differences(RegistrySnapshot(before[:1], before[1:]), RegistrySnapshot(after[:1], after[1:]))
    assert [event.kind.value for event in events] == kinds.split()
