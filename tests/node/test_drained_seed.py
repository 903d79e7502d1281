"""A node in maintenance counts as an answer for the nodes and commands that join through it."""

from tests.support.meshes import simulated
from tests.tools.programs import PATIENCE_S, node_here, run_here


@simulated
async def test_node_joins_at_once_through_a_drained_node(mesh):
    seed = await mesh.node("seed")
    seed.set_maintenance(True)
    began = mesh.now
    await mesh.network("joiner").join_network(seed.info().addresses)
    assert mesh.now - began < 1


def test_command_that_joins_as_a_client_ends_the_drain_of_the_only_node(tmp_path):
    with node_here(tmp_path, "--name", "desk") as node:
        node.type("maintenance on")
        ended = run_here("zmesh", "drain", "desk", "--end", "--timeout", str(PATIENCE_S), home=tmp_path)
        assert ended.returncode == 0, ended.stderr
