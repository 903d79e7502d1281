"""``zmesh agents`` and ``zmesh doctor`` count only running nodes when they look for a shared agent id."""

from tests.support.directed import directed
from zmesh import NodeStatus
from zmesh.tools.commands import doctor
from zmesh.tools.commands.members import agents
from zmesh.tools.framework.context import CommandContext


async def duplicates_reported(network):
    rows = [line async for report in agents(CommandContext(network, 2.0, print)) for line in report.lines]
    findings = [finding.text for finding in doctor.check_members(network)]
    return ["on two nodes" in " ".join(lines) for lines in (rows, findings)]


@directed
async def test_an_agent_that_has_moved_from_a_dead_node_is_no_duplicate(mesh):
    desk, rack, spare = [await mesh.node(name) for name in ("desk", "rack", "spare")]
    await rack.agent(3)

    def statuses():
        return {agent.node_id: agent.status for agent in desk.network.registry.agents()}

    await mesh.until(lambda: "rack" in statuses(), 5, "desk knows the agent")
    rack.host.kill()
    await mesh.until(lambda: statuses()["rack"] is NodeStatus.DISCONNECTED, 20, "rack is dead")
    await spare.agent(3)
    await mesh.until(lambda: len(statuses()) == 2, 5, "desk knows both")
    assert await desk.call(duplicates_reported, desk.network) == [False, False]
